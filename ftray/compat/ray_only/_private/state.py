"""Ray's private view of the cluster."""

from __future__ import annotations

from types import SimpleNamespace

from ftray.compat.raylibs import cluster
from ftray.compat.raylibs.cluster import actors, nodes, total_resources_per_node

__all__ = ["actors", "nodes", "state", "total_resources_per_node"]

state = SimpleNamespace(
    get_cluster_config=cluster.get_cluster_config,
    get_draining_nodes=cluster.get_draining_nodes,
    get_max_resources_from_cluster_config=cluster.get_max_resources_from_cluster_config,
)
