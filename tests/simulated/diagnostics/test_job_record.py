"""The record of a job's tasks, when the nodes of their owners, and heads, are lost."""

from __future__ import annotations

import logging
import re
import signal
import time
from collections import Counter

import msgspec
import pytest
from support.processes import wait_until
from support.simulated.history import connect, settled
from support.simulation import id_of, simulated

import ftray
from ftray.base.wire.node_queries import StopJobs
from ftray.driver import joining
from ftray.exceptions import TaskError
from ftray.gcs.state.tables import Table
from ftray.operations.admin.history import with_costs
from ftray.operations.admin.job_story import read_story
from ftray.operations.admin.nodes import read_view
from ftray.operations.admin.state import ClusterState
from ftray.operations.admin.task_stream import read_attempts, read_stream
from ftray.util.errors import as_raised

THERE = {"there": 1}


@ftray.remote
def nap(seconds):
    time.sleep(seconds)


@ftray.remote
def parse(text):
    return int(text)


@ftray.remote(resources=THERE)
class Owner:
    def submit(self, quick, slow):
        ftray.wait([parse.remote("one")])
        ftray.get(refs := [nap.remote(0.1) for _ in range(quick)])
        self.refs = [nap.remote(1000) for _ in range(slow)]
        return refs[0].hex()[:32]


def job_id():
    return ftray.get_runtime_context().get_job_id()


def story(cluster):
    with connect(cluster) as connection:
        return read_story(connection, job_id())


def listed(cluster, *filters, search=""):
    with connect(cluster) as connection:
        return ClusterState(connection).list("tasks", [(key, "=", value) for key, value in filters], 1000, search)


def runs_in_stream(cluster):
    with connect(cluster) as connection:
        lanes = read_stream(connection, 3600, "", 100, [job_id()])["lanes"]
    return sum(span.count for lane in lanes for span in lane["spans"]["running"] if span.function == "nap")


@simulated(heads=3, driver_on_head=False)
def test_the_tasks_of_a_dead_node_are_read_from_the_head_that_has_most(cluster):
    doomed = cluster.add_node(0, THERE)
    late, lost, _ = cluster.world.cluster.heads
    owner = Owner.remote()
    ftray.get(owner.submit.remote(2, 0))
    time.sleep(1.5)
    late.expects_exit = True
    late.process.send_signal(signal.SIGKILL)
    task_id = ftray.get(owner.submit.remote(4, 9))
    time.sleep(1.5)
    cluster.kill_node(doomed)
    late.start()
    time.sleep(3)
    lost.expects_exit = True
    lost.process.send_signal(signal.SIGKILL)
    time.sleep(3)
    told = story(cluster)
    assert told["summary"]["nap"]["state_counts"] == {"FINISHED": 6, "CANCELLED": 9}
    assert told["first_failure"]["exception_type"] == "ValueError" and told["cause"] is None
    assert id_of(doomed)[:12] in told["gaps"][0] and "lack 9 of the 19 ended tasks" in told["gaps"][1]
    assert runs_in_stream(cluster) == 6
    assert listed(cluster, ("state", "FAILED"))["total"] == 2
    with connect(cluster) as connection:
        assert read_stream(connection, 3600, "", 100, [job_id()])["gaps"] == told["gaps"][:1]
        assert ClusterState(connection).get("tasks", task_id)["row"]["state"] == "FINISHED"
        assert [x["outcome"] for x in read_attempts(connection, task_id, id_of(doomed))["attempts"]] == ["FINISHED"]
    lost.start()


@simulated()
def test_a_silent_node_s_tasks_are_pending_and_a_stopped_one_loses_none(cluster):
    host = cluster.add_node(0, THERE)
    owner = Owner.options(max_restarts=0).remote()
    ftray.get(owner.submit.remote(2, 1))
    time.sleep(1.5)
    host.process.freeze()
    told = story(cluster)
    host.process.thaw()
    assert (told["summary"]["nap"]["done"], told["summary"]["nap"]["unfinished"], len(told["unanswered"])) == (2, 1, 1)
    time.sleep(2)
    ftray.get(owner.submit.remote(3, 0))
    time.sleep(0.25)
    cluster.stop_node(host, signal.SIGINT)
    time.sleep(1)
    assert story(cluster)["summary"]["nap"]["state_counts"] == {"FINISHED": 5, "CANCELLED": 1}


