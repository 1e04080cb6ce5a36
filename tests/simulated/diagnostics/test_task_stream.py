"""The task stream and the attempts of tasks, against what has happened."""

from __future__ import annotations

import signal
import time

from support.processes import wait_until
from support.simulated.history import connect
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.base import system
from ftray.operations.admin.state import ClusterState
from ftray.operations.admin.task_stream import read_attempts, read_stream


def attempts(cluster, ref):
    time.sleep(0.5)  # for the owner's report
    with connect(cluster) as connection:
        return read_attempts(connection, ref.hex()[:32])["attempts"]


def seconds_by_kind(cluster):
    time.sleep(0.5)
    with connect(cluster) as connection:
        lanes = read_stream(connection, 3600, "", 100)["lanes"]
    totals = {kind: sum(span.busy_s for lane in lanes for span in lane["spans"][kind]) for kind in lanes[0]["spans"]}
    return {kind: round(total) for kind, total in totals.items() if total}


@simulated()
def test_each_attempt_has_its_place_its_time_and_its_end(cluster, tmp_path):
    @ftray.remote(retry_exceptions=True, max_retries=9)
    def unlucky():
        number = len(list(tmp_path.iterdir()))
        (tmp_path / str(number)).write_text(str(system.getpid()))
        time.sleep(1)
        if number == 0:
            raise ValueError("bad luck")
        if number == 1:
            system.kill(system.getpid(), signal.SIGKILL)
        time.sleep(100 if number == 2 else 0)
        return bytes(1 << 20)

    first = cluster.nodes[0]
    ref = unlucky.remote()
    wait_until((tmp_path / "2").exists, TIMEOUT_S)
    time.sleep(1)
    cluster.kill_node(first)
    second = cluster.add_node()
    ftray.wait([ref], fetch_local=False)
    cluster.kill_node(second)
    third = cluster.add_node()
    ftray.get(ref)
    rows = attempts(cluster, ref)
    assert [(x["attempt_number"], x["outcome"], x["node_id"]) for x in rows] == [
        (0, "RAISED", id_of(first)), (1, "LOST", id_of(first)), (2, "LOST", id_of(first)),
        (3, "RETRIED", id_of(second)), (4, "RECONSTRUCTED", id_of(third)),
    ]  # fmt: skip
    assert [x["worker_pid"] for x in rows] == [int((tmp_path / str(number)).read_text()) for number in range(5)]
    assert rows[0]["reason"] == "ValueError: bad luck" and "signal 9" in rows[1]["reason"]
    assert "its node" in rows[2]["reason"]
    assert seconds_by_kind(cluster) == {"running": 2, "repeated": 2, "lost": 3}


@simulated()
def test_a_call_that_its_actor_s_death_has_interrupted_has_two_attempts(cluster, tmp_path):
    @ftray.remote(num_cpus=1, max_restarts=1, max_task_retries=1)
    class Fragile:
        def call(self):
            if not (tmp_path / "died").exists():
                (tmp_path / "died").touch()
                system.kill(system.getpid(), signal.SIGKILL)

        def hang(self):
            time.sleep(100)

    actor = Fragile.remote()
    ftray.get(ref := actor.call.remote())
    assert [(x["attempt_number"], x["outcome"]) for x in attempts(cluster, ref)] == [(0, "LOST"), (1, "RETRIED")]
    actor.hang.remote()
    time.sleep(1.5)
    assert seconds_by_kind(cluster)["running"] == 2
    ftray.kill(actor)


@simulated(nodes=0)
def test_waits_are_shown_also_before_they_end(cluster):
    @ftray.remote
    def parent():
        return ftray.get(ftray.remote(time.sleep).remote(5))

    cluster.add_node()
    ref = parent.remote()
    time.sleep(1.7)
    assert seconds_by_kind(cluster) == {"running": 4, "waiting": 2}
    ftray.get(ref)
    assert seconds_by_kind(cluster) == {"running": 10, "waiting": 5}


@simulated(nodes=0)
def test_a_slow_fetch_of_arguments_is_shown(cluster):
    source = cluster.add_node(resources={"a": 1})
    cluster.add_node(resources={"b": 1})
    data = ftray.remote(resources={"a": 1})(lambda: bytes(1 << 20)).remote()
    reader = ftray.remote(resources={"b": 1})(type("Reader", (), {"size": lambda self, data: len(data)})).remote()
    size = reader.size
    ftray.wait([data, size.remote("")], num_returns=2, fetch_local=False)
    source.process.freeze()
    ref = size.remote(data)
    time.sleep(0.1)
    source.process.thaw()
    ftray.get(ref)
    with connect(cluster) as connection:
        (span,) = (x for lane in read_stream(connection, 60, "", 9)["lanes"] for x in lane["spans"]["fetching"])
    assert span.task_id == ref.hex()[:32] and 0.09 < span.busy_s < 0.2


@simulated(cpus=1)
def test_a_zoom_separates_merged_tasks_and_a_job_selects_its_own(cluster):
    @ftray.remote
    def nap(seconds):
        time.sleep(seconds)

    start_s = system.wall_time()
    for _ in range(5):
        ftray.get(nap.options(name="short").remote(0.01))
    period = start_s, system.wall_time() + 0.01
    ftray.get(nap.remote(4))
    time.sleep(0.5)
    with connect(cluster) as connection:
        (whole,) = read_stream(connection, 60, "", 9, [ftray.get_runtime_context().get_job_id()])["lanes"]
        (zoomed,) = read_stream(connection, 1, "", 9, period=period)["lanes"]
        assert read_stream(connection, 60, "", 9, ["ffffffff"])["lanes"] == []
    assert whole["hostname"] == cluster.nodes[0].machine.name
    assert [span.count for span in whole["spans"]["running"]] == [5, 1]
    assert [(span.count, span.function) for span in zoomed["spans"]["running"]] == [(1, "nap")] * 6
    assert zoomed["spans"]["running"][-1].end_s == period[1]


@simulated(cpus=4, settings={"task_events_max": 1})
def test_wall_time_counts_finished_failed_and_running_tasks_whose_rows_are_gone(cluster):
    @ftray.remote
    def finished():
        time.sleep(0.1)

    @ftray.remote
    def failed():
        time.sleep(1)
        raise ValueError

    @ftray.remote
    def running():
        time.sleep(4)

    refs = [running.remote(), failed.remote(), *(finished.remote() for _ in range(20))]
    time.sleep(3)
    with connect(cluster) as connection:
        summary = ClusterState(connection).summarize("tasks")["summary"]
    seconds = {name: round(each["wall_time_s"]) for name, each in summary.items()}
    assert seconds == {"failed": 1, "finished": 2, "running": 3}
    ftray.get(refs, return_exceptions=True)
