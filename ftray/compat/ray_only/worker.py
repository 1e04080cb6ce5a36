"""Additions to `ray.worker`, the former name of `ray._private.worker`."""

from __future__ import annotations

from ftray import get_gpu_ids
from ftray.compat.ray_only._private.worker import get_dashboard_url, global_worker

__all__ = ["get_dashboard_url", "get_gpu_ids", "global_worker"]