@simulated(settings={"task_events_max": 2})
def test_rows_that_a_node_has_dropped_come_from_the_head_and_none_twice(cluster):
    cluster.add_node(0, THERE)
    owner = Owner.remote()
    first = ftray.get(owner.submit.remote(6, 0))
    for _ in range(4):
        time.sleep(1.5)
        ftray.get(owner.submit.remote(6, 0))
    time.sleep(1.5)
    assert listed(cluster, ("name", "nap"))["total"] < 30
    of_job = listed(cluster, ("name", "nap"), ("job_id", job_id()))
    assert (of_job["total"], len(of_job["rows"]), runs_in_stream(cluster), story(cluster)["gaps"]) == (30, 30, 30, [])
    assert listed(cluster, ("job_id", job_id()), search="INVALID 'one'")["total"] == 5
    assert [x["task_id"] for x in listed(cluster, ("job_id", job_id()), search=f"nap {first}")["rows"]] == [first]


@simulated(settings={"task_events_max": 2})
def test_no_later_failure_displaces_the_first(cluster):
    for number in range(8):
        ftray.wait([parse.remote(f"number {number}")])
        time.sleep(0.3)
    assert "number 0" in story(cluster)["first_failure"]["error_message"]
    assert "number 0" in listed(cluster, ("state", "FAILED"))["rows"][-1]["error_message"]


@simulated(cpus=2)
def test_calls_that_end_with_the_job_s_actor_are_cancelled_and_later_failures_are_not(cluster):
    @ftray.remote(num_cpus=0)
    class Sleeper:
        def sleep(self):
            time.sleep(1000)

    @ftray.remote(num_cpus=0, name="caller", namespace="kept", lifetime="detached")
    class Caller:
        def call(self, sleeper):
            call = sleeper.sleep.remote()
            self.refs = call, nap.remote(call)

        def fail(self):
            ftray.wait([parse.remote("one")])

    def other_job():
        core = cluster.world.join_as_driver()
        ended.append(job_id())
        ftray.get(Caller.remote().call.remote(Sleeper.remote()))
        joining.leave(core, node_ends=False)

    ended = []
    process = cluster.world.cluster.home.machine.spawn("driver", other_job)
    wait_until(lambda: not process.alive, 30, "the other job ends")
    time.sleep(1)
    caller = ftray.get_actor("caller", "kept")
    ftray.get(caller.fail.remote())
    rows = listed(cluster, ("job_id", ended[0]))["rows"]
    states = {row["name"].rpartition(".")[2]: row["state"] for row in rows}
    assert (states["sleep"], states["nap"], states["parse"]) == ("CANCELLED", "CANCELLED", "FAILED")
    with connect(cluster) as connection:
        told = read_story(connection, ended[0])
    assert (told["summary"]["nap"]["state_counts"], told["first_failure"]["name"]) == ({"CANCELLED": 1}, "parse")
    ftray.kill(caller)


@simulated(cpus=2)
def test_each_stage_has_its_rate_and_an_estimated_end(cluster):
    refs = [nap.remote(1) for _ in range(30)]
    last = parse.remote(refs[-1])
    ftray.get(refs[:10])
    time.sleep(0.3)
    stages = story(cluster)["summary"]
    assert (stages["nap"]["done"], stages["nap"]["known"]) == (10, 30)
    assert stages["nap"]["remaining_s"] == pytest.approx(10, rel=0.1)
    assert (stages["parse"]["known"], stages["parse"]["rate_per_s"], stages["parse"]["remaining_s"]) == (1, None, None)
    for ref in (*refs, last):
        ftray.cancel(ref)


@simulated(cpus=4)
def test_the_output_and_the_history_count_the_same_calls_and_all_that_ran_are_repeated(cluster):
    @ftray.remote(resources={"there": 0.1}, max_restarts=1, max_task_retries=1, max_concurrency=3)
    class Threads:
        def call(self, seconds):
            time.sleep(seconds)

    doomed = cluster.add_node(1, THERE)
    actor = Threads.remote()
    ftray.get(actor.call.remote(0))
    refs = [actor.call.remote(seconds) for seconds in (5, 1, 5, 5, 5)]
    refs.append(nap.options(resources={"there": 0.1}).remote(5))
    lines = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("ftray").addHandler(handler)
    time.sleep(3)
    cluster.kill_node(doomed)
    cluster.add_node(1, THERE)
    ftray.get(refs)
    (said,) = re.findall(r"Affected here: (\d+) running tasks", "".join(lines))
    (incident,) = settled(cluster)
    assert int(said) == next(loss["lost"] for loss in incident["losses"] if loss["subject"] == "tasks") == 5
    with connect(cluster) as connection:
        (job,) = with_costs(connection, [{"job_id": job_id()}])
    assert job["cost"]["repeated_s"] == pytest.approx(3 + 3 + 2 + 3, abs=0.3)


