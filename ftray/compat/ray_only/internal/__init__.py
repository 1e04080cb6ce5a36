"""The former place of `free`."""

from __future__ import annotations

from ftray.compat.ray_only._private.internal_api import free

__all__ = ["free"]
