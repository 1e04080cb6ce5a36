"""`Pool`: the interface and the semantics of `multiprocessing.Pool`.

Role: shell: argument checks, splitting work into batches, and pool states. An engine does the work, with process
workers (`process_engine.py`) or with actors (`engine.py`). Only the second imports the runtime.

Improvements over the standard library: a dead worker is replaced and its batch is retried; results pending at
termination fail with `PoolTerminatedError` instead of hanging; functions need not be importable.

Rejected: tasks instead of actors (no dedicated process for an initializer, and no way to stop running work).
"""

from __future__ import annotations

import operator
import threading
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

from ftray.base.wire.threads import start_thread
from ftray.base.wire.user_signals import raised_by_handler, uninterrupted
from ftray.exceptions import FtrayError, TaskCancelledError
from ftray.util.batches import CALL, MAP, STAR, Batch, Function, check_retries
from ftray.util.multiprocessing.process_engine import PoolProcesses
from ftray.util.multiprocessing.results import AsyncResult, IMapIterator, IMapUnorderedIterator
from ftray.util.processes.inheritance import choose_start, cpu_count

if TYPE_CHECKING:
    from ftray.util.multiprocessing import engine as actors

    type Engine = actors.Engine | PoolProcesses

RANGE_ITEMS_MIN = 1_000
"""From this length on, a slice of a range is quicker to send than a list of its numbers."""

RUN = "RUN"
CLOSE = "CLOSE"
TERMINATE = "TERMINATE"


class PoolTerminatedError(TaskCancelledError):
    """The pool was terminated before the call was done."""

    def __init__(self, message: str = "the pool was terminated before the call was done") -> None:
        super().__init__()
        self.args = (message,)


class BrokenPoolError(FtrayError, RuntimeError):
    """No pool worker can start: the initializer raises, or `ray_remote_args` cannot be met. See the cause."""


