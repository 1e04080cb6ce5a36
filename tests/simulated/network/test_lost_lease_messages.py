"""Lease messages that are lost with a link between two raylets are made up for on the next link."""

from __future__ import annotations

import time

from support.aimed_faults import Partition, time_out_connections
from support.processes import wait_until
from support.simulation import simulated

import ftray
from property_tests.searches.cluster import invariants

LIMIT_S = 20.0


@ftray.remote
def work(duration_s):
    time.sleep(duration_s)


@ftray.remote(num_cpus=1)
class Resident:
    def ping(self):
        pass


def scheduler_of(host):
    return host.node.raylet.leases.scheduler


def break_links(first, second):
    time_out_connections(first.process, second)
    time_out_connections(second.process, first)


@simulated(nodes=1, cpus=1)
def test_a_node_learns_that_demand_was_withdrawn_while_the_link_was_broken(cluster):
    """Otherwise it may grant the unwanted lease again each time that it is returned."""
    home, (node,) = cluster.world.cluster.home, cluster.nodes
    resident = Resident.remote()
    ftray.get(resident.ping.remote())
    queued = work.remote(0.0)
    wait_until(lambda: any(row.want for row in scheduler_of(node).demands()), LIMIT_S, "the demand is queued")

    partition = Partition(cluster, [home], [node])
    partition.begin()
    ftray.cancel(queued)
    time.sleep(0.2)  # Virtual time, in which the owner lowers its demand.
    break_links(home, node)
    partition.heal()
    wait_until(lambda: not scheduler_of(node).demands(), LIMIT_S, "the demand is withdrawn")


@simulated(nodes=1, cpus=1)
def test_a_lease_is_reclaimed_again_for_a_waiting_actor(cluster):
    """Otherwise the actor would wait until the lease's owner has no tasks left."""
    home, (node,) = cluster.world.cluster.home, cluster.nodes
    refs = [work.remote(0.5) for _ in range(60)]
    ftray.get(refs[0])

    partition = Partition(cluster, [node], [home])
    partition.begin()
    resident = Resident.remote()
    wait_until(lambda: any(row.recalled for row in scheduler_of(node).leases()), LIMIT_S, "the lease is reclaimed")
    break_links(home, node)
    partition.heal()
    ftray.get(resident.ping.remote())
    assert len(ftray.wait(refs, num_returns=len(refs), timeout=0)[0]) < 10
    ftray.kill(resident)
    ftray.get(refs)


@simulated(nodes=1, cpus=1)
def test_the_simulator_counts_the_leases_since_a_call_has_started(cluster):
    invariants.UNUSED_LEASES_MAX = 5  # in this test's forked process
    check = invariants.UnusedLeases()
    refs = [work.options(scheduling_strategy="SPREAD").remote(0.1) for _ in range(20)]  # Each takes a lease of its own.
    (finding,) = wait_until(lambda: list(check(cluster.world.cluster)), LIMIT_S, "the leases are noticed")
    assert finding.startswith("leases are granted in a loop")
    check.on_call_started()
    assert not list(check(cluster.world.cluster))
    ftray.get(refs)


@simulated(nodes=1, cpus=2)
def test_the_simulator_does_not_count_leases_from_before_a_call_has_started(cluster):
    """The newest lease that a node still holds may be much older than the last one that it granted."""
    invariants.UNUSED_LEASES_MAX = 5  # in this test's forked process
    (node,) = cluster.nodes

    def wait_for_leases(count):
        wait_until(lambda: len(node.node.raylet.leases.by_id) == count, LIMIT_S, f"the node has {count} leases")

    refs = [work.remote(LIMIT_S)]
    wait_for_leases(1)
    ftray.get([work.options(max_calls=1).remote(0.0) for _ in range(10)])
    wait_for_leases(1)

    check = invariants.UnusedLeases()
    assert not list(check(cluster.world.cluster))
    refs.append(work.remote(1.0))
    wait_for_leases(2)
    assert not list(check(cluster.world.cluster))
    ftray.get(refs)
