"""What an executor's two engines share: its calls, their futures and errors, and the end of the program.

Role: shell.
"""

from __future__ import annotations

import logging
import os
import threading
import weakref
from concurrent.futures import CancelledError, Future, InvalidStateError
from concurrent.futures.process import BrokenProcessPool
from threading import _register_atexit  # type: ignore[attr-defined]
from typing import Any

from ftray.base import system
from ftray.base.pickled_names import stable_name
from ftray.exceptions import WorkerCrashedError

log = logging.getLogger("concurrent.futures")
"""The standard executors' logger, which reports initializer failures."""

SHUT_DOWN = "cannot schedule new futures after shutdown"


@stable_name
class BrokenFtrayExecutor(BrokenProcessPool):
    """The executor accepts no more calls: its initializer failed or its session ended. Create a new executor."""


@stable_name
class CallCrashedError(WorkerCrashedError, BrokenProcessPool):
    """The worker died while running the call, and `max_retries` is exhausted. The executor remains usable.

    It is a BrokenProcessPool, which the standard library raises when a worker dies.
    """


class MapFuture:
    """The future of a call of `map`, which only one iterator awaits. A `Future` would triple the cost of a tiny call.

    Its fields are entries of one dict, whose `setdefault` and `pop` decide the races between threads."""

    __slots__ = ("_fields",)

    def __init__(self) -> None:
        self._fields: dict[str, Any] = {}

    def set_running_or_notify_cancel(self) -> bool:
        return self._fields.setdefault("runs", True) is True

    def running(self) -> bool:
        return self._fields.get("runs") is True

    def cancel(self) -> None:
        if not self._fields.setdefault("runs", False):
            self.set_exception(CancelledError())

    def set_result(self, value: Any) -> None:
        self._set("value", value)

    def set_exception(self, error: BaseException) -> None:
        self._set("error", error)

    def _set(self, name: str, outcome: object) -> None:
        self._fields[name] = outcome
        if (waiter := self._fields.pop("waiter", None)) is not None:
            waiter.release()

    def result(self, timeout_s: float | None) -> Any:
        fields = self._fields
        if "value" not in fields:
            waiter = system.Lock()
            waiter.acquire()
            fields["waiter"] = waiter
            if "value" not in fields and "error" not in fields:
                waiter.acquire(timeout=-1 if timeout_s is None else min(max(timeout_s, 0), threading.TIMEOUT_MAX))
        if "value" not in fields:
            raise fields.pop("error") if "error" in fields else TimeoutError()
        return fields["value"]


type AnyFuture = "Future[Any] | MapFuture"


class Call:
    """One submitted call, from the queue to its result; `chunked`: a list of calls of one function."""

    cost_us = 0
    ticket = 0
    """Positive if the worker may refuse it."""
    number = 0
    """The call's first ticket, which gives the order of submission."""
    outcome: tuple[Any, BaseException | None] | None = None

    def __init__(
        self, future: AnyFuture, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any], chunked: bool = False
    ) -> None:
        self.future = future
        self.function = function
        self.args = args
        self.kwargs = kwargs
        self.chunked = chunked


def start(future: AnyFuture) -> bool:
    """Marks a future as running. Returns False if it was cancelled, or completed elsewhere."""
    try:
        return future.set_running_or_notify_cancel()
    except RuntimeError, InvalidStateError:
        return False


def complete(future: AnyFuture, value: Any, error: BaseException | None) -> None:
    """Sets a future's outcome; its callbacks run here."""
    try:
        if error is None:
            future.set_result(value)
        else:
            future.set_exception(error)
    except InvalidStateError:
        pass  # already completed elsewhere
    except BaseException:  # the future itself logs and drops any Exception
        if threading.current_thread() is threading.main_thread():
            raise
        log.exception("a done-callback of %r failed", future)


# --- the end of the program -------------------------------------------------------------------------------------------

engines: weakref.WeakSet[Any] = weakref.WeakSet()
"""The engines that have had calls."""
_exiting = False


def check_not_exiting() -> None:
    if _exiting:
        raise RuntimeError("cannot schedule new futures after interpreter shutdown")


def _finish_all() -> None:
    """Finishes submitted calls before the interpreter and the session end, as standard pools do."""
    global _exiting
    _exiting = True
    own = [engine for engine in list(engines) if engine.pid == os.getpid()]
    for engine in own:
        engine.close(cancel_futures=False)
    for engine in own:
        engine.join()


_register_atexit(_finish_all)
