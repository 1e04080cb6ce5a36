"""The parts of `ray.experimental` that programs and libraries rely on."""

from __future__ import annotations

from typing import Any

from ftray.api.absent import attribute
from ftray.experimental import internal_kv
from ftray.experimental.locations import get_local_object_locations, get_object_locations

__all__ = ["get_local_object_locations", "get_object_locations", "internal_kv"]


def __getattr__(name: str) -> Any:
    return attribute("ftray.experimental", name)
