"""Names of `ftray.dag`, under Ray's module path (`ray.dag.class_node`)."""

from __future__ import annotations

from ftray.api.graphs import ClassMethodNode, ClassNode

__all__ = ["ClassMethodNode", "ClassNode"]
