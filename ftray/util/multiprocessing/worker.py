"""A pool's worker: an actor that calls functions, like a process of `multiprocessing.Pool`.

Role: shell, in the worker. Each `run` call is one batch. An exception in the user's function is a normal reply,
`(False, exception)`, with the remote traceback as its cause. A third field holds the run time.

Batches may queue behind the running one. If that takes longer than `LONG_S`, a second thread (`_LongBatchMonitor`)
returns them unstarted, and the pool reassigns them.

A bundle of short batches is a call of `run_bundle`, followed by one of `report`. The first replies for the last batch
that it has started, as `run` would. The second replies for the batches before that one, and so also tells which have
not started. A bundle ends early at a batch that is long, uses progress, or has a result which is not small. For a long
batch the second thread answers `report` at once, so that neither earlier results nor later batches wait for it.

Functions and classes from `__main__` (or any other non-importable module) are sent by value. As in a forked process,
they share one set of globals per source module for the worker's lifetime: tasks see the initializer's changes and those
of earlier tasks. An arriving pickle adds only missing names, except that its functions, classes and modules always
overwrite, so that a redefined function replaces the old one.

Rejected: separate globals per pickle, as in cloudpickle. An initializer could then set nothing.

Each new worker pays for the imports of this module, so those that few need are inside functions.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from functools import lru_cache
from pickle import dumps
from typing import Any

from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.base.serialization.codec import deserialize, serialize
from ftray.base.serialization.reductions import PROTOCOL, SCALARS
from ftray.base.wire.threads import start_thread
from ftray.base.wire.user_signals import raised_by_handler
from ftray.exceptions import ActorExit
from ftray.features.current_core import get_core
from ftray.owner.shell.runtime.context import current_task
from ftray.owner.shell.runtime.user_calls import SeparateCalls
from ftray.util.batches import CALL, DROPPED_RESULTS, MAP
from ftray.util.inheritance import Heir, Share
from ftray.util.own_workers import adopt_main
from ftray.util.pool_values import load_function, sent

PICKLED = 8
"""A flag of a batch's kind: `items` is pickled."""
LAST = 16
"""Flag for workers that take bundles: nothing will queue behind the batch, so it needs no monitor."""
AHEAD = 32
"""Flag for workers that take bundles: the call was sent to a busy worker. It must not overtake returned batches."""
SMALL_BYTES_MAX = 8 * 1024
"""The largest pickle of a batch's items or results in a bundle."""
BUNDLE_BYTES_MAX = 64 * 1024
"""A bundle ends when its items or its results exceed this size."""
KEPT_MAX = 256
"""Size of a worker's cache of unpickled functions."""

LONG_S = 0.02
"""Batches queued behind one that runs longer than this are returned."""
POLL_S = Backoff(LONG_S, 0.1)
HANDED_BACK = "ftray: not begun"
"""The reply for a batch that is returned unstarted."""
HANDED_BACK_PICKLED = serialize(HANDED_BACK).to_bytes()

Answer = tuple[bool, Any, float]
"""(True, result or list of results, microseconds) or (False, exception, microseconds)."""


def pickle_if_small(value: Any) -> bytes | None:
    """Pickles items or results for a bundle. None if they are large, hold references, or cannot be pickled."""
    if type(value) is list and SCALARS.issuperset(map(type, value)):
        data = dumps(value, PROTOCOL)
        return data if len(data) <= SMALL_BYTES_MAX else None
    try:
        pickled = serialize(sent(value))
    except Exception as error:
        if raised_by_handler(error):
            raise
        return None
    return None if pickled.refs or pickled.size > SMALL_BYTES_MAX else pickled.to_bytes()


class _Bundle:
    """The outcomes of a bundle's batches before the running one."""

    def __init__(self) -> None:
        self.outcomes: list[tuple[bool, bytes]] = []
        self.started_s = system.perf_counter()
        self._size_bytes = 0
        self._has_ended = False
        self._lock = threading.Lock()

    def add(self, ok: bool, value: Any) -> bool:
        """Keeps the outcome of a batch for the report. Returns False if the bundle ends at that batch instead."""
        if self._has_ended or (pickled := pickle_if_small(value)) is None:
            return False
        with self._lock:
            self._size_bytes += len(pickled)
            goes_on = not self._has_ended and self._size_bytes <= BUNDLE_BYTES_MAX
            if goes_on:
                self.outcomes.append((ok, pickled))
            return goes_on

    def end(self) -> int:
        """Makes the running batch the last, and returns its position. From any thread."""
        with self._lock:
            self._has_ended = True
            return len(self.outcomes)


