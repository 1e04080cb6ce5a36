"""`FtrayExecutor`: the standard library's `concurrent.futures.Executor` on process workers or ftray tasks.

Role: shell; the interface around `executor_processes.py` and `executor_tasks.py`. Only the second imports the runtime.
It behaves like `ProcessPoolExecutor`, with three differences: the workers may belong to a cluster; a worker's death
retries its call rather than breaking the executor; functions need not be importable.

An executor that needs a session starts one if none is running, because a program ported from a process pool has no
place to do so. It never ends one: the session belongs to the process, and other code may be using it by then.
"""

from __future__ import annotations

import operator
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sized
from concurrent.futures import Executor as BaseExecutor
from concurrent.futures import Future
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from ftray.base import system
from ftray.base.futures import NotifyingFuture
from ftray.util.batches import check_retries
from ftray.util.executor_futures import (
    SHUT_DOWN,
    AnyFuture,
    BrokenFtrayExecutor,
    Call,
    CallCrashedError,
    MapFuture,
    check_not_exiting,
)
from ftray.util.executor_processes import ExecutorProcesses
from ftray.util.processes.inheritance import Start, choose_start, cpu_count, is_work_local

if TYPE_CHECKING:
    from ftray.util.executor_tasks import Engine


SUBMITTED_TOGETHER = 256
"""Workers start on the calls of `map` while it reads the others. Those from a mere iterator, which may be slow, are
submitted one by one."""

__all__ = ["BrokenFtrayExecutor", "CallCrashedError", "Executor", "FtrayExecutor"]


