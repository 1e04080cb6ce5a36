"""Tasks that each ask for other amounts share leases, and still get exactly what they ask for."""

from __future__ import annotations

import asyncio
import time
from zipfile import ZipFile

import pytest
from support.simulation import simulated

import ftray
from ftray.exceptions import TaskCancelledError, TaskUnschedulableError
from ftray.features.current_core import get_core
from ftray.owner.tasks.siblings import ASKING_MAX, ASKING_MIN, SIBLINGS_MIN
from ftray.raylet.runtime_envs import environments
from ftray.sim.cluster.nodes import MEMORY_BYTES

MB = 1 << 20


def work(sleep_s=0.0):
    time.sleep(sleep_s)
    return ftray.get_runtime_context().get_assigned_resources() if sleep_s else None


class Holder:
    def ping(self):
        pass


def warm(function):
    """Leaves a large idle lease, and a function that counts as short."""
    for memory in (*range(MB, 8 * MB, MB), MEMORY_BYTES * 0.9):
        ftray.get(function.options(memory=memory).remote())


@pytest.mark.parametrize("remote", [False, True])
def test_a_slow_guest_holds_only_its_own_amounts(remote):
    @simulated(nodes=int(remote), driver_cpus=0 if remote else 2)
    def run(cluster):
        function = ftray.remote(work)
        warm(function)
        total = ftray.cluster_resources()["memory"]
        slow = function.options(memory=9 * MB).remote(5.0)
        [lease] = [lease for lease in get_core().submitter.dispatcher.leases.values() if lease.inflight]
        assert lease.cls.resources["memory"] > 9 * MB
        ftray.get(function.options(memory=MEMORY_BYTES - 9 * MB).remote(), timeout=2)
        time.sleep(2)
        assert ftray.available_resources()["memory"] == total - 9 * MB
        assert ftray.get(slow) == {"CPU": 1.0, "memory": 9 * MB}

    run()


@simulated(nodes=0, driver_cpus=2)
def test_a_guest_knows_its_own_amounts(cluster):
    function = ftray.remote(work)
    warm(function)
    assert ftray.get(function.options(memory=9 * MB).remote(1e-6)) == {"CPU": 1.0, "memory": 9 * MB}


@simulated(nodes=0, driver_cpus=2)
def test_tasks_that_cannot_run_do_not_hold_back_the_others(cluster):
    function = ftray.remote(work)
    warm(function)
    too_large = [function.options(memory=2 * MEMORY_BYTES + number).remote() for number in range(30)]
    cancelled = function.options(memory=3 * MEMORY_BYTES).remote()
    ftray.cancel(cancelled)
    ftray.get([function.options(memory=MB + number).remote() for number in range(1, 30)], timeout=1)
    with pytest.raises(TaskCancelledError):
        ftray.get(cancelled)
    for ref in too_large:
        with pytest.raises(TaskUnschedulableError):
            ftray.get(ref)


