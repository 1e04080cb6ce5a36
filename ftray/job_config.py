"""`JobConfig` under Ray's module path (`ray.job_config`)."""

from __future__ import annotations

from ftray.api.job_config import JobConfig

__all__ = ["JobConfig"]
