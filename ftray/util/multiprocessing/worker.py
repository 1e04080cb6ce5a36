"""A pool's worker: an actor that calls functions, like a process of `multiprocessing.Pool`.

Role: shell, in the worker. Each `run` call is one batch. An exception in the user's function is a normal reply,
`(False, exception)`, with the remote traceback as its cause. A third field holds the run time.

Batches may queue behind the running one. If that takes longer than `LONG_S`, a second thread (`_LongBatchMonitor`)
returns them unstarted, and the pool reassigns them.

Functions and classes from `__main__` (or any other non-importable module) are sent by value. As in a forked process,
they share one set of globals per source module for the worker's lifetime: tasks see the initializer's changes and those
of earlier tasks. An arriving pickle adds only missing names, except that its functions, classes and modules always
overwrite, so that a redefined function replaces the old one.

Rejected: separate globals per pickle, as in cloudpickle. An initializer could then set nothing.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from multiprocessing.pool import ExceptionWithTraceback  # type: ignore[attr-defined]
from typing import Any

from ftray.api.actor import exit_actor
from ftray.backoff import Backoff
from ftray.exceptions import ActorExit
from ftray.serialization.by_value import share_globals
from ftray.serialization.codec import deserialize, serialize
from ftray.worker.core import get_core
from ftray.worker.runtime.context import current_task
from ftray.worker.runtime.user_calls import SeparateCalls

CALL = 0
"""A batch's `items` are the `(args, kwargs)` of one call."""
MAP = 1
"""A batch's `items` are a list of arguments."""
STAR = 2
"""A batch's `items` are a list of argument tuples."""
PICKLED = 8
"""Flag added to the above: `items` is pickled."""
KEPT_MAX = 256
"""Size of a worker's cache of unpickled functions."""

LONG_S = 0.004
"""Batches queued behind one that runs longer than this are returned."""
POLL_S = Backoff(LONG_S, 0.1)
HANDED_BACK = "ftray: not begun"
"""The reply for a batch that is returned unstarted."""
HANDED_BACK_PICKLED = serialize(HANDED_BACK).to_bytes()

Answer = tuple[bool, Any, float]
"""(True, result or list of results, microseconds) or (False, exception, microseconds)."""


class PoolWorker:
    """The actor that runs a pool's initializer and batches."""

    def __init__(self) -> None:
        self._kept: dict[bytes, Callable[..., Any]] = {}
        self._monitor = _LongBatchMonitor()
        share_globals()

    def setup(self, initializer: bytes | None) -> Answer:
        """Runs the initializer and replies with the process id."""
        if initializer is not None:
            try:
                function, args = deserialize(initializer)
                function(*args)
            except ActorExit:
                raise
            except BaseException as error:
                return False, _carried(error), 0.0
        return True, os.getpid(), 0.0

    def run(self, kind: int, function: Any, keep: bool | None, items: Any) -> Answer:
        """Runs a batch. `function` is a pickle, cached if `keep` is true, or the function itself if `keep` is None."""
        started = self._monitor.begin()
        if (context := current_task.get()) is not None:
            context.is_pool_batch = True
        try:
            if keep is not None:
                function = self._load(function, keep)
            if kind & PICKLED:
                items = deserialize(items)
                kind -= PICKLED
            if kind == CALL:
                args, kwargs = items
                result = function(*args, **kwargs)
            elif len(items) == 1:
                result = list(map(function, items)) if kind == MAP else [function(*args) for args in items]
            else:
                with SeparateCalls(items) as calls:
                    result = list(map(function, calls)) if kind == MAP else [function(*args) for args in calls]
            return True, result, (time.perf_counter() - started) * 1e6
        except ActorExit:
            raise
        except BaseException as error:
            return False, _carried(error), (time.perf_counter() - started) * 1e6
        finally:
            self._monitor.started = 0.0
            if context is not None:
                context.progress = None

    def _load(self, pickled: bytes, keep: bool) -> Callable[..., Any]:
        function = self._kept.get(pickled) if keep else None
        if function is None:
            function = deserialize(pickled)
            if keep:
                if len(self._kept) >= KEPT_MAX:
                    self._kept.pop(next(iter(self._kept)))
                self._kept[bytes(pickled)] = function
        loaded: Callable[..., Any] = function
        return loaded

    def leave(self) -> None:
        """Ends the process."""
        exit_actor()


class _LongBatchMonitor(threading.Thread):
    """Polls every few milliseconds while batches run, to detect a long one."""

    def __init__(self) -> None:
        super().__init__(name="ftray-pool-relief", daemon=True)
        self.started = 0.0
        """Start time of the running batch; 0 between batches."""
        self._wanted = threading.Event()

    def begin(self) -> float:
        """Records the start of a batch. Called in the main thread."""
        self.started = started = time.perf_counter()
        if not self._wanted.is_set():
            self._wanted.set()
            if self.ident is None:
                try:
                    self.start()
                except RuntimeError:  # cannot start a thread: the next batch retries
                    self._wanted.clear()
        return started

    def run(self) -> None:
        pause_s = LONG_S
        seen = 0.0
        idle = 0
        while True:
            time.sleep(pause_s)
            started = self.started
            if not started:
                idle += 1
                pause_s = LONG_S
                if idle > 10:
                    self._wanted.clear()
                    if not self.started:
                        self._wanted.wait()
                    idle = 0
            elif started == seen:
                execution = get_core().execution
                if execution is not None:  # Tell the queued batches that they were not started.
                    execution.executor.answer_queued("run", HANDED_BACK)
                pause_s = POLL_S.after(pause_s)
            else:
                idle = 0
                pause_s = LONG_S
            seen = started


def _carried(error: BaseException) -> Any:
    if not isinstance(error, Exception):  # it would end the program that reads the result
        name = type(error).__name__
        text = f"the function raised {name}({', '.join(map(repr, error.args))}) in a worker of the pool"
        return ExceptionWithTraceback(RuntimeError(text), error.__traceback__)
    return ExceptionWithTraceback(error, error.__traceback__)
