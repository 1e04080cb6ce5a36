"""Additions to `ray.worker`, the former name of `ray._private.worker`."""

from __future__ import annotations

from typing import Any

from ftray.compat.ray_only._private import worker

__all__ = [  # noqa: F822
    "LOCAL_MODE", "SCRIPT_MODE", "WORKER_MODE", "BaseContext", "RayContext", "Worker", "_global_node", "_mode",
    "_post_init_hooks", "get_dashboard_url", "global_worker",
]  # fmt: skip
__all__ += worker._PUBLIC_FUNCTIONS


def __getattr__(name: str) -> Any:
    return getattr(worker, name)
