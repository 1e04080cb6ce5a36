"""Names of `ftray.dag`, under Ray's module path (`ray.dag.dag_node`)."""

from __future__ import annotations

from ftray.api.graphs import DAGNode

__all__ = ["DAGNode"]
