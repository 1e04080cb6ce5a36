"""The worker that the memory monitor has chosen, between that choice and its kill."""

from __future__ import annotations

import time

import pytest
from support.aimed_faults import Messages
from support.processes import wait_for_file, wait_until
from support.simulation import TIMEOUT_S, simulated

import ftray
from ftray.base import system
from ftray.features.current_core import get_core
from ftray.sim.kernel.scheduler import running

pytestmark = pytest.mark.heavy

GIB = 1 << 30
LIMITED = {"memory_monitor_period_ms": 50, "memory_limit_bytes": 2 * GIB, "lease_linger_ms": 0}


def set_heap(size_bytes):
    running.thread.process.heap_bytes = size_bytes


@simulated(nodes=0, driver_cpus=1, settings=LIMITED)
def test_a_victim_whose_lease_ends_before_its_kill_gets_no_other_lease(cluster, tmp_path):
    @ftray.remote
    def grow():
        set_heap(100 * GIB)
        wait_for_file(tmp_path / "chosen")
        set_heap(0)
        return system.getpid()

    raylet = cluster.world.cluster.home.node.raylet
    raylet.memory._kill = lambda worker_id: None  # The kill is late.
    first = grow.remote()
    wait_until(lambda: raylet.memory.kills, TIMEOUT_S, "the victim is chosen")
    (tmp_path / "chosen").touch()
    victim = ftray.get(first)
    wait_until(lambda: not list(raylet.leases.scheduler.leases()), TIMEOUT_S, "its lease ends")
    assert ftray.get(ftray.remote(lambda: system.getpid()).remote()) != victim


@simulated(cpus=1, settings=LIMITED)
def test_a_notice_that_arrives_after_the_channel_has_closed_still_explains_the_kill(cluster):
    """The task's one retry is spent, so it survives only if the kill is charged to the budget for memory."""

    @ftray.remote(max_retries=1, retry_exceptions=True)
    def work():
        attempt = ftray.get_runtime_context().get_attempt_number()
        if attempt == 0:
            raise ValueError("this spends the retry")
        if attempt == 1:
            set_heap(100 * GIB)
            time.sleep(3600)
        return attempt

    relay = cluster.world.cluster.home.process
    leases = get_core().submitter.dispatcher.leases

    def delay_the_notice(process):
        relay.freeze()
        cluster.world.sim.later(300, relay.thaw)
        for lease in leases.values():
            lease.is_fenceable = False  # Otherwise the owner keeps the lease until the node has answered.

    notice = Messages().before("send", "WorkerKillNotice", delay_the_notice)
    assert ftray.get(work.remote()) == 2
    notice.wait()


@simulated(nodes=0, driver_cpus=1, settings={"memory_monitor_period_ms": 50, "lease_linger_ms": 3000})
def test_an_unused_lease_ends_with_its_worker(cluster):
    """The raylet replaces a killed worker's lease. The owner has no channel to the replacement, which is killed too."""
    raylet = cluster.world.cluster.home.node.raylet
    ftray.get(ftray.remote(lambda: None).remote())
    cluster.world.cluster.home.machine.is_memory_full = lambda: True
    time.sleep(2)
    assert not get_core().submitter.dispatcher.leases
    assert 1 <= raylet.memory.kills <= 2
