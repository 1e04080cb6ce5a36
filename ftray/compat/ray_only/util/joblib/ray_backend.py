"""The class that `register_ray` registers, under Ray's name."""

from __future__ import annotations

from ftray.util.joblib.backend import FtrayBackend as RayBackend

__all__ = ["RayBackend"]
