"""The constant that Modin reads when it joins a cluster."""

from __future__ import annotations

__all__ = ["REDIS_DEFAULT_PASSWORD"]

REDIS_DEFAULT_PASSWORD = ""
