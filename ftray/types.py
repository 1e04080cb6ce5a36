"""Types for annotations, under Ray's module path (`ray.types`)."""

from __future__ import annotations

from ftray.api.objects import ObjectRef

__all__ = ["ObjectRef"]
