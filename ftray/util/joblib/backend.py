"""The joblib backend: each batch of calls is a call of an `FtrayExecutor`.

Role: shell between joblib's backend interface and ftray. joblib sizes batches by timing the calls, and dispatches the
next batch when one finishes. The future of each batch notifies joblib.

Large numpy arguments are stored once per `Parallel` call, however many batches use them, and are read without a copy.
A call's writes to them are its own. As with joblib's process backend, an array that the program modifies while the
`Parallel` call runs is not stored again. `max_nbytes=None` turns this off, as it does there.

Inside a batch, nested `Parallel` calls use threads, and deeper ones run serially: joblib's rule for process backends.

Rejected: nested calls as separate tasks. A waiting batch would hold its worker, and small inner loops would pay a round
trip per batch. Users who want this can register and select the backend inside the batch.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import BrokenExecutor, Future
from contextlib import contextmanager
from copy import copy
from pickle import PicklingError
from typing import TYPE_CHECKING, Any

import joblib
from joblib.externals.loky import process_executor
from joblib.parallel import AutoBatchingMixin, FallbackToBackend, LokyBackend, ParallelBackendBase, SequentialBackend

from ftray.base.serialization.pickler import is_ndarray
from ftray.exceptions import TaskCancelledError, TaskError
from ftray.owner.shell.runtime.user_calls import SeparateCalls
from ftray.util.joblib.functions import LastFunction, argument_types
from ftray.util.joblib.template import worker_variables
from ftray.util.joblib.workers import LoopExecutor, executor_for
from ftray.util.processes.inheritance import cpu_count, is_work_local, own

if TYPE_CHECKING:
    from ftray.owner.shell.objects.refs import ObjectRef

SHARED_BYTES_MIN = 1 << 20
"""Arrays of at least this size are stored once for all batches."""
SHORT_LOOP_S = 0.2
"""For so long, a `Parallel` call waits for its batches without polling."""


class _Place:
    """Placeholder in a batch for an array that is sent separately."""

    __slots__ = ("index",)

    def __init__(self, index: int) -> None:
        self.index = index


def run_batch(batch: Any, *arrays: Any) -> Any:
    """Replaces the placeholders with the arrays and runs the batch, in the worker."""
    if own.inheritance is not None:  # joblib's backend "multiprocessing" then does not fork, as in loky's workers.
        process_executor._CURRENT_DEPTH = 1  # noqa: SLF001
    if arrays:
        batch.items = [
            (
                function,
                tuple(arrays[each.index] if type(each) is _Place else each for each in args),
                {name: arrays[each.index] if type(each) is _Place else each for name, each in kwargs.items()},
            )
            for function, args, kwargs in batch.items
        ]
    if len(batch.items) == 1:  # The task is the call, as in the progress files of release 0.2.0.
        return batch()
    with SeparateCalls(batch.items) as calls:
        batch.items = calls
        return batch()


class _Shared:
    """Caches references to stored arrays while the program holds the arrays."""

    def __init__(self) -> None:
        self.stored: dict[int, tuple[weakref.ref[Any], ObjectRef[Any]]] = {}

    def reference(self, array: Any) -> ObjectRef[Any]:
        key = id(array)
        known = self.stored.get(key)
        if known is not None and known[0]() is array:
            return known[1]
        from ftray.api.objects import put

        stored = self.stored
        ref = put(array)
        stored[key] = (weakref.ref(array, lambda _: stored.pop(key, None)), ref)
        return ref

    def pack(self, batch: Any) -> tuple[Any, list[ObjectRef[Any]]]:
        """Returns the batch with placeholders for large arrays, and references to those arrays."""
        if not any(map(is_ndarray, argument_types(batch))):
            return batch, []
        refs: dict[ObjectRef[Any], int] = {}

        def out(value: Any) -> Any:
            if not is_ndarray(type(value)) or value.nbytes < SHARED_BYTES_MIN or value.dtype.hasobject:
                return value
            return _Place(refs.setdefault(self.reference(value), len(refs)))

        items = [
            (function, tuple(map(out, args)), {name: out(value) for name, value in kwargs.items()})
            for function, args, kwargs in batch.items
        ]
        if refs:
            batch = copy(batch)
            batch.items = items
        return batch, list(refs)


class _Batches:
    """The unfinished batches of one `Parallel` call. `over` is set while there are none, or once one has failed."""

    def __init__(self) -> None:
        self.over = threading.Event()
        self.over.set()
        self._lock = threading.Lock()
        self._count = 0
        self._has_failed = False

    def add(self, future: Future[Any], callback: Callable[[Any], Any]) -> None:
        self._change(1)
        future.add_done_callback(callback)  # This one submits the next batch, so it comes first.
        future.add_done_callback(self._on_done)

    def _on_done(self, future: Future[Any]) -> None:
        if future.cancelled() or future.exception() is not None:
            self._has_failed = True
        self._change(-1)

    def _change(self, count: int) -> None:
        with self._lock:
            self._count += count
            if self._count and not self._has_failed:
                self.over.clear()
            else:
                self.over.set()


class FtrayBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """Runs joblib's batches. With `remote_args` (or `ray_remote_args`) they are tasks with those options."""

    supports_retrieve_callback = True
    supports_inner_max_num_threads = True
    supports_sharedmem = False
    uses_threads = False
    default_n_jobs = -1

    def __init__(
        self,
        nesting_level: int | None = None,
        inner_max_num_threads: int | None = None,
        remote_args: Mapping[str, Any] | None = None,
        ray_remote_args: Mapping[str, Any] | None = None,
        **others: Any,
    ) -> None:
        super().__init__(nesting_level=nesting_level, inner_max_num_threads=inner_max_num_threads, **others)
        self.ray_remote_args = ray_remote_args
        self._remote_args = self._own_args = {**(ray_remote_args or {}), **(remote_args or {})}
        self._executor: LoopExecutor | None = None
        self._setup: dict[str, Any] = {}
        self._has_processes = False
        self._shared = _Shared()
        self._shares_arrays = True
        self._batches: _Batches | None = None
        self._function: LastFunction | None = None
        self.parallel: Any = None

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Returns the number of concurrent calls. Negative values count back from the cluster's CPUs; -1 is all.

        Raises ValueError for 0.
        """
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is None:
            return 1
        is_local = not self._remote_args and is_work_local()
        if is_local and LokyBackend(nesting_level=self.nesting_level).effective_n_jobs(1 if n_jobs == 1 else 2) == 1:
            return 1  # In a pool's worker or a thread of another loop, the CPUs are in use already.
        if n_jobs > 0:
            return n_jobs
        cpus = cpu_count(joblib.cpu_count) if is_local else _cluster_cpus()
        needs = self._remote_args.get("num_cpus") or 1.0
        least = 2 if self._remote_args else 1  # joblib runs a single job in this process, without the options.
        return max(int(cpus / needs) + 1 + n_jobs, least)

    def configure(
        self, n_jobs: int = 1, parallel: Any = None, prefer: Any = None, require: Any = None, **others: Any
    ) -> int:
        """Starts a `Parallel` call, whose own `remote_args` or `ray_remote_args` replace the backend's. A single job
        runs in this process, as with joblib's own backends."""
        given = others.get("remote_args", others.get("ray_remote_args"))
        self._remote_args = self._own_args if given is None else dict(given)
        if "max_nbytes" in others:
            self._shares_arrays = others["max_nbytes"] is not None
        jobs = self.effective_n_jobs(n_jobs)
        if jobs == 1:
            raise FallbackToBackend(SequentialBackend(nesting_level=self.nesting_level))
        self.parallel = parallel
        given = {**getattr(self, "backend_kwargs", {}), **others}
        self._setup = {name: given[name] for name in ("initializer", "initargs") if name in given}
        imports_sklearn = type(parallel).__module__.startswith("sklearn.") and not self._setup.get("initializer")
        variables = worker_variables(self._prepare_worker_env(jobs), imports_sklearn)
        self._executor = executor_for(jobs, self._setup, variables, self._remote_args)
        return jobs

    def start_call(self) -> None:
        self._batches = _Batches()
        self._shared = _Shared()  # In a `with Parallel()` block, the program may have changed arrays in place.
        self._has_processes = self._executor is not None and self._executor.begin_loop(self._shares_arrays)
        # A program may change its globals between the results of a generator. Checkpoints are named by the arguments.
        if not self.parallel.return_generator and (self._has_processes or not _has_checkpoints()):
            self._function = LastFunction()

    def stop_call(self) -> None:
        if self._executor is not None:
            self._executor.end_loop()
        self._batches = self._function = None  # An idle backend can be pickled.

    @contextmanager
    def retrieval_context(self) -> Iterator[None]:
        """Waits for a short loop that returns a list, because joblib looks for results only every 10 ms."""
        batches = self._batches
        if batches is not None and not self.parallel.return_generator and self.parallel.timeout is None:
            batches.over.wait(SHORT_LOOP_S)
        yield

    def submit(self, func: Any, callback: Callable[[Any], Any] | None = None) -> Future[Any]:
        """Runs a batch and calls `callback` with its future when it is done."""
        executor = self._executor
        if executor is None:
            raise RuntimeError("this call of Parallel has ended")
        batch, arrays = self._pack(func)
        future: Future[Any] = executor.submit(run_batch, batch, *arrays)
        if callback is not None:
            (self._batches or _Batches()).add(future, callback)
        return future

    def _pack(self, batch: Any) -> tuple[Any, list[ObjectRef[Any]]]:
        function = self._function
        if function is not None and (packed := function.pack(batch)) is not None:
            return packed, []
        return self._shared.pack(batch) if self._shares_arrays and not self._has_processes else (batch, [])

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        """Returns a batch's results or raises its exception. As with loky, any error of pickling is a PicklingError."""
        error = out.exception()
        is_local = error is not None and not isinstance(error.__cause__, TaskError)
        if self._has_processes and is_local and not isinstance(error, BrokenExecutor | TaskCancelledError):
            raise PicklingError(f"cannot pickle the task to send it, or cannot read its result: {error!r}") from error
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancels all dispatched batches."""
        executor, self._executor = self._executor, None
        if executor is not None:
            executor.terminate_workers()
        if ensure_ready:
            self.configure(self.parallel.n_jobs, self.parallel, remote_args=self._remote_args, **self._setup)

    def terminate(self) -> None:
        """Cleans up after a `Parallel` call, or after the block that reuses the backend."""
        executor, self._executor = self._executor, None
        if executor is not None:
            executor.release()
        self._shared = _Shared()
        self.reset_batch_stats()


def _cluster_cpus() -> float:
    from ftray.api.cluster.capacity import reachable_cpus
    from ftray.api.entry import get_core

    get_core()
    return reachable_cpus() or 1.0


def _has_checkpoints() -> bool:
    from ftray.api.entry import get_core

    return get_core().checkpoints is not None
