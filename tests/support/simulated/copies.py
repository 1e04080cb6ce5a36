"""Placement options, checks and a partition for simulated tests of copies."""

from __future__ import annotations

import time

from support.processes import wait_until

THERE = {"resources": {"place": 1}, "num_cpus": 0}
PLACES = {"place": 8}
LIMIT_S = 120.0


def hosts(cluster):
    return [*cluster.world.cluster.heads, *cluster.nodes]


def copy_hosts(cluster, ref):
    """The nodes that have a pinned copy."""
    object_id = ref if isinstance(ref, bytes) else ref.binary()
    running = [host for host in hosts(cluster) if host.running]
    return [host for host in running if has_primary(host, object_id)]


def has_primary(host, object_id):
    """Whether a node has a pinned copy of any attempt's value of an object."""
    table = host.node.raylet.store.table
    return any(map(table.owner_of_primary, table.later_values.all_of(object_id)))


def expect_copies(cluster, ref, count):
    object_id = ref if isinstance(ref, bytes) else ref.binary()
    wait_until(lambda: len(copy_hosts(cluster, object_id)) == count, LIMIT_S, f"{count} copies")
    time.sleep(1)
    assert len(copy_hosts(cluster, object_id)) == count


def isolate(cluster, host):
    network = cluster.world.cluster.network
    pairs = [(host.machine, other.machine) for other in hosts(cluster) if other is not host]
    directions = [*pairs, *(pair[::-1] for pair in pairs)]
    network.cut(directions)
    return lambda: network.heal(directions)
