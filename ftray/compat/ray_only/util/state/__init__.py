"""Additions to `ray.util.state`."""

from __future__ import annotations

from ftray.compat.ray_only.util.state.api import StateApiClient

__all__ = ["StateApiClient"]
