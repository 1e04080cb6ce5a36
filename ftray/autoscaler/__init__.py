"""Adds nodes when work waits for resources, and removes idle ones. See docs/autoscaling.md."""

from __future__ import annotations

from importlib import import_module
from types import ModuleType


def __getattr__(name: str) -> ModuleType:
    if name == "sdk":
        return import_module(f"{__name__}.sdk")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
