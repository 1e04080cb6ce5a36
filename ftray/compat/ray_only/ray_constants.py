"""The former name of `ray._private.ray_constants`."""

from __future__ import annotations

from importlib import import_module
from typing import Any

REDIS_DEFAULT_PASSWORD = ""
"""Modin reads this when it joins a cluster, which should not load modules of Ray's."""


def __getattr__(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(name)
    return getattr(import_module("ray._private.ray_constants"), name)
