"""Ray's helpers for telling coroutines from functions."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable
from typing import Any

get_new_event_loop = asyncio.new_event_loop


def is_async_func(func: object) -> bool:
    return any(test(func) for test in (inspect.iscoroutinefunction, inspect.isasyncgenfunction))


def has_async_methods(cls: object) -> bool:
    return any(is_async_func(getattr(cls, name, None)) for name in dir(cls))


def sync_to_async(func: Callable[..., Any]) -> Callable[..., Any]:
    """Makes a function awaitable. It still runs in the thread of the event loop."""

    async def call(*args: Any, **kwargs: Any) -> Any:
        return func(*args, **kwargs)

    return func if is_async_func(func) else functools.wraps(func)(call)
