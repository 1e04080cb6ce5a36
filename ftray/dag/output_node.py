"""Names of `ftray.dag`, under Ray's module path (`ray.dag.output_node`)."""

from __future__ import annotations

from ftray.api.graphs import MultiOutputNode

__all__ = ["MultiOutputNode"]
