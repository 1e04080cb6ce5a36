"""The actors of a pool under `CallEngine`: executes the scheduler's effects, and delivers results to their jobs.

Role: shell. `lock` guards the scheduler and the jobs' counters. The pool's thread runs the callbacks, serially.

A bundle is two actor calls (`worker.py`). Its report is awaited first, and narrows the run to one batch. The reply of
the other call is that batch's, and is handled like the reply to any single batch.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from ftray.api.actor import ActorClass, ActorHandle, kill
from ftray.api.cluster.capacity import reachable_cpus
from ftray.api.context import cluster_resources
from ftray.api.entry import get_core
from ftray.api.job_config import with_variable
from ftray.api.lifecycle import init, is_initialized
from ftray.api.objects import put
from ftray.base.preload.scanning import Scan
from ftray.base.serialization.codec import deserialize, dump_inband, serialize
from ftray.base.serialization.reductions import SCALARS
from ftray.base.wire.threads import start_thread
from ftray.base.wire.user_signals import raised_by_handler
from ftray.exceptions import (
    ActorDiedError,
    ActorUnavailableError,
    FtrayError,
    GetTimeoutError,
    ObjectLostError,
    SerializationError,
)
from ftray.features.current_core import core_or_none
from ftray.owner.references.objects import FAILED, PENDING
from ftray.owner.shell.objects.refs import ObjectRef, unreported
from ftray.runtime_env import PRELOAD_VARIABLE
from ftray.util.batches import CALL, Batch, Function, deaths_max, is_plain_function
from ftray.util.call_engine import CallEngine
from ftray.util.inheritance import Inheritance, assigned_globals
from ftray.util.multiprocessing.progress import PoolProgress
from ftray.util.multiprocessing.scheduler import (
    AHEAD_US,
    Effect,
    Fail,
    Kill,
    PoolScheduler,
    Report,
    Run,
    StartWorker,
    StopWorker,
)
from ftray.util.multiprocessing.waiting import PoolArrivals
from ftray.util.multiprocessing.worker import (
    AHEAD,
    BUNDLE_BYTES_MAX,
    HANDED_BACK_PICKLED,
    LAST,
    PICKLED,
    SMALL_BYTES_MAX,
    Answer,
    PoolWorker,
    pickle_if_small,
)
from ftray.util.pool_values import pack, sent

if TYPE_CHECKING:
    from ftray.util.multiprocessing.results import AsyncResult

DIRECT_S = 1.0
"""A direct call that takes longer than this becomes a normal job."""
UNFINISHED = (GetTimeoutError, ActorDiedError, ActorUnavailableError, ObjectLostError)
"""The errors after which a direct call goes on as a normal job."""
SERIAL_OPTIONS = frozenset((
    "num_cpus", "num_gpus", "memory", "resources", "accelerator_type", "label_selector", "scheduling_strategy",
    "runtime_env",
))  # fmt: skip
"""The actor options with which calls are certain to run once, one at a time and in order, as bundles need."""

Outcome = tuple[bool, Any]
"""(True, result) or (False, exception)."""


class _Worker(Struct):
    handle: ActorHandle
    pid: int = 0
    takes_bundles: bool = False


class Engine(CallEngine[Effect]):
    """Runs a pool's workers and jobs."""

    takes_each = False
    """Whether `submit_copy` takes batches of the kind `EACH`."""

    def __init__(
        self,
        size: int,
        setup: tuple[Callable[..., Any], tuple[Any, ...]] | None,
        batches_max: int | None,
        actor_options: dict[str, Any],
        max_retries: int | None = None,
    ) -> None:
        """`setup` is an initializer with its arguments. A `max_retries` of -1 sets no limit."""
        core = get_core()
        self._left_out, unpicklable = assigned_globals(setup[0]) if setup else ((), ())
        initializer = setup and dump_inband(sent(setup, unpicklable))
        if initializer and Scan(initializer).sets_variables():  # It runs too late to change workers.
            environment = with_variable(actor_options.get("runtime_env"), PRELOAD_VARIABLE, "0")
            actor_options = {**actor_options, "runtime_env": environment}
        self._class = ActorClass(PoolWorker, actor_options)
        self._inheritance: Any = Inheritance(core, actor_options, has_modules=True)
        self._first_share = self._inheritance.share_of(setup and setup[0], is_initializer=True)
        self.waiting = PoolArrivals(core, self.process, self.post)
        super().__init__(core, self.waiting)
        self.scheduler = PoolScheduler(
            size, batches_max, core.runtime.config.pipeline_depth_max, deaths_max(max_retries)
        )
        self.jobs: set[Any] = set()
        """Unfinished jobs."""
        self.workers: dict[int, _Worker] = {}
        self._is_serial = SERIAL_OPTIONS.issuperset(actor_options)
        self._initializer = initializer and self._stored_if_large(initializer)
        self._functions: weakref.WeakKeyDictionary[Any, Function] = weakref.WeakKeyDictionary()
        self._progress = PoolProgress(core, has_default_retries=max_retries is None)
        self._stopping = False
        self.thread = start_thread("ftray-pool", self.serve)
        self.dispatch()

    # --- work --------------------------------------------------------------------------------------------------------

    def function(self, function: Callable[..., Any]) -> Function:
        """Returns a function's wire form. A plain function is pickled once for all its jobs."""
        plain = is_plain_function(function)
        packed = self._functions.get(function) if plain else None
        if packed is None:
            share = self._inheritance.share_of(function)
            to_pickle = sent(function, self._left_out)
            pickled = serialize(to_pickle, f"function {getattr(function, '__qualname__', function)}")
            if pickled.refs:
                return Function(to_pickle, None, share=share)  # an argument, so that its references are counted
            packed = Function(self._stored_if_large(pickled.to_bytes()), plain, share=share)
            if plain:
                self._functions[function] = packed
        return packed

    def _stored_if_large(self, data: bytes) -> bytes | ObjectRef[bytes]:
        return put(data) if len(data) > self.core.runtime.config.inline_bytes_max else data

    def submit(self, batches: list[Batch]) -> None:
        """Starts or queues batches."""
        with self.lock:
            self.scheduler.submit(batches)
        self.dispatch()

    def check_session(self) -> None:
        if core_or_none() is not self.core:
            raise ValueError("Pool not running: its ftray session has ended")

    def submit_job(self, job: AsyncResult, batches: list[Batch], may_split: bool = False) -> None:
        """Adds a job with its batches. Handlers are deferred here, so no job stays without them and blocks `join`."""
        self.add_job(job)
        self.submit(batches)

    def submit_copy(self, batch: Batch) -> bool:
        """Submits a batch with its items as they are now. Returns whether they are large."""
        if not SCALARS.issuperset(map(type, batch.items)):
            try:
                batch.packed = pack(self.core, batch.items, "items", self._left_out)
            except Exception as error:
                self._complete(batch, False, _plain(error))
                return False
            batch.items = None
        self.submit([batch])
        return isinstance(batch.packed, ObjectRef)

    def call(self, job: Callable[[], AsyncResult], func: Callable[..., Any], items: tuple[Any, Any]) -> Outcome:
        """Runs one call and waits for its outcome. If a worker is idle, it calls that worker directly.

        `job()` creates a job that takes over if no worker is idle, the worker dies, or the call takes long.
        """
        batch = Batch(None, 0, CALL, self.function(func), items)
        with self.lock:
            run = self.scheduler.take(batch)
        if run is None or (worker := self.workers.get(run.number)) is None:
            batch.job = result = job()
            self.submit_job(result, [batch])
            return result.outcome()
        try:
            reply = self._call(worker, "run", run, CALL, sent(items, self._left_out))
        except BaseException as error:
            self._finish(run)
            if isinstance(error, Exception) and not raised_by_handler(error):
                return False, _plain(error)
            raise
        try:
            ok, value, took_us = self._load(reply, DIRECT_S)
        except BaseException:  # The call continues, and its result is dropped.
            self._watch(run, reply)
            raise
        if not took_us and isinstance(value, UNFINISHED):
            batch.job = result = job()
            self.add_job(result)
            if (broken := self.scheduler.broken) is not None:  # terminated before this job existed
                result.abort(broken)
            else:
                self._watch(run, reply)
            return result.outcome()
        self._progress.on_answered(reply)
        self._finish(run)
        self._on_answer(run, ok, value, took_us)
        return ok, value

    def _finish(self, run: Run) -> None:
        with self.lock:
            self.scheduler.finished(run)
        self.dispatch()

    def add_job(self, job: Any) -> None:
        with self.lock:
            self.jobs.add(job)

    def job_done(self, job: Any) -> None:
        """Records that a job is complete, including its callbacks."""
        with self.lock:
            self.jobs.discard(job)
        if self.scheduler.closed:
            self.stop_if_over()
        self.waiting.notify()

    # --- requests ----------------------------------------------------------------------------------------------------

    def _next_request(self) -> Effect | None:
        return self.scheduler.next_effect()

    def _send(self, request: Effect) -> ObjectRef[Any] | None:
        try:
            match request:
                case Run():
                    return self._send_run(request)
                case Report(run):
                    return self._ask(run.number, "report")
                case StartWorker(number):
                    return self._start_worker(number)
                case StopWorker(number):
                    return self._ask(number, "leave")
                case Kill(number):
                    self._kill(number)
                case Fail(batch, error):
                    self._complete(batch, False, error)
        except BaseException:
            with self.lock:
                self.scheduler.put_first(request)
            raise
        return None

    def _start_worker(self, number: int) -> ObjectRef[Any] | None:
        try:
            worker = self.workers[number] = _Worker(self._class.remote())
            reply: ObjectRef[Any] = worker.handle.setup.remote(self._initializer, self._first_share)
        except Exception as error:
            _raise_if_interrupt(error)
            with self.lock:
                self.scheduler.on_broken(error)
            return None
        return reply

    def _ask(self, number: int, method: str) -> ObjectRef[Any] | None:
        if (worker := self.workers.get(number)) is None:
            return None
        try:
            reply: ObjectRef[Any] = getattr(worker.handle, method).remote()
        except Exception as error:  # The worker has ended with the session.
            _raise_if_interrupt(error)
            self._on_gone(number, error)
            return None
        return reply

    def _kill(self, number: int) -> None:
        if (worker := self.workers.pop(number, None)) is not None:
            with suppress(FtrayError):  # The worker has ended with the session.
                kill(worker.handle)

    def _send_run(self, run: Run) -> ObjectRef[Any] | None:
        if (worker := self.workers.get(run.number)) is None:
            return None  # The scheduler has requeued or failed the batches.
        try:
            if len(run.batches) > 1 and len(bundle := self._pack_bundle(run)) > 1:
                last_reply = unreported(self._call(worker, "run_bundle", run, run.batches[0].kind, bundle))
                with self.lock:
                    self.scheduler.put_first(Report(run, last_reply))
                return None
            return self._call(worker, "run", run, *self._pack(run))
        except Exception as error:  # The items cannot be pickled.
            _raise_if_interrupt(error)
            with self.lock:
                failed = run.batches if self.scheduler.finished(run) else []
            for batch in failed:
                self._complete(batch, False, _plain(error))
            return None

    def _pack(self, run: Run) -> tuple[int, Any]:
        batch = run.batches[0]
        packed = pack(self.core, batch.items, "items", self._left_out) if batch.packed is None else batch.packed
        if isinstance(packed, ObjectRef):
            run.is_small = False
            return batch.kind, packed
        run.is_small = len(packed) <= SMALL_BYTES_MAX
        return batch.kind | PICKLED, packed

    def _call(self, worker: _Worker, method: str, run: Run, kind: int, items: Any) -> ObjectRef[Any]:
        function = run.batches[0].function
        if worker.takes_bundles and run.expected_us >= AHEAD_US:
            kind |= LAST
        if worker.takes_bundles and run.is_ahead:
            kind |= AHEAD
        call = getattr(worker.handle, method)
        reply: ObjectRef[Any] = call.remote(kind, function.data, function.keep, items, function.share)
        self._progress.on_sent(reply, run.batches)
        return reply

    def _pack_bundle(self, run: Run) -> list[bytes]:
        """Pickles each batch on its own, as far as they fit a bundle. Narrows the run to those, or to its first."""
        bundle = []
        size_bytes = 0
        for batch in run.batches:
            if size_bytes > BUNDLE_BYTES_MAX or (pickled := _small_pickle(batch)) is None:
                break
            bundle.append(pickled)
            size_bytes += len(pickled)
        with self.lock:
            self.scheduler.narrow(run, 0, max(1, len(bundle)))
        return bundle

    # --- replies -----------------------------------------------------------------------------------------------------

    def _settle(self, request: Effect, reply: ObjectRef[Any]) -> bool:
        if isinstance(request, Report):
            self._on_report(request, reply)
            return True
        assert not isinstance(request, Fail)
        entry = self.core.runtime.entries.get(reply._id)
        value: Any = entry.value if entry is not None else None
        if entry is not None and entry.state is FAILED:
            unreported(reply)
            value = self.core.objects.runtime_error_of(entry) or value
        self._progress.on_answered(reply)
        if isinstance(request, StopWorker):
            self._on_gone(request.number, None)
        elif isinstance(value, ActorDiedError | ActorUnavailableError):
            self._on_gone(request.number, value)
        elif isinstance(request, Run):
            return self._on_ran(request, value)
        else:
            self._on_started(request.number, *self._load(reply))
        return False

    def _on_gone(self, number: int, death: BaseException | None) -> None:
        with self.lock:
            if death is None:
                self.scheduler.on_exited(number)
            elif isinstance(death, ActorDiedError):
                self.scheduler.died(number, death, death._ftray_is_unsent, death._ftray_lost_node)
            else:
                self.scheduler.died(number, death)
        self.workers.pop(number, None)
        self.stop_if_over()

    def _on_started(self, number: int, ok: bool, value: Any, takes_bundles: float) -> None:
        with self.lock:
            if not ok:
                self.scheduler.on_broken(value)
            elif (worker := self.workers.get(number)) is not None:
                worker.pid = value
                worker.takes_bundles = bool(takes_bundles) and self._is_serial
                self.scheduler.started(number, worker.takes_bundles)

    def _on_ran(self, run: Run, pickled: object) -> bool:
        """`pickled` is the reply's bytes, unless it is in the store. Returns whether its result counts."""
        if not isinstance(pickled, bytes) or len(pickled) > SMALL_BYTES_MAX:
            run.is_small = False
        with self.lock:
            if pickled == HANDED_BACK_PICKLED:
                self.scheduler.on_returned(run)
                return False
            return self.scheduler.finished(run)

    def _on_report(self, report: Report, reply: ObjectRef[Any]) -> None:
        ok, value, was_long = self._load(reply)
        if ok:
            with self.lock:
                if was_long:
                    self.scheduler.spread_after(report.run, len(value))
                report.done = list(zip(self.scheduler.narrow(report.run, len(value), len(value) + 1), value))
        else:  # Without the report nobody knows which batches have run, even if the worker is alive.
            self._kill(report.run.number)
            self._on_gone(report.run.number, value)
        last_reply = report.last_reply
        entry = self.core.runtime.entries.get(last_reply._id)
        if entry is not None and entry.state is PENDING:
            self._watch(report.run, last_reply)
        else:  # It goes before the replies to later runs, so that a worker's results stay in order.
            self.in_flight[last_reply._id] = (report.run, last_reply)
            self.waiting.arrived.appendleft(last_reply._id)

    def _deliver(self, request: Effect, reply: ObjectRef[Any]) -> None:
        if isinstance(request, Run):
            self._on_answer(request, *self._load(reply))
        elif isinstance(request, Report):
            # Only unpickling can be interrupted. It comes first, so that nothing is delivered twice.
            outcomes = [(batch, _unpickled(*pickled)) for batch, pickled in request.done]
            for batch, outcome in outcomes:
                batch.job.deliver(batch, *outcome)
            self.waiting.notify()

    def _on_answer(self, run: Run, ok: bool, value: Any, took_us: float) -> None:
        if took_us:
            self.scheduler.measured(run, took_us)
        elif not ok and isinstance(value, ObjectLostError) and run.batches[0].job is not None:
            with self.lock:
                self.scheduler.retry([run.batches[0]], value)
            self.dispatch()
            return
        self._complete(run.batches[0], ok, value)

    def _complete(self, batch: Batch, ok: bool, value: Any) -> None:
        self._progress.drop(batch)
        if batch.job is not None:
            batch.job.deliver(batch, ok, value)
            self.waiting.notify()

    def _load(self, reply: ObjectRef[Any], timeout_s: float | None = None) -> Answer:
        """Returns a worker's reply, or the error that prevented it, with a run time of 0."""
        try:
            answer: Answer = self.core.objects.get((reply,), timeout_s)[0]
        except Exception as error:
            return False, _unread(error), 0.0
        return answer

    # --- the end -----------------------------------------------------------------------------------------------------

    def close(self) -> None:
        with self.lock:
            self.scheduler.close()
        self.dispatch()
        self.stop_if_over()

    def terminate(self, error: BaseException) -> None:
        """Kills the workers and fails all unfinished work with `error`."""
        with self.lock:
            self.scheduler.terminate(error)
            jobs = list(self.jobs)
        self.in_flight.clear()
        for job in jobs:
            job.abort(error)
        for number in list(self.workers):  # These kills do not wait for another thread that is dispatching.
            self._kill(number)
        self.dispatch()
        self.stop_if_over()

    def abandon(self) -> None:
        """Terminates a pool that is no longer referenced. Safe in a finalizer."""
        self.post(lambda: self.terminate(RuntimeError("the pool was garbage-collected")))

    def stop_if_over(self) -> None:
        """Stops the pool's thread once it has no work left."""
        with self.lock:
            if self._stopping or self.jobs or not self.scheduler.over:
                return
            self._stopping = True
        self.post(self._end)
        self.stop_thread()

    def _end(self) -> None:
        self._progress.close()
        self._functions.clear()
        self._initializer = self._inheritance = None
        self._first_share = b""
        with self.lock:
            self.waiting.close()
        self.waiting.end()


