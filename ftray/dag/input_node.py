"""Names of `ftray.dag`, under Ray's module path (`ray.dag.input_node`)."""

from __future__ import annotations

from ftray.api.graphs import DAGInputData, InputAttributeNode, InputNode

__all__ = ["DAGInputData", "InputAttributeNode", "InputNode"]
