"""asyncio futures for object references.

Role: the result of `ObjectRef.as_future`.

Rejected: `asyncio.wrap_future` (its source holds it, so one that is dropped stays until the object is ready).
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import weakref
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, Self


class AsyncioFuture[T](asyncio.Future[T]):
    """Follows `source`, which holds it only while it has callbacks: they may be all that refers to a waiting task."""

    def __init__(self, source: concurrent.futures.Future[T]) -> None:
        super().__init__()
        self._held: list[AsyncioFuture[T]] = []
        """This future, once for each callback."""
        self._cancel_source = weakref.finalize(self, source.cancel)
        self._cancel_source.atexit = False
        source.add_done_callback(partial(_on_done, weakref.ref(self), self._held))

    def add_done_callback(self, fn: Callable[[Self], object], /, *, context: Context | None = None) -> None:
        super().add_done_callback(fn, **({} if context is None else {"context": context}))
        if not self.done():
            self._held.append(self)

    def remove_done_callback(self, fn: Callable[[Self], object], /) -> int:
        removed = super().remove_done_callback(fn)
        del self._held[:removed]
        return removed

    def cancel(self, msg: Any = None) -> bool:
        self._held.clear()
        self._cancel_source()
        return super().cancel(msg)

    def follow(self, source: concurrent.futures.Future[T]) -> None:
        """Takes the outcome of the source, in the event loop."""
        self._held.clear()
        self._cancel_source.detach()
        if self.done():
            return
        if (error := source.exception()) is None:
            self.set_result(source.result())
        elif isinstance(error, StopIteration):  # A future cannot raise it.
            failure = RuntimeError(f"the task raised StopIteration: {error}")
            failure.__cause__ = error
            self.set_exception(failure)
        else:
            self.set_exception(error)


def _on_done[T](target: weakref.ref[AsyncioFuture[T]], held: list[Any], source: concurrent.futures.Future[T]) -> None:
    if not source.cancelled() and (future := target()) is not None:
        with suppress(RuntimeError):  # its loop has been closed
            future.get_loop().call_soon_threadsafe(future.follow, source)
    held.clear()
