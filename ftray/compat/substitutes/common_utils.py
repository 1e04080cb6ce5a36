"""Stands in for `ray._common.utils`."""

from __future__ import annotations

import asyncio
import os
import pkgutil
import warnings
from typing import Any

from ftray.raylet.session import machine

__all__ = [
    "binary_to_hex", "env_bool", "env_float", "env_integer", "get_or_create_event_loop", "get_system_memory",
    "hex_to_binary", "import_attr",
]  # fmt: skip

binary_to_hex = bytes.hex
hex_to_binary = bytes.fromhex
import_attr = pkgutil.resolve_name


def env_bool(key: str, default: Any) -> Any:
    text = os.environ.get(key)
    return default if text is None else text.lower() in ("1", "true")


def env_integer(key: str, default: Any) -> Any:
    return _number_in(key, int, default)


def env_float(key: str, default: Any) -> Any:
    return _number_in(key, float, default)


def _number_in(variable: str, kind: type, default: Any) -> Any:
    try:
        return kind(os.environ.get(variable, ""))
    except ValueError:
        return default


def get_system_memory() -> int:
    """The bytes of memory that this machine or container has."""
    return machine.memory_limit().limit_bytes


def get_or_create_event_loop() -> asyncio.AbstractEventLoop:
    try:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            return asyncio.get_event_loop()
    except RuntimeError:
        loop = asyncio.new_event_loop()
        asyncio.set_event_loop(loop)
        return loop
