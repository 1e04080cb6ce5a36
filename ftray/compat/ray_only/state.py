"""The former name of `ray._private.state`."""

from __future__ import annotations

from ftray.compat.raylibs.cluster import actors, nodes, total_resources_per_node

__all__ = ["actors", "nodes", "total_resources_per_node"]
