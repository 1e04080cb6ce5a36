"""Results of a pool's asynchronous methods: `AsyncResult` and the `imap` iterators.

Role: shell between the engine, which delivers batch outcomes from any thread, and the user's waiting threads.

Rules: each batch delivers one outcome; outcomes after `abort` are ignored. Callbacks run in the pool's thread before
the result counts as ready; their exceptions are only logged. As in the standard library, a job holds its pool until it
is done, so a pool does not end while a result is pending.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain
from multiprocessing import TimeoutError
from typing import TYPE_CHECKING, Any

from ftray.util.multiprocessing.scheduler import Batch

if TYPE_CHECKING:
    from ftray.util.multiprocessing.engine import Engine

log = logging.getLogger("ftray.util")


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
        engine.add_job(self)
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
            self._engine.wait_until(self.ready, timeout)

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
            self._value = self._parts[0] if self._single else list(chain.from_iterable(self._parts))
        self._parts = []
        callback = self._callback if self._success else self._error_callback
        if callback is None:
            self._set_done()
        else:
            self._engine.inbox.put(lambda: self._call_back(callback))

    def _call_back(self, callback: Callable[[Any], Any]) -> None:
        try:
            callback(self._value)
        except Exception:
            name = getattr(callback, "__qualname__", repr(callback))
            log.exception("a callback of a pool raised: %s", name)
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


class IMapIterator(Iterator[Any]):
    """The results of `imap`, in input order. An exception replaces its batch, and iteration can continue."""

    def __init__(self, pool: Any, engine: Engine, on_delivery: Callable[[], object]) -> None:
        self._pool = pool
        self._engine = engine
        self._outcomes: dict[int, tuple[bool, Any]] = {}
        """Outcomes delivered but not yet consumed, by batch number."""
        self._taken = 0
        self._submitted = 0
        self._delivered = 0
        self._fed = False
        self._ended = False
        """Nothing more will be delivered."""
        self._items: deque[Any] = deque()
        """Remaining results of the current batch."""
        self._on_delivery = on_delivery
        """Notifies the feed that it may submit another batch."""
        engine.add_job(self)

    # --- for the user ------------------------------------------------------------------------------------------------

    def __next__(self) -> Any:
        return self.next()

    def next(self, timeout: float | None = None) -> Any:
        """Waits for the next result and returns it. Raises its exception, StopIteration at the end, or
        `multiprocessing.TimeoutError` after `timeout` seconds."""
        while not self._items:
            if not self._has_next() and not self._engine.wait_until(self._has_next, timeout):
                raise TimeoutError(f"no result within {timeout:g} s")
            with self._engine.lock:
                number = self._number()
                outcome = self._outcomes.pop(number, None)
                if outcome is None:
                    raise StopIteration
                self._taken += 1
            ok, value = outcome
            if not ok:
                raise value
            self._items.extend(value)
        return self._items.popleft()

    def _has_next(self) -> bool:
        return self._ended or self._number() in self._outcomes

    def _number(self) -> int:
        return self._taken

    # --- for the engine and the feed ---------------------------------------------------------------------------------

    def next_number(self) -> int:
        """Allocates the next batch number."""
        with self._engine.lock:
            self._submitted += 1
            return self._submitted - 1

    def deliver(self, batch: Batch, ok: bool, value: Any) -> None:
        """Records a batch's outcome. Thread-safe."""
        self.put(batch.index, ok, value)

    def put(self, number: int, ok: bool, value: Any) -> None:
        """Records a batch's outcome, or an exception that replaces a batch."""
        with self._engine.lock:
            if self._ended:
                return
            self._outcomes[number] = (ok, value)
            self._delivered += 1
        self._on_delivery()
        self._end_if_all()

    def fed(self) -> None:
        """Records that all batches are submitted."""
        self._fed = True
        self._end_if_all()

    def _end_if_all(self) -> None:
        with self._engine.lock:
            ended = self._fed and self._delivered == self._submitted and not self._ended
            if ended:
                self._ended = True
                self._pool = None
        if ended:
            self._engine.job_done(self)
        else:
            self._engine.notify()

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
        self._on_delivery()
        self._engine.job_done(self)


class IMapUnorderedIterator(IMapIterator):
    """The results of `imap_unordered`, in completion order."""

    def _number(self) -> int:
        return next(iter(self._outcomes), -1)
