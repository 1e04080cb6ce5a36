"""`FtrayExecutor`: the standard library's `concurrent.futures.Executor` on ftray tasks.

Role: shell; the interface around `executor_engine.py`. It behaves like `ProcessPoolExecutor`, with three differences:
the workers belong to the cluster; a worker's death retries its call rather than breaking the executor; functions need
not be importable.

An executor starts a session if none is running, because a program ported from a process pool has no place to do so. It
never ends one: the session belongs to the process, and other code may be using it by then.

Rejected: requiring `ftray.init()` (the user would only start the same session); ending the session that it started
(references that the program still holds would fail, far from the cause).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor as BaseExecutor
from concurrent.futures import Future
from itertools import chain, islice
from typing import Any, ParamSpec, TypeVar

from ftray.api.cancel import cancel
from ftray.api.cluster.capacity import reachable_cpus
from ftray.api.entry import get_core
from ftray.api.remote_function import RemoteFunction
from ftray.base import system
from ftray.driver.packaging import portable
from ftray.owner.shell.objects.futures import NotifyingFuture
from ftray.util.executor_calls import call
from ftray.util.executor_engine import BrokenFtrayExecutor, Call, CallCrashedError, Engine

P = ParamSpec("P")
T = TypeVar("T")

__all__ = ["BrokenFtrayExecutor", "CallCrashedError", "Executor", "FtrayExecutor"]


class FtrayExecutor(BaseExecutor):
    """Runs calls as ftray tasks, behind the interface of `concurrent.futures`.

    Calls `ftray.init()` if no session is running. That session lasts until the program ends or calls
    `ftray.shutdown()`, because other code may be using it.
    """

    def __init__(
        self,
        max_workers: int | None = None,
        *,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        max_retries: int | None = None,
        **options: Any,
    ) -> None:
        """`max_workers` limits concurrent calls; the default is as many as fit on the cluster's CPUs.

        `initializer(*initargs)` runs once in each worker process, before this executor's first call there. If it
        raises, the executor breaks. `max_retries` limits the retries after a worker's death (default: as for any task);
        with 0 a call runs at most once. The other options are those of `@ftray.remote` for functions (`num_cpus`,
        `num_gpus`, `memory`, `resources`, `retry_exceptions`, `runtime_env`, ...), and apply to each call.

        Raises ValueError or TypeError for invalid arguments, RuntimeEnvSetupError for a `runtime_env` that cannot be
        packaged, and the errors of `ftray.init()`.
        """
        if max_workers is not None:
            if isinstance(max_workers, bool) or not isinstance(max_workers, int):
                raise TypeError(f"max_workers must be a whole number or None, not {max_workers!r}")
            if max_workers <= 0:
                raise ValueError(f"max_workers must be greater than 0, not {max_workers}")
        if initializer is not None and not callable(initializer):
            raise TypeError(f"initializer must be a callable, not {initializer!r}")
        for name in ("num_returns", "name"):
            if name in options:
                raise TypeError(f"{name} is not an option of an executor: each call has one result and its own name")
        if max_retries is not None:
            options["max_retries"] = max_retries
        RemoteFunction(call, options)  # validates the options before anything starts
        core = get_core()
        if max_workers is None:
            needs = options.get("num_cpus")
            cpus = reachable_cpus() or 1.0
            max_workers = max(1, int(cpus / needs) if needs else int(cpus))
        self._max_workers = max_workers
        # Pack a `runtime_env` directory once, not for each function.
        self._ftray_engine = Engine(core, max_workers, initializer, initargs, portable(options, core))

    def __del__(self) -> None:
        engine = getattr(self, "_ftray_engine", None)  # missing if the arguments were invalid
        if engine is not None:
            engine.stop_thread()  # Submitted calls still finish.

    @property
    def _broken(self) -> str:
        return self._ftray_engine.broken

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedules `fn(*args, **kwargs)` and returns its future. Reference arguments are replaced by their values.

        Arguments are pickled when the call is dispatched to a worker; a SerializationError is set on the future. The
        future can be cancelled until then. Raises TypeError if `fn` is not callable, RuntimeError after `shutdown`,
        BrokenFtrayExecutor if the initializer has failed or the session has ended.
        """
        _check_callable(fn)
        future: Future[T] = NotifyingFuture()
        self._ftray_engine.add((Call(future, fn, args, kwargs),))
        return future

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Like `map(fn, *iterables)`, but runs the calls concurrently on the cluster. Results are in order.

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
        engine = self._ftray_engine
        with engine.lock:
            engine.check_open()
        rows = zip(*iterables)
        if chunksize == 1:
            return _results(self, fn, rows, deadline, buffersize, False)
        chunks = ((chunk,) for chunk in iter(lambda: list(islice(rows, chunksize)), []))
        buffered = None if buffersize is None else -(-buffersize // chunksize)
        return chain.from_iterable(_results(self, fn, chunks, deadline, buffered, True))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stops accepting calls. With `wait`, returns when all accepted calls are done.

        `cancel_futures` cancels the calls not yet dispatched to a worker. The ftray session continues.
        """
        self._ftray_engine.close(cancel_futures)
        if wait:
            self._ftray_engine.join()

    def terminate_workers(self) -> None:
        """Stops accepting calls, cancels queued calls, and interrupts running calls (`ftray.cancel`).

        Their futures fail with TaskCancelledError, unless they finish first. Returns immediately.
        """
        self._abandon(force=False)

    def kill_workers(self) -> None:
        """Shuts down like `terminate_workers`, but kills the workers that run a call of this executor."""
        self._abandon(force=True)

    def _abandon(self, force: bool) -> None:
        engine = self._ftray_engine
        engine.abandoned = True  # A call that its worker refuses is not dispatched again.
        engine.close(cancel_futures=True)
        for ref in engine.refs_in_flight():
            cancel(ref, force=force)


Executor = FtrayExecutor


def _check_callable(fn: Any) -> None:
    if isinstance(fn, RemoteFunction):
        raise TypeError(f"{fn!r} is a remote function: call .remote(...), or give the executor its .__wrapped__")
    if not callable(fn):
        raise TypeError(f"an executor calls functions, but {fn!r:.80} is {type(fn).__name__}, which cannot be called")


def _results(
    executor: FtrayExecutor,
    fn: Callable[..., Any],
    rows: Iterator[Any],
    deadline: float | None,
    ahead: int | None,
    chunked: bool,
) -> Iterator[Any]:
    """Submits the calls now, before the first result is requested, and returns an iterator over the results."""

    def submit(some: Iterable[Any]) -> list[Future[Any]]:
        calls = [Call(NotifyingFuture(), fn, args, {}, chunked) for args in some]
        if calls:
            executor._ftray_engine.add(calls)
        return [each.future for each in calls]

    if ahead is None:
        return _iterate(deque(submit(rows)), deadline, None)
    # The closure keeps the executor alive; it would otherwise close when the user drops it.
    return _iterate(deque(submit(islice(rows, ahead))), deadline, lambda: submit(islice(rows, 1)))


def _iterate(
    futures: deque[Future[Any]], deadline: float | None, more: Callable[[], list[Future[Any]]] | None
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


def _result_of(future: Future[Any], deadline: float | None) -> Any:
    try:
        return future.result(None if deadline is None else deadline - system.monotonic())
    except BaseException:
        future.cancel()
        raise
    finally:
        del future