def run_job(cluster, program):
    """Runs a program as another job, and returns that job's story."""

    def drive():
        core = cluster.world.join_as_driver()
        ids.append(job_id())
        try:
            program()
        except Exception as error:
            joining.leave(core, node_ends=False, failure=error)

    ids = []
    process = cluster.world.cluster.home.machine.spawn("driver", drive)
    wait_until(lambda: not process.alive, 30, "the other job ends")
    time.sleep(1)
    with connect(cluster) as connection:
        return read_story(connection, ids[0])


@simulated(cpus=2)
def test_a_job_s_error_names_the_task_that_it_came_from_and_not_one_that_failed_alike(cluster):
    @ftray.remote(num_cpus=0)
    def nested():
        ftray.get(parse.options(name="inner").remote("one"))

    @ftray.remote(num_cpus=0)
    class Model:
        def __init__(self, text):
            int(text)

        def predict(self):
            pass

    def as_an_executor_does():
        try:
            ftray.get(parse.remote("one"))
        except TaskError as error:
            raise as_raised(error)  # noqa: B904

    def cause_of(program):
        def after_a_handled_failure():
            with pytest.raises(ValueError):
                ftray.get(parse.options(name="handled").remote("one"))
            time.sleep(0.1)
            program()

        told = run_job(cluster, after_a_handled_failure)
        assert told["first_failure"]["name"] == "handled"
        return told["cause"] and told["cause"]["name"]

    cluster.collect_crashes()  # A node logs a job's failure as an error.
    assert cause_of(lambda: ftray.get(parse.remote("one"))) == "parse"
    assert cause_of(lambda: int("one")) is None
    assert cause_of(lambda: ftray.get(nap.remote(parse.remote("one")))) == "parse"
    assert cause_of(lambda: ftray.get(nap.remote(nested.remote()))) == "inner"
    assert cause_of(lambda: ftray.get(Model.remote("one").predict.remote())) == "Model.__init__"
    assert cause_of(lambda: ftray.get(Model.remote(parse.remote("one")).predict.remote())) == "parse"
    assert cause_of(as_an_executor_does) == "parse"


@simulated(cpus=2)
def test_the_tasks_of_a_stopped_driver_and_of_its_workers_have_rows(cluster):
    @ftray.remote(num_cpus=0)
    def nested():
        ftray.get([nap.options(name="inner").remote(1000) for _ in range(3)])

    def drive():
        cluster.world.join_as_driver()
        ids.append(job_id())
        ftray.get([nested.remote(), *(nap.remote(1000) for _ in range(40))])

    ids = []
    process = cluster.world.cluster.home.machine.spawn("driver", drive)
    time.sleep(3)
    with connect(cluster) as connection:
        assert len(read_view(connection).ask(StopJobs(ids, 1, submitted=True))) == 2
        process.send_signal(signal.SIGTERM)  # As its supervisor does after that notice.
        wait_until(lambda: not process.alive, 30, "the other job ends")
        time.sleep(5)
        assert read_story(connection, ids[0])["gaps"] == []
    rows = listed(cluster, ("job_id", ids[0]), ("state", "CANCELLED"))["rows"]
    assert Counter(row["name"].rpartition(".")[2] for row in rows) == {"nap": 40, "nested": 1, "inner": 3}


@simulated(nodes=0)
def test_tasks_are_not_copied_under_the_id_of_an_earlier_node_at_the_same_address(cluster):
    host = cluster.add_node(1, THERE)
    owner = Owner.remote()
    ftray.get(owner.submit.remote(2, 0))
    with connect(cluster) as connection:
        record = connection.read(Table.NODES, bytes.fromhex(id_of(host)))
    archive = cluster.world.cluster.heads[0].node.raylet._start_archive()[1]
    archive._dials_left = 0  # The head's own process must dial, at its next tick.
    # A restarted head may hear of the earlier node before it hears of its death.
    archive.on_joined(msgspec.structs.replace(record, node_id=bytes(16)))
    time.sleep(3)
    told = story(cluster)
    assert (told["summary"]["nap"]["state_counts"], told["gaps"]) == ({"FINISHED": 2}, [])
