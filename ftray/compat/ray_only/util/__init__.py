"""Additions to `ray.util`."""

from __future__ import annotations

from ftray.compat.ray_only.util.annotations import PublicAPI

__all__ = ["PublicAPI"]
