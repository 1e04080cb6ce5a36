"""The results of compiled graphs, under Ray's module path (`ray.experimental.compiled_dag_ref`)."""

from __future__ import annotations

from ftray.api.graphs import CompiledDAGRef

__all__ = ["CompiledDAGFuture", "CompiledDAGRef"]

CompiledDAGFuture = CompiledDAGRef
