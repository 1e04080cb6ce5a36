"""The former name of `ray._private.internal_api`."""

from __future__ import annotations

from ftray.compat.ray_only._private.internal_api import free, global_gc, memory_summary

__all__ = ["free", "global_gc", "memory_summary"]
