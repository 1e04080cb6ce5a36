"""`timeout_s=` ends stuck attempts, and only those."""

from __future__ import annotations

import time

import pytest
from support.processes import wait_for_text
from support.simulated.history import outcomes, settled
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.exceptions import TaskTimeoutError
from ftray.owner.tasks.deadlines import PICKUP_MS
from ftray.util.state import list_tasks

THERE = {"resources": {"place": 1}, "num_cpus": 0}
PLACES = {"place": 1}
FOR_EVER_S = 10_000


def attempt():
    return ftray.get_runtime_context().get_attempt_number()


@ftray.remote(timeout_s=2)
def sleep(*seconds):
    """Takes one duration for each attempt."""
    time.sleep(seconds[attempt()])
    return attempt()


@simulated()
def test_a_stuck_attempt_is_retried_and_the_last_one_fails(cluster):
    assert ftray.get(sleep.remote(FOR_EVER_S, 2.1, 1.9), timeout=10) == 2
    with pytest.raises(TimeoutError, match="Attempt 2 of sleep was killed after 2 s") as caught:
        ftray.get(sleep.options(max_retries=1).remote(FOR_EVER_S, FOR_EVER_S), timeout=10)
    assert isinstance(caught.value, TaskTimeoutError)
    found = settled(cluster)
    assert [each["kind"] for each in found] == ["task_timed_out"] * 4
    assert [outcomes(each) for each in found[-2:]] == [{"tasks_hit_again": 1}, {"tasks_failed": 1}]
    (failed,) = list_tasks(filters=[("state", "=", "FAILED")], detail=True)
    assert (failed.name, failed.error_type) == ("sleep", "TASK_TIMED_OUT")


@simulated(cpus=1)
def test_waiting_does_not_count_and_neighbours_lose_nothing(cluster):
    plain = sleep.options(timeout_s=None, max_retries=1)
    ftray.get([each.remote(0) for each in (plain, sleep) for _ in range(20)])  # measured as short, so they pipeline
    late = ftray.remote(num_cpus=0)(lambda: time.sleep(8) or 0).remote()
    refs = [plain.remote(3), sleep.remote(1.5), sleep.remote(FOR_EVER_S, 0), plain.remote(0), sleep.remote(late)]
    assert ftray.get(refs, timeout=30) == [0, 0, 1, 0, 0]


@simulated(nodes=0, driver_cpus=1)
def test_a_worker_that_is_stopped_before_the_task_arrives_is_replaced(cluster):
    where = ftray.remote(lambda: (ftray.get_runtime_context().get_node_id(), system.getpid()))
    cluster.process(*ftray.get(where.remote())).freeze()
    assert ftray.get(sleep.remote(0, 0), timeout=30) == 0, "a task that has not started spends no retry"


class SlowToLoad:
    def __reduce__(self):
        return load_slowly, ()


def load_slowly():
    time.sleep(PICKUP_MS / 1000 + 5)  # longer than the timeout and the time for the pickup together
    return 0


@simulated()
def test_loading_the_arguments_does_not_count(cluster):
    assert ftray.get(sleep.remote(SlowToLoad()), timeout=60) == 0


@simulated()
def test_a_generator_is_not_charged_for_its_reader(cluster):
    @ftray.remote(timeout_s=2, max_retries=1, generator_backpressure_num_objects=1, accept_differences=True)
    def items(pauses):
        for number, pause_s in enumerate(pauses[attempt()]):
            time.sleep(pause_s)
            yield number, attempt()

    def read_slowly(stream):
        return [(ftray.get(ref), time.sleep(3))[0] for ref in stream]

    assert read_slowly(items.remote([[0.4] * 4])) == [(number, 0) for number in range(4)]
    assert read_slowly(items.remote([[0.8] * 4, [0] * 4])) == [(0, 0), (1, 0), (2, 1), (3, 1)]
    with pytest.raises(TaskTimeoutError):
        read_slowly(items.remote([[0, FOR_EVER_S]] * 2))


@simulated(nodes=0)
def test_a_reconstruction_has_the_timeout_too(cluster):
    @ftray.remote(**THERE, timeout_s=2)
    def large():
        time.sleep(FOR_EVER_S if attempt() == 1 else 0)
        return bytes([attempt()]) * 300_000

    node = cluster.add_node(resources=PLACES)
    ref = large.remote()
    ftray.wait([ref], fetch_local=False)
    cluster.kill_node(node)
    cluster.add_node(resources=PLACES)
    assert ftray.get(ref, timeout=60)[0] == 2


@simulated(nodes=0)
def test_a_result_in_time_counts_although_its_owner_was_stopped(cluster, tmp_path):
    cluster.add_node(resources={"place": 2})

    @ftray.remote(**THERE)
    def owner():
        ref = sleep.options(max_retries=0).remote(1)
        time.sleep(0.5)
        (tmp_path / "owner").write_text(f"{ftray.get_runtime_context().get_node_id()} {system.getpid()}")
        return ftray.get(ref)

    ref = owner.remote()
    node_id, pid = wait_for_text(tmp_path / "owner").split()
    process = cluster.process(node_id, int(pid))
    process.freeze()
    time.sleep(4)
    process.thaw()
    assert ftray.get(ref, timeout=30) == 0


@simulated(nodes=0)
def test_a_result_in_time_counts_although_its_copies_are_late(cluster):
    source = cluster.add_node(resources=PLACES)
    target = cluster.add_node()
    network = cluster.world.cluster.network
    directions = [(source.machine, target.machine)]
    network.cut(directions)
    make = ftray.remote(**THERE, timeout_s=0.2, copies=3, max_retries=0)(lambda: (system.getpid(), bytes(300_000)))
    ref = make.remote()
    assert not ftray.wait([ref], timeout=1, fetch_local=False)[0]
    network.heal(directions)
    pid, _ = ftray.get(ref, timeout=60)
    assert cluster.process(id_of(source), pid) is not None


@simulated(nodes=1)
def test_a_successor_enforces_the_timeout_of_a_task_that_it_resubmits(cluster):
    node = cluster.add_node(resources=PLACES)

    @ftray.remote(timeout_s=2, max_retries=3)
    def stuck():
        time.sleep(FOR_EVER_S)

    (ref,) = ftray.get(ftray.remote(**THERE)(lambda: [stuck.remote()]).remote())
    cluster.kill_node(node)
    with pytest.raises(TaskTimeoutError):
        ftray.get(ref, timeout=60)