class FtrayExecutor(BaseExecutor):
    """Runs calls in worker processes, like `concurrent.futures.ProcessPoolExecutor`.

    On one machine `multiprocessing` starts the workers. On a cluster, or with options of `@ftray.remote`, the calls are
    tasks. The executor then calls `ftray.init()` if no session is running, and that session outlives it.
    """

    _is_joblibs = False

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: Any = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        *,
        max_tasks_per_child: int | None = None,
        max_retries: int | None = None,
        **options: Any,
    ) -> None:
        """`max_workers` limits concurrent calls; the default is as many as fit on the CPUs. On one machine,
        `mp_context` starts the workers.

        `initializer(*initargs)` runs once in each worker. If it raises, the executor breaks. A worker is replaced after
        `max_tasks_per_child` calls. `max_retries` limits the retries after a worker's death (default: 3); with 0 a call
        runs at most once. The other options are those of `@ftray.remote` for functions (`num_cpus`, `num_gpus`,
        `memory`, `resources`, `retry_exceptions`, `runtime_env`, ...), and apply to each call.

        Raises ValueError or TypeError for invalid arguments, RuntimeEnvSetupError for a `runtime_env` that cannot be
        packaged, and the errors of `ftray.init()`.
        """
        self._ftray_engine: Engine | ExecutorProcesses | None = None
        if max_workers is not None and (max_workers := operator.index(max_workers)) <= 0:
            raise ValueError(f"max_workers must be greater than 0, not {max_workers}")
        if initializer is not None and not callable(initializer):
            raise TypeError(f"initializer must be a callable, not {initializer!r}")
        if max_tasks_per_child is not None:
            _check_tasks_per_child(max_tasks_per_child, mp_context)
        if max_retries is not None:
            check_retries(max_retries)
        for name in ("num_returns", "name"):
            if name in options:
                raise TypeError(f"{name} is not an option of an executor: each call has one result and its own name")
        self._mp_context = mp_context
        self._setup = None if initializer is None else (initializer, tuple(initargs))
        self._max_tasks_per_child = max_tasks_per_child
        self._max_retries = max_retries
        self._lock = threading.RLock()
        self._is_shut_down = False
        if options or not is_work_local():
            self._ftray_engine = self._task_engine(max_workers, options)
            self._max_workers: int = self._ftray_engine.max_workers
        else:
            self._max_workers = max_workers or cpu_count()

    def _task_engine(self, max_workers: int | None, options: dict[str, Any]) -> Engine:
        from ftray.util.executor_tasks import task_engine

        given = {"max_retries": self._max_retries, "max_calls": self._max_tasks_per_child}
        options |= {name: value for name, value in given.items() if value is not None}
        return task_engine(max_workers, self._setup, options, self._is_joblibs)

    def _choose_start(self) -> Start | None:
        return choose_start(self._mp_context, "spawn" if self._max_tasks_per_child else None)

    def _ftray_started(self) -> Engine | ExecutorProcesses:
        """Returns the engine. Process workers start with the first call, and inherit the program as it is then."""
        if self._ftray_engine is not None:
            return self._ftray_engine
        with self._lock:
            check_not_exiting()
            if self._is_shut_down:
                raise RuntimeError(SHUT_DOWN)
            if self._ftray_engine is None and (start := self._choose_start()) is not None:
                size = self._max_workers
                self._ftray_engine = ExecutorProcesses(
                    start, size, self._setup, self._max_tasks_per_child, self._max_retries
                )
            self._ftray_engine = self._ftray_engine or self._task_engine(self._max_workers, {})
            return self._ftray_engine

    def __del__(self) -> None:
        if (engine := getattr(self, "_ftray_engine", None)) is not None:
            engine.stop_thread()  # Submitted calls still finish.

    @property
    def _processes(self) -> dict[int, Any]:
        """The process workers by their ids, for programs that end those of the standard executor."""
        engine = self._ftray_engine
        return {each.pid: each for each in engine.processes()} if isinstance(engine, ExecutorProcesses) else {}

    @property
    def _broken(self) -> str:
        return "" if self._ftray_engine is None else self._ftray_engine.broken

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedules `fn(*args, **kwargs)` and returns its future. Reference arguments are replaced by their values.

        Arguments are pickled when the call is dispatched to a worker; a pickling error is set on the future. The
        future can be cancelled until then. Raises TypeError if `fn` is not callable, RuntimeError after `shutdown`,
        BrokenFtrayExecutor if the initializer has failed or the session has ended.
        """
        _check_callable(fn)
        future: Future[T] = NotifyingFuture()
        self._ftray_started().add((Call(future, fn, args, kwargs),))
        return future

    def map[T](
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Like `map(fn, *iterables)`, but runs the calls concurrently. Results are in order.

        The iterables are read immediately, or with `buffersize` lazily, that many calls ahead. `timeout` is in seconds
        from this call, for each result. `chunksize` calls form one task. Iteration raises a call's exception (its whole
        chunk then has no results) or TimeoutError; calls that have not started are cancelled.

        Raises as `submit`, and ValueError for sizes below 1.
        """
        _check_callable(fn)
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None:
            if isinstance(buffersize, bool) or not isinstance(buffersize, int):
                raise TypeError(f"buffersize must be a whole number or None, not {buffersize!r}")
            if buffersize < 1:
                raise ValueError("buffersize must be None or > 0")
        deadline = None if timeout is None else timeout + system.monotonic()
        engine = self._ftray_started()
        with engine.lock:
            engine.check_open()
        rows = zip(*iterables)
        if chunksize == 1:
            step = SUBMITTED_TOGETHER if any(isinstance(each, Sized) for each in iterables) else 1
            return _results(self, fn, rows, deadline, buffersize, step)
        chunks = ((chunk,) for chunk in iter(lambda: list(islice(rows, chunksize)), []))
        buffered = None if buffersize is None else -(-buffersize // chunksize)
        return chain.from_iterable(_results(self, fn, chunks, deadline, buffered, SUBMITTED_TOGETHER, chunked=True))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stops accepting calls. With `wait`, returns when all accepted calls are done.

        `cancel_futures` cancels the calls not yet dispatched to a worker. The ftray session continues.
        """
        if (engine := self._shut_down()) is not None:
            engine.close(cancel_futures)
            if wait:
                engine.join()

    def terminate_workers(self) -> None:
        """Stops accepting calls, cancels queued calls, and stops running calls.

        Their futures fail with TaskCancelledError, unless they finish first. Returns immediately.
        """
        self._abandon(force=False)

    def kill_workers(self) -> None:
        """Shuts down like `terminate_workers`, but kills the workers that run a call of this executor."""
        self._abandon(force=True)

    def _abandon(self, force: bool) -> None:
        if (engine := self._shut_down()) is not None:
            engine.stop_calls(force)

    def _shut_down(self) -> Engine | ExecutorProcesses | None:
        with self._lock:
            self._is_shut_down = True
            return self._ftray_engine


Executor = FtrayExecutor


def _check_tasks_per_child(count: object, context: Any) -> None:
    if not isinstance(count, int):
        raise TypeError(f"max_tasks_per_child must be an integer, not {count!r}")
    if count <= 0:
        raise ValueError(f"max_tasks_per_child must be >= 1, not {count}")
    if context is not None and context.get_start_method() == "fork":
        raise ValueError("max_tasks_per_child is incompatible with the 'fork' start method: pass another mp_context")


def _check_callable(fn: Any) -> None:
    if isinstance(fn, getattr(sys.modules.get("ftray.api.task_function"), "RemoteFunction", ())):
        raise TypeError(f"{fn!r} is a remote function: call .remote(...), or give the executor its .__wrapped__")
    if not callable(fn):
        raise TypeError(f"an executor calls functions, but {fn!r:.80} is {type(fn).__name__}, which cannot be called")


def _results(
    executor: FtrayExecutor,
    fn: Callable[..., Any],
    rows: Iterator[Any],
    deadline: float | None,
    ahead: int | None,
    step: int,
    chunked: bool = False,
) -> Iterator[Any]:
    """Submits the calls now, `step` at a time, and returns an iterator over the results."""

    def submit(some: Iterable[Any]) -> list[AnyFuture]:
        calls = [Call(MapFuture(), fn, args, {}, chunked) for args in some]
        if calls:
            executor._ftray_started().add(calls)  # noqa: SLF001
        return [each.future for each in calls]

    if ahead is None:
        return _iterate(deque(chain.from_iterable(iter(lambda: submit(islice(rows, step)), []))), deadline, None)
    # The closure keeps the executor alive; it would otherwise close when the user drops it.
    return _iterate(deque(submit(islice(rows, ahead))), deadline, lambda: submit(islice(rows, 1)))


def _iterate(
    futures: deque[AnyFuture], deadline: float | None, more: Callable[[], list[AnyFuture]] | None
) -> Iterator[Any]:
    try:
        while futures:
            if more is not None:
                futures.extend(more())
            # Neither the future nor its result is held while the caller works with it.
            yield _result_of(futures.popleft(), deadline)
    finally:
        while futures:
            futures.pop().cancel()


def _result_of(future: AnyFuture, deadline: float | None) -> Any:
    try:
        return future.result(None if deadline is None else deadline - system.monotonic())
    except BaseException:
        future.cancel()
        raise
    finally:
        del future
