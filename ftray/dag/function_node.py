"""Names of `ftray.dag`, under Ray's module path (`ray.dag.function_node`)."""

from __future__ import annotations

from ftray.api.graphs import FunctionNode

__all__ = ["FunctionNode"]
