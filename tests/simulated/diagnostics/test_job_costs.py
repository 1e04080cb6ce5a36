"""A job's useful time, repeated work and wait for machines, for programs whose true values are known."""

from __future__ import annotations

import logging
import time

import pytest
from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.driver.job_outcome import log_cost
from ftray.features.current_core import get_core
from ftray.gcs.history.costs import describe_cost
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.jobs import JobTable
from ftray.operations.admin.state import ClusterState
from ftray.sim.cluster.nodes import TOKEN
from ftray.util.placement_group import placement_group, remove_placement_group
from property_tests.searches.cluster.scenario import Fault

pytestmark = pytest.mark.heavy

THERE = {"resources": {"place": 1}, "num_cpus": 0}
PLACES = {"place": 8}


@ftray.remote
def work(seconds, started=None, size=0):
    if started is not None:
        started.touch()
    time.sleep(seconds)
    return bytes(size)


@ftray.remote
def tree(depth):
    time.sleep(1)
    if depth:
        ftray.get([tree.remote(depth - 1) for _ in range(2)])


@ftray.remote(**THERE, max_restarts=1, max_task_retries=1)
class Worker:
    def work(self, seconds):
        time.sleep(seconds)

    def delegate(self, seconds):
        ftray.get(work.remote(seconds))


def connect(cluster):
    heads = tuple(f"tcp:{each.machine.address}:{each.spec.port}" for each in cluster.world.cluster.heads)
    return ClusterConnection(ClusterAddress(heads, bytes.fromhex(TOKEN)))


def stored(cluster):
    """After the time within which docs/reference/history.md promises the figures."""
    time.sleep(6.5)
    with connect(cluster) as connection:
        return JobTable(connection).find(ftray.get_runtime_context().get_job_id())["cost"]


def about(useful_s, repeated_s=0, waiting_s=0, within_s=0.3):
    return pytest.approx({"useful_s": useful_s, "repeated_s": repeated_s, "waiting_s": waiting_s}, abs=within_s)


@simulated()
def test_little_work_is_not_stored_and_then_short_and_long_tasks_add_up(cluster):
    ftray.get(work.remote(0.1))
    assert stored(cluster) is None
    ftray.get([work.remote(0.01) for _ in range(100)] + [work.remote(4)])
    assert stored(cluster) == about(5.1)


@simulated()
def test_blocked_tasks_and_calls_do_not_count_their_children_twice(cluster):
    cluster.add_node(0, PLACES)
    ftray.get([tree.remote(2), Worker.remote().delegate.remote(3)])
    assert stored(cluster) == about(7 + 3)
    assert not get_core().task_manager.costs.ledger.attempts


@simulated()
def test_a_lost_node_costs_the_lost_attempt_a_reconstruction_and_the_wait_in_every_view(cluster, tmp_path):
    node = cluster.add_node(0, PLACES)
    result = work.options(**THERE).remote(2, size=300_000)
    ftray.wait([result], fetch_local=False)
    running = work.options(**THERE).remote(5, tmp_path / "started")
    wait_until((tmp_path / "started").exists)
    time.sleep(3)
    cluster.kill_node(node)
    assert stored(cluster)["waiting_s"] > 1  # The wait is not over.
    time.sleep(3.5)
    cluster.add_node(0, PLACES)
    ftray.get([result, running])
    cost = stored(cluster)
    assert cost == about(2 + 5, 3 + 2, 10, within_s=0.7)

    with connect(cluster) as connection:
        assert [row["cost"] for row in ClusterState(connection).list("jobs")["rows"]] == [cost]
    lines = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("ftray.worker").addHandler(handler)
    log_cost(get_core().runtime)
    assert lines == [f"job {ftray.get_runtime_context().get_job_id()}: {describe_cost(cost)}"]


@simulated()
def test_the_children_of_a_lost_task_are_repeated_work(cluster, tmp_path):
    @ftray.remote(**THERE)
    def parent():
        ftray.get([tree.remote(1), work.remote(2)])
        if not (tmp_path / "done").exists():
            (tmp_path / "done").touch()
            ftray.get(work.remote(100))

    node = cluster.add_node(0, PLACES)
    ref = parent.remote()
    wait_until((tmp_path / "done").exists)
    assert stored(cluster)["useful_s"] == pytest.approx(5, abs=0.3)
    cluster.add_node(0, PLACES)
    cluster.kill_node(node)
    ftray.get(ref)
    assert stored(cluster) == about(5, 5)


@simulated()
def test_saved_progress_is_useful_although_its_attempt_is_lost(cluster, tmp_path):
    @ftray.remote(**THERE)
    def steps():
        for step in range(ftray.load_progress(0), 3):
            time.sleep(2)
            ftray.save_progress(step + 1)
            (tmp_path / str(step)).touch()

    node = cluster.add_node(0, PLACES)
    ref = steps.remote()
    wait_until((tmp_path / "1").exists)
    time.sleep(1)
    cluster.kill_node(node)
    cluster.add_node(0, PLACES)
    ftray.get(ref)
    cost = stored(cluster)
    assert (cost["useful_s"], cost["repeated_s"]) == pytest.approx((6, 1), abs=0.3)


@simulated()
def test_crashes_and_retried_exceptions_are_repeated_and_cancelled_work_is_neither(cluster, tmp_path):
    @ftray.remote(max_retries=2, retry_exceptions=True)
    def unlucky():
        time.sleep(2)
        if not (tmp_path / "crashed").exists():
            (tmp_path / "crashed").touch()
            system.exit_now(1)
        raise ValueError

    cancelled = work.remote(100)
    ftray.wait([unlucky.remote()])
    ftray.cancel(cancelled, force=True)
    assert stored(cluster) == about(2, 4)


@simulated()
def test_an_actor_loses_only_its_running_call_and_waits_for_a_node(cluster):
    node = cluster.add_node(0, PLACES)
    actor = Worker.remote()
    refs = [actor.work.remote(3) for _ in range(3)]
    ftray.get(refs[0])
    time.sleep(2)
    cluster.kill_node(node)
    time.sleep(4)
    cluster.add_node(0, PLACES)
    ftray.get(refs)
    assert stored(cluster) == about(9, 2, 4, within_s=0.7)


@simulated()
def test_owners_and_groups_that_wait_together_count_once(cluster):
    @ftray.remote
    def parent():
        ftray.get(work.options(**THERE).remote(1))

    cluster.kill_node(cluster.add_node(0, PLACES))
    time.sleep(1)
    group = placement_group([{"place": 1}])
    ready = group.ready()
    time.sleep(2)
    refs = [parent.remote(), work.options(**THERE).remote(1)]
    time.sleep(6)
    cluster.add_node(0, PLACES)
    ftray.get([ready, *refs])
    remove_placement_group(group)
    assert stored(cluster) == about(2, 0, 8, within_s=0.7)


@simulated()
def test_an_attempt_on_a_silent_machine_counts_until_that_fell_silent(cluster, tmp_path):
    cluster.add_node(0, PLACES)
    ref = work.options(**THERE).remote(12, tmp_path / "started")
    wait_until((tmp_path / "started").exists)
    time.sleep(3)
    cluster.world.inject(Fault("outage", target=1, duration_ms=60_000.0))
    cluster.add_node(0, PLACES)
    ftray.get(ref)
    assert stored(cluster) == about(12, 4, within_s=1)
