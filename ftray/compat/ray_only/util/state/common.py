"""Additions to `ray.util.state.common`."""

from __future__ import annotations

from ftray.admin.state import LIMIT as DEFAULT_LIMIT
from ftray.util.state.api import TIMEOUT_S as DEFAULT_RPC_TIMEOUT

__all__ = ["DEFAULT_LIMIT", "DEFAULT_RPC_TIMEOUT", "RAY_MAX_LIMIT_FROM_API_SERVER"]

RAY_MAX_LIMIT_FROM_API_SERVER = 10_000
