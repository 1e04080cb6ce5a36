"""Queries of the history of a simulated cluster."""

from __future__ import annotations

import time

from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.history import incidents, read_history
from ftray.sim.cluster.nodes import TOKEN


def connect(cluster):
    heads = tuple(f"tcp:{each.machine.address}:{each.spec.port}" for each in cluster.world.cluster.heads)
    return ClusterConnection(ClusterAddress(heads, bytes.fromhex(TOKEN), tls_dir=""))


def settled(cluster):
    """The incidents, oldest first, once all that has happened is stored."""
    time.sleep(5)
    with connect(cluster) as connection:
        return incidents(read_history(connection))[::-1]


def outcomes(incident):
    return {kind: count for loss in incident["losses"] for kind, count in loss["outcomes"].items()}
