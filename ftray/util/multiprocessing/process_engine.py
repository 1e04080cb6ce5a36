"""The process workers of a pool: gives their outcomes to its jobs, and splits a batch that holds up a `map`.

Role: shell. It has the methods of `engine.Engine` that `pool.py` and `results.py` use. Callbacks run in a thread of
their own, so that they may wait for other results.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from itertools import chain
from typing import TYPE_CHECKING, Any

from ftray.base.wire.threads import start_thread
from ftray.exceptions import ActorDiedError, DeathCause
from ftray.util.batches import CALL, EACH, Batch, requeue
from ftray.util.processes.engine import ProcessEngine, Setup
from ftray.util.processes.inheritance import Start
from ftray.util.processes.worker import SPLITS, Failure, Role

if TYPE_CHECKING:
    from ftray.util.multiprocessing.results import AsyncResult


class _Waiting:
    """The threads that wait for a pool's results. Each is woken only when its condition holds."""

    def __init__(self) -> None:
        self.has_ended = False
        self._waiters: dict[threading.Lock, Callable[[], bool]] = {}

    def wait_until(self, there: Callable[[], bool], timeout_s: float | None = None) -> bool:
        lock = threading.Lock()
        lock.acquire()
        self._waiters[lock] = there
        try:
            return there() or lock.acquire(timeout=-1 if timeout_s is None else max(timeout_s, 0)) or there()
        finally:
            self._waiters.pop(lock, None)

    def notify(self) -> None:
        for lock, there in self._waiters.copy().items():
            if there() and self._waiters.pop(lock, None) is not None:
                lock.release()


class _Pieces:
    """The job of the pieces into which the rest of a batch was split."""

    def __init__(self, whole: Batch, first: list[Any], count: int) -> None:
        self._whole = whole
        self._count = count
        self._first = first
        self._outcomes: dict[int, tuple[bool, Any]] = {}

    def deliver(self, batch: Batch, ok: bool, value: Any) -> None:
        self._outcomes[batch.index] = ok, value
        if len(self._outcomes) == self._count:
            outcomes = [self._outcomes[index] for index in range(self._count)]
            failed = next((each for each in outcomes if not each[0]), None)
            outcome = failed or (True, [*self._first, *chain.from_iterable(results for _, results in outcomes)])
            self._whole.job.deliver(self._whole, *outcome)


class PoolProcesses(ProcessEngine):
    def __init__(
        self, start: Start, size: int, setup: Setup | None, batches_max: int | None, max_retries: int | None
    ) -> None:
        self.waiting = _Waiting()
        self._jobs: set[Any] = set()
        self._splits = batches_max is None and size > 1
        self._callbacks: queue.SimpleQueue[Callable[[], object] | None] | None = None
        super().__init__(start, Role(False, batches_max), size, setup, max_retries)
        self.scheduler = self.backlog
        self.takes_each = self.backlog.bundles

    def check_session(self) -> None:
        """Process workers need none."""

    def submit_job(self, job: AsyncResult, batches: list[Batch], may_split: bool = False) -> None:
        """`may_split` allows smaller batches. A function with a state keeps its batches, which each get a copy."""
        if may_split and self._splits and batches[0].function.keep:
            for batch in batches:
                batch.kind |= SPLITS
        if batches[0].kind == CALL:
            self.pack_early(batches[0])
        try:
            self.add_job(job)
            self.submit(batches)
        except BaseException as error:  # A job without its batches would block `join`.
            job.abort(error)
            raise

    def submit_copy(self, batch: Batch) -> bool:
        """Submits a batch with its items as they are now. Returns whether they are large."""
        if batch.kind == EACH:
            self.submit([batch])
            return False
        try:
            packed = self.pack(batch)
        except Exception as error:
            self._deliver(batch, False, error)
            self.waiting.notify()
            return False
        batch.items = None
        self.submit([batch])
        return not packed.is_small

    def call(self, job: Callable[[], AsyncResult], func: Callable[..., Any], items: Any) -> tuple[bool, Any]:
        function = self.function(func)
        result = job()
        self.submit_job(result, [Batch(result, 0, CALL, function, items)])
        return result.outcome()

    def add_job(self, job: Any) -> None:
        self._jobs.add(job)
        if (broken := self.backlog.broken) is not None:  # The engine's thread may have aborted all others.
            job.abort(broken)

    def job_done(self, job: Any) -> None:
        self._jobs.discard(job)
        self.stop_if_over()
        self.waiting.notify()

    def dispatch(self) -> None:
        """The engine's thread does that."""

    def stop_if_over(self) -> None:
        if self.is_closed and not self._jobs:
            self.wake()

    def post(self, work: Callable[[], object]) -> None:
        """Has the thread for callbacks call `work`, after all earlier work."""
        with self.lock:
            if self._callbacks is None:
                self._callbacks = queue.SimpleQueue()
                start_thread("ftray-pool-callbacks", _run_all, self._callbacks)
        self._callbacks.put(work)

    def _has_jobs(self) -> bool:
        return bool(self._jobs)

    def _deliver(self, batch: Batch, ok: bool, value: Any) -> None:
        if not ok:
            batch.job.deliver(batch, ok, _error_of(value))
        elif batch.kind & SPLITS and len(value) < batch.size:
            self._split(batch, value)
        else:
            batch.job.deliver(batch, ok, value)

    def _on_delivered(self) -> None:
        self.waiting.notify()

    def _split(self, batch: Batch, results: list[Any]) -> None:
        """Shares the rest of a batch, which its worker has returned because another one is idle."""
        rest = batch.items[len(results) :]
        step = -(-len(rest) // self.backlog.size)
        parts = [rest[start : start + step] for start in range(0, len(rest), step)]
        job = _Pieces(batch, results, len(parts))
        pieces = [Batch(job, index, batch.kind, batch.function, part, len(part)) for index, part in enumerate(parts)]
        for piece in pieces:
            piece.number = batch.number
        batch.function.item_us = max(batch.function.item_us, 1e6)  # The pieces must not form a bundle.
        requeue(self.backlog.pending, pieces)

    def _start_error(self, cause: Failure | DeathCause | Exception) -> BaseException:
        return _error_of(cause)

    def _on_ended(self) -> None:
        if (broken := self.backlog.broken) is not None:
            for job in list(self._jobs):
                job.abort(broken)
        if self._callbacks is not None:
            self._callbacks.put(None)
        self.waiting.has_ended = True
        self.waiting.notify()


def _run_all(works: queue.SimpleQueue[Callable[[], object] | None]) -> None:
    for work in iter(works.get, None):
        work()
        del work  # Its result must not live until the next work arrives.


def _error_of(value: Failure | DeathCause | BaseException) -> BaseException:
    """Returns the exception that the standard library's pool would raise, if it would raise one."""
    if isinstance(value, DeathCause):
        return ActorDiedError(value, class_name="PoolWorker")
    if not isinstance(value, Failure):
        return value
    from multiprocessing.pool import MaybeEncodingError, RemoteTraceback  # type: ignore[attr-defined]

    error = value.error
    if value.of_result is not None:
        error = MaybeEncodingError(error, None)
        error.value = value.of_result
    elif not isinstance(error, Exception):  # It would end the program that reads the result.
        error = RuntimeError(f"the function raised {error!r} in a worker of the pool")
    BaseException.__setattr__(error, "__cause__", RemoteTraceback(f'\n"""\n{value.traceback}"""'))
    return error