@simulated(nodes=0, driver_cpus=3)
def test_few_classes_ask_and_a_small_or_urgent_task_passes_the_others(cluster):
    function = ftray.remote(work)
    holder = ftray.remote(num_cpus=0, memory=MEMORY_BYTES // 2)(Holder).remote()
    ftray.get(holder.ping.remote())
    large = [function.options(memory=MEMORY_BYTES - number * MB).remote(0.1) for number in range(1, 41)]
    ftray.get(function.options(memory=MB).remote(0.1), timeout=0.5)
    time.sleep(0.5)
    demands = cluster.world.cluster.home.node.raylet.leases.scheduler.demands()
    assert len(demands) == SIBLINGS_MIN + ASKING_MIN + 1  # The last is the smallest.
    urgent = function.options(memory=MEMORY_BYTES, priority=1).remote(0.1)
    time.sleep(0.1)
    ftray.kill(holder)
    assert ftray.wait([*large, urgent])[0] == [urgent]
    ftray.get(large, timeout=10)


@simulated(nodes=0, driver_cpus=4)
def test_a_stalled_line_gives_way(cluster):
    """The task that fits has neither the least memory nor the least of the other resource."""
    function = ftray.remote(work)
    cluster.add_node(2, {"disk": 100})
    holder = ftray.remote(num_cpus=0, memory=MEMORY_BYTES // 2, resources={"disk": 50})(Holder).remote()
    ftray.get(holder.ping.remote())
    amounts = [(MEMORY_BYTES - number, 1) for number in range(ASKING_MAX)] + [(MB, 100), (2 * MB, 2)]
    refs = [function.options(memory=memory, resources={"disk": disk}).remote(0.1) for memory, disk in amounts]
    ftray.get(refs[-1], timeout=3)
    ftray.kill(holder)
    ftray.get(refs)


@simulated(nodes=2, cpus=1)
def test_tasks_that_follow_their_arguments_wait_in_a_line_too(cluster):
    block = ftray.remote(lambda: bytes(2 * MB)).remote()
    ftray.wait([block], fetch_local=False)
    read = ftray.remote(lambda block: time.sleep(0.05))
    refs = [read.options(memory=MB + number).remote(block) for number in range(30)]
    asking = [cls for cls in get_core().submitter.dispatcher.by_id.values() if cls.want and cls.prefer]
    assert len(asking) == SIBLINGS_MIN + ASKING_MIN
    ftray.get(refs, timeout=2)


@simulated(nodes=0, driver_cpus=1)
def test_a_slow_guest_holds_only_its_own_share_of_a_cpu(cluster):
    function = ftray.remote(work)
    for tenths in range(1, 10):
        ftray.get(function.options(num_cpus=tenths / 10).remote())
    slow = function.options(num_cpus=0.25).remote(2.0)
    [lease] = [lease for lease in get_core().submitter.dispatcher.leases.values() if lease.inflight]
    assert lease.cls.resources["CPU"] > 0.25
    ftray.get(function.options(num_cpus=0.75).remote(), timeout=1)
    assert ftray.get(slow) == {"CPU": 0.25}


@simulated(nodes=4, cpus=4)
def test_long_tasks_fill_the_cluster(cluster):
    function = ftray.remote(work)
    refs = [function.options(memory=MB + number).remote(5.0) for number in range(16)]
    assert [each["memory"] for each in ftray.get(refs, timeout=7)] == [MB + number for number in range(16)]


@simulated(nodes=0, driver_cpus=2, settings={"lease_want_max": 1})
def test_a_driver_follows_the_settings_for_leases(cluster):
    started = time.monotonic()
    ftray.get([ftray.remote(lambda: time.sleep(1)).remote() for _ in range(2)])
    assert time.monotonic() - started >= 2


@simulated(nodes=0, driver_cpus=2, settings={"lease_want_max": 2})
def test_a_barrier_of_more_tasks_than_the_limit_on_leases_opens(cluster):
    @ftray.remote(num_cpus=0)
    class Barrier:
        def __init__(self):
            self.arrived = 0

        async def meet(self):
            self.arrived += 1
            while self.arrived < 6:
                await asyncio.sleep(0.1)

    barrier = Barrier.remote()
    meet = ftray.remote(lambda barrier: ftray.get(barrier.meet.remote()))
    assert ftray.get([meet.remote(barrier) for _ in range(6)], timeout=30) == [None] * 6


@simulated(nodes=0, driver_cpus=2)
def test_classes_that_wait_for_one_environment_share_its_plan(cluster, tmp_path, monkeypatch):
    plans = []
    real = environments.plan_for

    def plan_slowly(env, listings):
        time.sleep(1)
        plans.append(env)
        return real(env, listings)

    monkeypatch.setattr(environments, "plan_for", plan_slowly)
    with ZipFile(wheel := tmp_path / "empty-1-py3-none-any.whl", "w") as archive:
        archive.writestr("empty.py", "")
    function = ftray.remote(runtime_env={"py_modules": [str(wheel)]})(work)
    refs = [function.options(memory=MB + number, priority=number * 7 % 30).remote() for number in range(30)]
    time.sleep(0.1)
    assert sum(cls.declared for cls in get_core().submitter.dispatcher.by_id.values()) < 20
    ftray.get(refs)
    assert len(plans) == 1
