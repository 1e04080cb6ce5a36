"""Additions to `ray.util`."""

from __future__ import annotations

from ftray.compat.ray_only.util.annotations import PublicAPI
from ftray.compat.ray_only.util.debug import log_once

__all__ = ["PublicAPI", "log_once"]
