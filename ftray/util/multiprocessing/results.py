"""Results of a pool's asynchronous methods: `AsyncResult` and the `imap` iterators.

Role: shell between the engine, which delivers batch outcomes from any thread, and the user's waiting threads.

Rules: each batch delivers one outcome; outcomes after `abort` are ignored. Callbacks run in the pool's thread before
the result counts as ready; their exceptions are only logged. As in the standard library, a job holds its pool until it
is done, so a pool does not end while a result is pending. A signal handler's exception consumes no result.
"""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from functools import reduce
from itertools import islice
from multiprocessing import TimeoutError
from operator import iadd
from typing import TYPE_CHECKING, Any

from ftray.base import system
from ftray.base.serialization.reductions import SCALARS
from ftray.base.wire.user_signals import deferred, uninterrupted
from ftray.util.batches import EACH, MAP, Batch, Function
from ftray.util.processes.backlog import BUNDLE_BYTES_MAX

if TYPE_CHECKING:
    from ftray.util.multiprocessing.pool import Engine

AHEAD_BATCHES = 64
AHEAD_BUNDLES = 4
"""For each worker, `imap` reads so many unfinished batches or bundles ahead from its iterable, whichever is more."""
AHEAD_STORED = 3
"""The same for batches that are large."""
_SEQUENCE_ITERATORS = frozenset(map(type, map(iter, ([], (), range(0)))))


def _bundles(items: Iterator[Any], function: Function) -> Iterator[list[Any]]:
    """Yields small scalars in lists that make one bundle, and each other item in a list of its own."""
    while chunk := list(islice(items, function.bundle_max)):
        if SCALARS.issuperset(map(type, chunk)):
            yield from _small_parts(chunk)
        else:
            yield from ([item] for item in chunk)