def join_cluster(address: str | None) -> None:
    """Starts a session unless there is one."""
    if address and not is_initialized():
        init(address, ignore_reinit_error=True)
    get_core()


def default_size(actor_options: dict[str, Any]) -> int:
    # The autoscaler launches nothing for actors that reserve no CPUs.
    cpus = reachable_cpus() if actor_options.get("num_cpus") else cluster_resources().get("CPU", 1)
    return max(1, int(cpus))


def _small_pickle(batch: Batch) -> bytes | None:
    if batch.packed is None:
        return pickle_if_small(batch.items)
    return batch.packed if isinstance(batch.packed, bytes) and len(batch.packed) <= SMALL_BYTES_MAX else None


def _unpickled(ok: bool, pickled: bytes) -> Outcome:
    try:
        return ok, deserialize(pickled)
    except Exception as error:
        return False, _unread(error)


def _raise_if_interrupt(error: Exception) -> None:
    """An exception of a signal handler belongs to the interrupted thread, and not to the batch in its hands."""
    if raised_by_handler(error):
        raise error


def _unread(error: Exception) -> Exception:
    """Converts an error from transferring a result."""
    from multiprocessing.pool import MaybeEncodingError  # type: ignore[attr-defined]

    _raise_if_interrupt(error)
    if not isinstance(error, SerializationError):
        return error
    failure = MaybeEncodingError(error, None)
    failure.value = "a call's return value"
    failure.exc = str(getattr(error, "cause", None) or error)
    converted: Exception = failure
    return converted


def _plain(error: Exception) -> Exception:
    """Returns the original pickling error, without the SerializationError that locates it."""
    cause = error.__cause__
    return cause if isinstance(error, SerializationError) and isinstance(cause, Exception) else error
