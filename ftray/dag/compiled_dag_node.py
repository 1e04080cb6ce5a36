"""Names of `ftray.dag`, under Ray's module path (`ray.dag.compiled_dag_node`)."""

from __future__ import annotations

from ftray.api.graphs import CompiledDAG

__all__ = ["CompiledDAG"]