def _small_parts(chunk: list[Any]) -> list[list[Any]]:
    if (half := len(chunk) // 2) and sum(map(sys.getsizeof, chunk)) > BUNDLE_BYTES_MAX:
        return _small_parts(chunk[:half]) + _small_parts(chunk[half:])
    return [chunk]


def _deliver_signals() -> None:
    from ftray.owner.shell.runtime.interrupts import deliver_signals  # Only a session defers signals.

    deliver_signals()


class AsyncResult:
    """The result of `apply_async`, `map_async` or `starmap_async`."""

    def __init__(
        self,
        pool: Any,
        engine: Engine,
        parts: int,
        single: bool,
        callback: Callable[[Any], Any] | None,
        error_callback: Callable[[BaseException], Any] | None,
    ) -> None:
        self._pool = pool
        self._engine = engine
        self._single = single
        self._callback = callback
        self._error_callback = error_callback
        self._parts: list[Any] = [None] * parts
        self._left = parts
        self._success = True
        self._value: Any = None
        self._done = False
        if not parts:
            self._complete()

    # --- for the user ------------------------------------------------------------------------------------------------

    def ready(self) -> bool:
        """Whether the call has completed, its callback included."""
        return self._done

    def successful(self) -> bool:
        """Whether the call completed without an exception. Raises ValueError when it is not ready."""
        if not self._done:
            raise ValueError(f"{self!r} not ready")
        return self._success

    def wait(self, timeout: float | None = None) -> None:
        """Waits until the result is ready, at most `timeout` seconds."""
        if not self._done:
            self._engine.waiting.wait_until(self.ready, timeout)
            if deferred:
                _deliver_signals()

    def get(self, timeout: float | None = None) -> Any:
        """Waits for the result and returns it. Raises the call's exception (for a map, that of the first failed batch),
        or `multiprocessing.TimeoutError` after `timeout` seconds."""
        self.wait(timeout)
        if not self._done:
            raise TimeoutError(f"no result within {timeout:g} s")
        if self._success:
            return self._value
        raise self._value

    def outcome(self) -> tuple[bool, Any]:
        """Waits, and returns (True, result) or (False, exception)."""
        self.wait()
        return self._success, self._value

    # --- for the engine ----------------------------------------------------------------------------------------------

    def deliver(self, batch: Batch, ok: bool, value: Any) -> None:
        """Records a batch's outcome. Thread-safe."""
        with self._engine.lock:
            if self._left <= 0:
                return
            if ok:
                self._parts[batch.index] = value
            elif self._success:
                self._success = False
                self._value = value
            self._left -= 1
            if self._left:
                return
        self._complete()

    def _complete(self) -> None:
        if self._success:
            self._value = self._parts[0] if self._single else reduce(iadd, self._parts, [])
        self._parts = []
        callback = self._callback if self._success else self._error_callback
        if callback is None:
            self._set_done()
        else:
            self._engine.post(lambda: self._call_back(callback))

    def _call_back(self, callback: Callable[[Any], Any]) -> None:
        try:
            callback(self._value)
        except Exception:
            import logging

            name = getattr(callback, "__qualname__", repr(callback))
            logging.getLogger("ftray.util").exception("a callback of a pool raised: %s", name)
        finally:
            self._set_done()

    def _set_done(self) -> None:
        self._callback = self._error_callback = None
        self._done = True
        self._pool = None
        self._engine.job_done(self)

    def abort(self, error: BaseException) -> None:
        """Fails the result because the pool was terminated. No callback is called."""
        with self._engine.lock:
            if self._left <= 0:
                return  # complete; its callback may still be waiting
            self._left = 0
            self._success = False
            self._value = error
            self._parts = []
        self._set_done()


class _TakenByOtherThread(Exception):
    """Another thread has changed which result is next."""


class IMapIterator(Iterator[Any]):
    """The results of `imap`, in input order. An exception replaces its batch, and iteration can continue."""

    _is_ordered = True

    def __init__(self, pool: Any, engine: Engine) -> None:
        self._pool = pool
        self._engine = engine
        self._outcomes: dict[int, tuple[bool, Any]] = {}
        """Outcomes delivered but not yet consumed, by their position in the output."""
        self._taken = 0
        self._submitted = 0
        self._delivered = 0
        self._fed = False
        self._ended = False
        """Nothing more will be delivered."""
        self._items: deque[Any] = deque()
        """Remaining results of the current batch."""
        self._room = threading.Event()
        self._room_at = 0
        """The number of deliveries at which the waiting feed continues."""
        engine.add_job(self)
        with engine.lock:
            engine.scheduler.feeds += 1

    # --- for the user ------------------------------------------------------------------------------------------------

    def next(self, timeout: float | None = None) -> Any:
        """Waits for the next result and returns it. Raises its exception, StopIteration at the end, or
        `multiprocessing.TimeoutError` after `timeout` seconds."""
        deadline = None if timeout is None else system.monotonic() + timeout
        while True:
            if not self._items and self._taken not in self._outcomes:
                left_s = None if deadline is None else deadline - system.monotonic()
                if not self._engine.waiting.wait_until(self._has_next, left_s):
                    raise TimeoutError(f"no result within {timeout:g} s")
            if deferred:
                _deliver_signals()
            try:
                return self._take_result()
            except _TakenByOtherThread:
                pass

    __next__ = next

    @uninterrupted
    def _take_result(self) -> Any:
        if self._items:
            try:
                return self._items.popleft()
            except IndexError:
                raise _TakenByOtherThread from None
        with self._engine.lock:
            if self._items:
                raise _TakenByOtherThread
            outcome = self._outcomes.get(self._taken)
            if outcome is None:
                raise StopIteration if self._ended else _TakenByOtherThread
            ok, value = outcome
            # In this order, `_has_next` needs no lock to see each remaining result.
            if ok:
                self._items.extend(value[1:])
            self._taken += 1
            del self._outcomes[self._taken - 1]
        if not ok:
            raise value
        return value[0]

    def _has_next(self) -> bool:
        return self._ended or self._taken in self._outcomes or bool(self._items)

    # --- for the engine and the feed ---------------------------------------------------------------------------------

    def feed(self, func: Callable[[Any], Any], items: Iterator[Any], chunksize: int) -> None:
        """Reads the input and submits its batches, in a separate thread. Each batch is submitted before the next is
        read, because the input may wait for its result, or reuse its objects. A plain sequence does neither, so a
        whole bundle is read from it at once."""
        engine = self._engine
        scheduler = engine.scheduler
        try:
            function = engine.function(func)
            has_bundles = chunksize == 1 and type(items) in _SEQUENCE_ITERATORS and engine.takes_each
            chunks = _bundles(items, function) if has_bundles else None
            while not self._ended and (chunk := next(chunks, None) if chunks else list(islice(items, chunksize))):
                if scheduler.broken is not None:
                    raise scheduler.broken
                count = len(chunk) if has_bundles else 1
                batch = Batch(self, self._submitted, EACH if count > 1 else MAP, function, chunk, len(chunk))
                self._submitted += count
                if engine.submit_copy(batch):
                    ahead_max = scheduler.size * AHEAD_STORED
                else:
                    ahead_max = scheduler.size * max(AHEAD_BATCHES, AHEAD_BUNDLES * function.bundle_max)
                if self._submitted - self._delivered >= ahead_max:
                    self._wait_for_deliveries(self._submitted - 2 * ahead_max // 3)
        except BaseException as error:
            self._submitted += 1
            self.deliver(Batch(self, self._submitted - 1, MAP, Function(None, None), None), False, error)
        finally:
            self.end_feed()

    def _wait_for_deliveries(self, count: int) -> None:
        with self._engine.lock:
            if self._ended or self._delivered >= count:
                return
            self._room_at = count
            self._room.clear()
        self._room.wait()

    def end_feed(self) -> None:
        """Records that all batches are submitted."""
        engine = self._engine
        with engine.lock:
            engine.scheduler.feeds -= 1
            self._fed = True
        self._end_if_all()
        engine.waiting.notify()
        engine.dispatch()
        engine.stop_if_over()

    def deliver(self, batch: Batch, ok: bool, value: Any) -> None:
        """Records a batch's outcome. Thread-safe. The caller notifies the waiting threads."""
        with self._engine.lock:
            if self._ended:
                return
            self._outcomes[batch.index if self._is_ordered else self._delivered] = (ok, value)
            self._delivered += 1
            if self._delivered == self._room_at:
                self._room.set()
        if self._fed:
            self._end_if_all()

    def _end_if_all(self) -> None:
        with self._engine.lock:
            if self._ended or self._delivered < self._submitted:
                return
            self._ended = True
            self._pool = None
        self._engine.job_done(self)

    def abort(self, error: BaseException) -> None:
        """Replaces all remaining results with one exception, because the pool was terminated."""
        with self._engine.lock:
            if self._ended:
                return
            self._ended = True
            self._pool = None
            number = self._taken
            while number in self._outcomes:
                number += 1
            self._outcomes[number] = (False, error)
        self._room.set()
        self._engine.job_done(self)


class IMapUnorderedIterator(IMapIterator):
    """The results of `imap_unordered`, in completion order."""

    _is_ordered = False