class Pool:
    """A pool of worker processes, like `multiprocessing.Pool`.

    `processes` is the number of workers, by default that of the CPUs. Each runs `initializer(*initargs)` at startup,
    and is replaced after `maxtasksperchild` batches. The batch of a worker that dies runs again, at most `max_retries`
    times (default: 3); -1 sets no limit.

    On one machine `context` starts the workers, as in the standard library. On a cluster they are actors, with
    `ray_remote_args` as their options (`{"num_cpus": 1, "resources": {...}}`). By default these reserve no CPU. If no
    session is running, the pool joins the cluster at `ray_address` (or `ftray_address`).

    Raises ValueError or TypeError for invalid arguments, and the pickler's error if the initializer must be pickled and
    cannot. An exception in the initializer is raised by the results.
    """

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., Any] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: Any = None,
        ray_address: str | None = None,
        ray_remote_args: dict[str, Any] | None = None,
        *,
        ftray_address: str | None = None,
        max_retries: int | None = None,
    ) -> None:
        self._state = CLOSE  # until there is something to shut down
        processes = None if processes is None else operator.index(processes)
        _check_counts(processes, maxtasksperchild)
        if max_retries is not None:
            check_retries(max_retries)
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        if ray_remote_args is not None and not isinstance(ray_remote_args, dict):
            raise TypeError(f"ray_remote_args must be a dict of options, not {type(ray_remote_args).__name__}")
        if ray_address and ftray_address and ray_address != ftray_address:
            raise ValueError(
                "ray_address and ftray_address are aliases, but have different values: give only one of them"
            )
        address = ftray_address or ray_address
        setup = None if initializer is None else (initializer, tuple(initargs or ()))
        self._has_had_work = False
        self._engine: Engine
        if not (address or ray_remote_args) and (start := choose_start(context)) is not None:
            self._processes = processes or cpu_count()
            self._engine = PoolProcesses(start, self._processes, setup, maxtasksperchild, max_retries)
        else:
            from ftray.util.multiprocessing import engine as actors

            options = {"num_cpus": 0, **(ray_remote_args or {})}
            actors.join_cluster(address)
            self._processes = processes or actors.default_size(options)
            self._engine = actors.Engine(self._processes, setup, maxtasksperchild, options, max_retries)
        self._state = RUN

    # --- one call ----------------------------------------------------------------------------------------------------

    def apply(self, func: Callable[..., Any], args: Iterable[Any] = (), kwds: dict[str, Any] | None = None) -> Any:
        """Runs `func(*args, **kwds)` in a worker, and returns its result or raises its exception."""
        engine = self._check_running()
        _check_callable(func)
        items = (tuple(args or ()), dict(kwds or {}))
        ok, value = engine.call(lambda: AsyncResult(self, engine, 1, True, None, None), func, items)
        if ok:
            return value
        raise value

    def apply_async(
        self,
        func: Callable[..., Any],
        args: Iterable[Any] = (),
        kwds: dict[str, Any] | None = None,
        callback: Callable[[Any], Any] | None = None,
        error_callback: Callable[[BaseException], Any] | None = None,
    ) -> AsyncResult:
        """Like `apply`, without waiting. `callback` receives the result, or `error_callback` the exception."""
        engine = self._check_running()
        _check_callable(func)
        items = (tuple(args or ()), dict(kwds or {}))
        result = AsyncResult(self, engine, 1, True, callback, error_callback)
        self._submit(engine, result, CALL, func, [items])
        return result

    # --- many calls --------------------------------------------------------------------------------------------------

    def map(self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int | None = None) -> list[Any]:
        """Returns a list of `func(item)`, sending batches of `chunksize` items to workers. Once all are done, raises
        the exception of the first batch that failed."""
        return self._map_async(func, iterable, MAP, chunksize).get()  # type: ignore[no-any-return]

    def starmap(self, func: Callable[..., Any], iterable: Iterable[Any], chunksize: int | None = None) -> list[Any]:
        """Like `map`, but calls `func(*item)`."""
        return self._map_async(func, iterable, STAR, chunksize).get()  # type: ignore[no-any-return]

    def map_async(
        self,
        func: Callable[[Any], Any],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callable[[list[Any]], Any] | None = None,
        error_callback: Callable[[BaseException], Any] | None = None,
    ) -> AsyncResult:
        """Like `map`, without waiting. The callbacks are those of `apply_async`."""
        return self._map_async(func, iterable, MAP, chunksize, callback, error_callback)

    def starmap_async(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callable[[list[Any]], Any] | None = None,
        error_callback: Callable[[BaseException], Any] | None = None,
    ) -> AsyncResult:
        """Like `starmap`, without waiting. It takes `chunksize` as `map` does, and the callbacks of `apply_async`."""
        return self._map_async(func, iterable, STAR, chunksize, callback, error_callback)

    def _map_async(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Any],
        kind: int,
        chunksize: int | None,
        callback: Callable[[list[Any]], Any] | None = None,
        error_callback: Callable[[BaseException], Any] | None = None,
    ) -> AsyncResult:
        engine = self._check_running()
        _check_callable(func)
        if chunksize is not None:
            _check_chunksize(chunksize)
        items = iterable if isinstance(iterable, range) else list(iterable)
        may_split = chunksize is None
        if chunksize is None:
            chunksize = -(-len(items) // (self._processes * 4)) or 1
        if isinstance(items, range) and chunksize < RANGE_ITEMS_MIN:
            items = list(items)
        batches = [items[i : i + chunksize] for i in range(0, len(items), chunksize)]
        result = AsyncResult(self, engine, len(batches), False, callback if batches else None, error_callback)
        if batches:
            self._submit(engine, result, kind, func, batches, may_split)
        return result

    def _submit(
        self, engine: Engine, job: AsyncResult, kind: int, func: Any, batches: list[Any], may_split: bool = False
    ) -> None:
        try:
            function = engine.function(func)
        except Exception as error:  # a pickling error becomes the job's result
            if raised_by_handler(error):
                raise
            for index in range(len(batches)):
                job.deliver(Batch(job, index, kind, Function(None, None), None), False, error)
            return
        sizes = [1 if kind == CALL else len(items) for items in batches]
        made = [Batch(job, index, kind, function, items, sizes[index]) for index, items in enumerate(batches)]
        engine.submit_job(job, made, may_split)

    # --- iterators ---------------------------------------------------------------------------------------------------

    def imap(self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int = 1) -> IMapIterator:
        """Returns an iterator over `func(item)`, in input order.

        A separate thread reads `iterable`, a limited number of items per worker ahead. If the iterable raises, that
        exception replaces the batch being filled and ends the iteration.

        Workers get batches of `chunksize` items.
        """
        return self._imap(func, iterable, chunksize, IMapIterator)

    def imap_unordered(self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int = 1) -> IMapIterator:
        """Like `imap`, but yields results in the order in which batches finish."""
        return self._imap(func, iterable, chunksize, IMapUnorderedIterator)

    def _imap(
        self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int, kind: type[IMapIterator]
    ) -> IMapIterator:
        engine = self._check_running()
        _check_callable(func)
        _check_chunksize(chunksize)
        return self._start_feed(engine, kind, func, iter(iterable), chunksize)

    @uninterrupted
    def _start_feed(
        self, engine: Engine, kind: type[IMapIterator], func: Callable[[Any], Any], items: Iterator[Any], chunksize: int
    ) -> IMapIterator:
        """An iterator whose feed never starts would block `join`."""
        results = kind(self, engine)
        try:
            start_thread("ftray-pool-feed", results.feed, func, items, chunksize)
        except RuntimeError:
            results.end_feed()
            raise
        return results

    # --- the states of a pool ----------------------------------------------------------------------------------------

    def _check_running(self) -> Engine:
        if self._state != RUN:
            raise ValueError("Pool not running")
        engine = self._engine
        engine.check_session()
        broken = engine.scheduler.broken
        if broken is not None and self._has_had_work:  # The first result raises the cause itself.
            raise BrokenPoolError(f"no worker of the pool can start: {broken}") from broken
        self._has_had_work = True
        return engine

    def close(self) -> None:
        """Stops accepting work. Workers exit when the submitted work is done."""
        if self._state == RUN:
            self._state = CLOSE
            self._engine.close()

    def terminate(self) -> None:
        """Kills the workers. Pending results fail with PoolTerminatedError."""
        if self._state != TERMINATE or not self._engine.waiting.has_ended:
            self._state = TERMINATE
            self._engine.terminate(PoolTerminatedError())

    def join(self) -> None:
        """Waits until the workers have exited. Raises ValueError unless `close` or `terminate` was called."""
        if self._state == RUN:
            raise ValueError("Pool is still running")
        engine = self._engine
        engine.waiting.wait_until(lambda: engine.waiting.has_ended)
        if engine.thread is not threading.current_thread():
            engine.thread.join()

    def __enter__(self) -> Pool:
        if self._state != RUN:
            raise ValueError("Pool not running")
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.terminate()

    def __del__(self) -> None:
        if self._state == RUN:
            warnings.warn(f"unclosed running multiprocessing pool {self!r}", ResourceWarning, source=self, stacklevel=2)
            self._engine.abandon()

    def __reduce__(self) -> Any:
        raise NotImplementedError("pool objects cannot be passed between processes or pickled")

    def __repr__(self) -> str:
        return f"<ftray.util.multiprocessing.Pool state={self._state} processes={getattr(self, '_processes', 0)}>"

    @property
    def _pool(self) -> list[Any]:
        """The processes of process workers, or a number for each actor."""
        engine = self._engine
        return engine.processes() if isinstance(engine, PoolProcesses) else list(engine.scheduler.workers)


def _check_counts(processes: int | None, maxtasksperchild: object) -> None:
    if processes is not None and processes < 1:
        raise ValueError(f"Number of processes must be at least 1, not {processes}")
    if maxtasksperchild is not None and (
        isinstance(maxtasksperchild, bool) or not isinstance(maxtasksperchild, int) or maxtasksperchild < 1
    ):
        raise ValueError(f"maxtasksperchild must be a positive int or None, not {maxtasksperchild!r}")


def _check_callable(func: Any) -> None:
    if not callable(func):
        raise TypeError(f"func must be callable, not {type(func).__name__}")


def _check_chunksize(chunksize: int) -> None:
    if operator.index(chunksize) < 1:
        raise ValueError(f"Chunksize must be 1+, not {chunksize}")
