"""Graphs of calls, which `.bind()` builds and `execute()` runs."""

from __future__ import annotations

from ftray.api.graphs import (
    ClassMethodNode,
    ClassNode,
    CompiledDAG,
    DAGInputData,
    DAGNode,
    FunctionNode,
    InputAttributeNode,
    InputNode,
    MultiOutputNode,
)

__all__ = [
    "DAGNode", "FunctionNode", "ClassNode", "ClassMethodNode", "MultiOutputNode",
    "InputNode", "InputAttributeNode", "DAGInputData",
    "CompiledDAG",
]  # fmt: skip
