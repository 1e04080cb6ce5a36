"""Additions to `ray.experimental.internal_kv`."""

from __future__ import annotations

from typing import Any

from ftray.compat.ray_only._private.worker import global_worker

__all__ = ["global_gcs_client", "internal_kv_get_gcs_client"]  # noqa: F822


def internal_kv_get_gcs_client() -> Any:
    """The GCS client of this process; None without a session."""
    return global_worker.gcs_client


def __getattr__(name: str) -> Any:
    if name != "global_gcs_client":
        raise AttributeError(name)
    return global_worker.gcs_client
