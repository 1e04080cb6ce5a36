"""The hooks that redirect calls to Ray Client. No call needs that: ftray's client has a driver's API."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

is_client_mode_enabled = False
disable_client_hook = nullcontext


def client_mode_should_convert(**options: Any) -> bool:
    return False


def client_mode_hook(func: Any = None, **options: Any) -> Any:
    """A decorator, with or without options, that leaves its function as it is."""
    return client_mode_hook if func is None else func


client_mode_wrap = client_mode_hook