class PoolWorker:
    """The actor that runs a pool's initializer and batches."""

    def __init__(self) -> None:
        self._load_cached = lru_cache(KEPT_MAX)(load_function)
        self._unreported: _Bundle | None = None
        self._has_returned_batches = False
        self._monitor = _LongBatchMonitor(self._answer_queued)
        self._heir = Heir()
        self._latest_share: Share = b""
        adopt_main()

    def setup(self, initializer: bytes | None, share: Share) -> Answer:
        """Runs the initializer and replies with the process id. The third field is 1 if the worker takes bundles."""

        def initialize() -> None:
            if initializer is not None:
                function, args = deserialize(initializer)
                function(*args)

        try:
            self._heir.enter(share, initialize)
        except ActorExit:
            raise
        except BaseException as error:
            return False, _carried(error), 0.0
        return True, os.getpid(), float(get_core().execution is not None)

    def run(self, kind: int, function: Any, keep: bool | None, items: Any, share: Share) -> Any:
        """Runs a batch. `function` is a pickle, cached if `keep` is true, or the function itself if `keep` is None."""
        return self._run_batches(kind, function, keep, [items], _Bundle(), share)

    def run_bundle(self, kind: int, function: bytes, keep: bool, batches: list[bytes], share: Share) -> Any:
        """Runs pickled batches until the bundle ends. Replies with the last one's outcome, and the mean run time."""
        bundle = self._unreported = _Bundle()
        answer = self._run_batches(kind | PICKLED, function, keep, batches, bundle, share)
        if (execution := get_core().execution) is not None:
            execution.executor.answer_next("report", self.report)  # Its reply would wait for the next bundle.
        return answer

    def report(self) -> Answer:
        """Ends the preceding bundle, and replies with its other outcomes and whether it was long. A bundle that was
        handed back has none."""
        bundle = self._unreported or _Bundle()
        self._unreported = None
        bundle.end()
        return True, bundle.outcomes, float(system.perf_counter() - bundle.started_s > LONG_S)

    def _answer_queued(self) -> None:
        """Answers the calls that are queued behind a long batch, in the monitor's thread."""
        if (execution := get_core().execution) is not None:
            answers = {"run": self._hand_back, "run_bundle": self._hand_back, "report": self.report}
            execution.executor.answer_queued(answers)

    def _hand_back(self) -> str:
        self._has_returned_batches = True
        return HANDED_BACK

    def _run_batches(
        self, kind: int, function: Any, keep: bool | None, batches: list[Any], bundle: _Bundle, share: Share
    ) -> Any:
        """Returns what loads as an `Answer`, or `HANDED_BACK`."""
        if kind & AHEAD and self._has_returned_batches:
            return HANDED_BACK
        self._has_returned_batches = False
        started = bundle.started_s
        if (context := current_task.get()) is not None:
            context.pool_position = bundle.end
        if not kind & LAST:
            self._monitor.begin(bundle)
        try:
            for count, items in enumerate(batches, 1):
                ok, value = self._run_batch(kind & ~(LAST | AHEAD), function, keep, items, share)
                # The monitor cannot run while a batch holds the GIL.
                is_late = system.perf_counter() - started > LONG_S
                if count < len(batches) and (is_late or not bundle.add(ok, value)):
                    self._has_returned_batches = True
                    break
            answer = ok, value, max(1.0, (system.perf_counter() - started) * 1e6 / count)
            return answer if sent(value) is value else sent(answer)
        finally:
            self._monitor.end()
            if context is not None:
                context.progress = None

    def _run_batch(self, kind: int, function: Any, keep: bool | None, items: Any, share: Share) -> tuple[bool, Any]:
        try:
            if share != self._latest_share:
                self._heir.enter(share)
                self._latest_share = share
            if keep is not None:
                function = self._load_cached(function) if keep else load_function(function)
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
            if kind == MAP and len(result) < len(items):  # `map` has taken the exception for the end of its items.
                raise RuntimeError(DROPPED_RESULTS)
            return True, result
        except ActorExit:
            raise
        except BaseException as error:
            return False, _carried(error)

    def leave(self) -> None:
        """Ends the process."""
        from ftray.api.actor import exit_actor

        exit_actor()


class _LongBatchMonitor:
    """Polls while calls run, and calls `on_long` repeatedly during a long one."""

    def __init__(self, on_long: Callable[[], None]) -> None:
        self._on_long = on_long
        self._running: object = None
        self._lock = threading.Lock()
        """Keeps the call from ending during `on_long`, which would then answer the report of another bundle."""
        self._wanted = threading.Event()
        self._thread: threading.Thread | None = None

    def begin(self, call: object) -> None:
        """Records the start of a call, for which `call` is a new object."""
        self._running = call
        if not self._wanted.is_set():
            self._wanted.set()
            try:
                self._thread = self._thread or start_thread("ftray-pool-relief", self._poll)
            except RuntimeError:  # cannot start a thread: the next batch retries
                self._wanted.clear()

    def end(self) -> None:
        with self._lock:
            self._running = None

    def _poll(self) -> None:
        pause_s = LONG_S
        seen = None
        idle = 0
        while True:
            time.sleep(pause_s)
            with self._lock:
                is_long = seen is not None and seen is self._running
                seen = self._running
                if is_long:
                    self._on_long()
            pause_s = POLL_S.after(pause_s) if is_long else LONG_S
            idle = idle + 1 if seen is None else 0
            if idle > 2:
                self._wanted.clear()
                if self._running is None:
                    self._wanted.wait()
                idle = 0


def _carried(error: BaseException) -> Any:
    from multiprocessing.pool import ExceptionWithTraceback  # type: ignore[attr-defined]

    if not isinstance(error, Exception):  # it would end the program that reads the result
        name = type(error).__name__
        text = f"the function raised {name}({', '.join(map(repr, error.args))}) in a worker of the pool"
        return ExceptionWithTraceback(RuntimeError(text), error.__traceback__)
    return ExceptionWithTraceback(error, error.__traceback__)
