"""A pool's engine: executes the scheduler's decisions and delivers results to their jobs.

Role: shell. Two kinds of threads call `process`, which handles the replies that have arrived:

- a thread waiting for a result (`wait_until`), which reads the reply and starts the next batch itself, without a thread
  handoff;
- the pool's own thread, when no thread is waiting. It also runs the callbacks, serially.

Rules: `lock` guards the scheduler and the jobs' counters, and is never held across runtime calls or user code. If
`process` or `act` is interrupted, the next caller does the remaining work. The thread that completes a job wakes all
waiters (`notify`); the wakeup descriptor unblocks one that is reading the sockets.
"""

from __future__ import annotations

import logging
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from multiprocessing.pool import MaybeEncodingError  # type: ignore[attr-defined]
from queue import SimpleQueue
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

from ftray.api.actor import ActorClass, ActorHandle, kill
from ftray.api.entry import get_core
from ftray.api.objects import put
from ftray.exceptions import ActorDiedError, ActorUnavailableError, FtrayError, GetTimeoutError, SerializationError
from ftray.ownership.objects import FAILED
from ftray.serialization.codec import serialize
from ftray.util.arrivals import Arrivals
from ftray.util.multiprocessing.progress import PoolProgress
from ftray.util.multiprocessing.scheduler import (
    Batch,
    Effect,
    Function,
    Kill,
    PoolScheduler,
    Run,
    StartWorker,
    StopWorker,
)
from ftray.util.multiprocessing.worker import CALL, HANDED_BACK_PICKLED, PICKLED, Answer, PoolWorker
from ftray.wire.threads import start_thread
from ftray.wire.user_signals import raised_by_handler
from ftray.wire.wakeup import Wakeup
from ftray.worker.core import Core
from ftray.worker.objects.refs import ObjectRef, unreported
from ftray.worker.submission.task_submitter import INDEX0

if TYPE_CHECKING:
    from ftray.util.multiprocessing.results import AsyncResult

log = logging.getLogger("ftray.util")

DIRECT_S = 1.0
"""A direct call that takes longer than this becomes a normal job."""

Outcome = tuple[bool, Any]
"""(True, result) or (False, exception)."""


class _Arrivals(Arrivals):
    """Wakes the pool's thread if no other thread is waiting."""

    def __init__(self, core: Core, inbox: SimpleQueue[Any]) -> None:
        super().__init__(core)
        self._inbox = inbox
        self.looking: set[object] = set()
        """Threads in `wait_until`, which check for arrivals before they wait and when they leave."""

    def ready(self, object_id: bytes, entry: Any) -> None:
        super().ready(object_id, entry)
        if not self.looking:
            self._inbox.put(None)


class _Call(NamedTuple):
    """A pending request to a worker."""

    effect: Effect
    ref: ObjectRef[Any]


class Engine:
    """Runs a pool's workers and jobs. It holds no reference to the pool, so that a dropped pool can end."""

    def __init__(
        self, size: int, initializer: bytes | None, batches_max: int | None, actor_options: dict[str, Any]
    ) -> None:
        self.core = core = get_core()
        self.lock = threading.Lock()
        self.jobs: set[Any] = set()
        """Unfinished jobs."""
        self.pids: dict[int, int] = {}
        """Process ids of the workers that have started."""
        self.inbox: SimpleQueue[Any] = SimpleQueue()
        """Work for the pool's thread: None (process arrivals) or a function to call."""
        self.thread = start_thread("ftray-pool", self._serve)
        self._initializer: Any = initializer
        if initializer is not None and len(initializer) > core.runtime.config.inline_bytes_max:
            self._initializer = put(initializer)
        self._class = ActorClass(PoolWorker, actor_options)
        self._handles: dict[int, ActorHandle] = {}
        self._calls: dict[bytes, _Call] = {}
        self._direct: dict[bytes, Batch] = {}
        """The batches that `call` waits for, by the ids of their results."""
        self._progress = PoolProgress(core, self._batch_of)
        self._unread: deque[_Call] = deque()
        """Replies not yet unpickled, whose workers already have their next batch."""
        self._functions: weakref.WeakKeyDictionary[Any, Function] = weakref.WeakKeyDictionary()
        self._arrivals = _Arrivals(core, self.inbox)
        self._wakeup = Wakeup()
        self._stopping = False
        self.stopped = False
        """Whether shutdown is complete."""
        with core.runtime.lock:
            core.runtime.reactor.watch(self._wakeup.fileno(), self._woken)
        self.scheduler = PoolScheduler(size, batches_max, core.runtime.config.pipeline_depth_max)
        self.act()

    # --- work --------------------------------------------------------------------------------------------------------

    def function(self, function: Callable[..., Any]) -> Function:
        """Returns a function's wire form. A plain function is pickled once for all its jobs."""
        if isinstance(function, FunctionType):
            plain = function.__closure__ is None
        else:
            plain = isinstance(function, BuiltinFunctionType) and isinstance(function.__self__, ModuleType)
        packed = self._functions.get(function) if plain else None
        if packed is None:
            pickled = serialize(function, f"function {getattr(function, '__qualname__', function)}")
            if pickled.refs:
                return Function(function, None)  # sent as an argument, so that its references are counted
            data: Any = pickled.to_bytes()
            packed = Function(put(data) if len(data) > self.core.runtime.config.inline_bytes_max else data, plain)
            if plain:
                self._functions[function] = packed
        return packed

    def submit(self, batches: list[Batch]) -> None:
        """Starts or queues batches."""
        with self.lock:
            for batch in batches:
                self.scheduler.submit(batch)
        self.act()

    def call(self, job: Callable[[], AsyncResult], func: Callable[..., Any], items: tuple[Any, Any]) -> Outcome:
        """Runs one call and waits for its outcome. If a worker is idle, it calls that worker directly.

        `job()` creates a job that takes over if no worker is idle, the worker dies, or the call takes long.
        """
        function = self.function(func)
        batch = Batch(_ABANDONED, 0, CALL, function, items)
        with self.lock:
            number = self.scheduler.take(batch)
        handle = None if number is None else self._handles.get(number)
        if number is None or handle is None:
            batch.job = result = job()
            self.submit([batch])
            return result.outcome()
        try:
            ref = handle.run.remote(CALL, function.data, function.keep, items)
        except BaseException as error:
            self._free(number, batch)
            if isinstance(error, Exception):
                return False, _plain(error)
            raise
        try:
            self._direct[ref._id] = batch
            ok, value, took_us = self.core.objects.get((ref,), DIRECT_S)[0]
        except BaseException as error:
            if isinstance(error, GetTimeoutError | ActorDiedError | ActorUnavailableError):
                batch.job = result = job()
                with self.lock:
                    broken = self.scheduler.broken
                if broken is not None:  # terminated before this job existed
                    result.abort(broken)
                    return False, broken
                self._track(Run(number, batch), ref)
                return result.outcome()
            if isinstance(error, Exception) and not raised_by_handler(error):
                ok = False
                value = _unread(error)
                took_us = 0.0
            else:  # interrupted: the call continues and its result is dropped
                self._track(Run(number, batch), ref)
                raise
        finally:
            self._direct.pop(ref._id, None)
        self._free(number, batch)
        self._progress.drop(batch)
        if took_us:
            self.scheduler.measured(batch, took_us)
        return ok, value

    def _batch_of(self, task_id: bytes) -> Batch | None:
        if (batch := self._direct.get(task_id + INDEX0)) is not None:
            return batch
        call = self._calls.get(task_id + INDEX0)
        return call.effect.batch if call is not None and isinstance(call.effect, Run) else None

    def _free(self, number: int, batch: Batch) -> None:
        with self.lock:
            self.scheduler.finished(number, batch)
        self.act()

    def add_job(self, job: Any) -> None:
        with self.lock:
            self.jobs.add(job)

    def job_done(self, job: Any) -> None:
        """Records that a job is complete, including its callbacks."""
        with self.lock:
            self.jobs.discard(job)
        if self.scheduler.closed:
            self.stop_if_over()
        self.notify()

    # --- carrying out what the scheduler decides ----------------------------------------------------------------------

    def act(self) -> None:
        """Executes all pending effects. Messages to one worker are sent together."""
        while True:
            with self.lock:
                effects = self.scheduler.take_effects()
            if not effects:
                return
            done = 0
            sent: list[bytes] = []
            try:
                for effect in effects:
                    self._run_effect(effect, sent)
                    done += 1
            except BaseException:
                with self.lock:
                    self.scheduler.requeue_effects(effects[done:])
                raise
            finally:
                if sent:
                    self._arrivals.add(sent)

    def _run_effect(self, effect: Effect, sent: list[bytes]) -> None:
        if isinstance(effect, Run):
            self._run(effect, sent)
        elif isinstance(effect, StartWorker):
            self._start_worker(effect, sent)
        elif isinstance(effect, StopWorker):
            self._stop_worker(effect, sent)
        elif isinstance(effect, Kill):
            self.pids.pop(effect.number, None)
            handle = self._handles.pop(effect.number, None)
            if handle is not None:
                try:
                    kill(handle)
                except FtrayError:
                    pass  # the worker ended with the session
        else:
            self._progress.drop(effect.batch)
            effect.batch.job.deliver(effect.batch, False, effect.error)

    def _sent(self, effect: Effect, ref: ObjectRef[Any], sent: list[bytes]) -> None:
        self._calls[ref._id] = _Call(effect, ref)
        sent.append(ref._id)

    def _track(self, effect: Effect, ref: ObjectRef[Any]) -> None:
        sent: list[bytes] = []
        self._sent(effect, ref, sent)
        self._arrivals.add(sent)

    def _start_worker(self, effect: StartWorker, sent: list[bytes]) -> None:
        number = effect.number
        try:
            handle = self._handles[number] = self._class.remote()
            self._sent(effect, handle.setup.remote(self._initializer), sent)
        except Exception as error:
            with self.lock:
                self.scheduler.on_broken(error)
            return
        with self.lock:
            wanted = number in self.scheduler.workers
        if not wanted:  # the pool was terminated while the worker was being created
            self._run_effect(Kill(number), sent)

    def _stop_worker(self, effect: StopWorker, sent: list[bytes]) -> None:
        handle = self._handles.get(effect.number)
        try:
            if handle is not None:
                self._sent(effect, handle.leave.remote(), sent)
        except Exception:  # the worker ended with the session
            with self.lock:
                self.scheduler.on_exited(effect.number)
            self.stop_if_over()

    def _run(self, effect: Run, sent: list[bytes]) -> None:
        batch = effect.batch
        handle = self._handles.get(effect.number)
        if handle is None:
            return  # terminated: the batch has failed with the others
        try:
            kind, items = self._pack(batch)
            function = batch.function
            self._sent(effect, handle.run.remote(kind, function.data, function.keep, items), sent)
        except Exception as error:  # the items cannot be pickled
            with self.lock:
                self.scheduler.finished(effect.number, batch)
            batch.job.deliver(batch, False, _plain(error))

    def _pack(self, batch: Batch) -> tuple[int, Any]:
        """Pickles a batch's items once. Items that hold references become an object, so that those are counted."""
        pickled = serialize(batch.items, "items")
        core = self.core
        if pickled.refs or pickled.size > core.runtime.config.inline_bytes_max:
            return batch.kind, ObjectRef(core.objects.put(pickled), core.objects)
        return batch.kind | PICKLED, pickled.to_bytes()

    # --- answers -----------------------------------------------------------------------------------------------------

    def process(self) -> None:
        """Handles all replies that have arrived. Workers get new batches before results are unpickled."""
        arrived = self._arrivals.arrived
        unread = self._unread
        while arrived or unread:
            while arrived:
                try:
                    object_id = arrived.popleft()
                except IndexError:
                    break
                call = self._calls.pop(object_id, None)
                if call is not None:
                    self._answered(call)
            call = None
            self.act()
            while unread:
                try:
                    call = unread.popleft()
                except IndexError:
                    break
                try:
                    self._read(call)
                except BaseException:
                    unread.appendleft(call)
                    raise
                call = None
        if self.scheduler.closed:
            self.stop_if_over()

    def _answered(self, call: _Call) -> None:
        effect = call.effect
        entry = self.core.runtime.entries.get(call.ref._id)
        value: Any = entry.value if entry is not None else None
        failed = entry is not None and entry.state is FAILED
        if failed:
            unreported(call.ref)
        dead = failed and isinstance(value, ActorDiedError | ActorUnavailableError)
        if isinstance(effect, StopWorker) or dead:
            number = effect.number  # type: ignore[union-attr]
            self._handles.pop(number, None)
            self.pids.pop(number, None)
            with self.lock:
                if isinstance(effect, StopWorker):
                    self.scheduler.on_exited(number)
                else:
                    self.scheduler.died(number, value)
        elif isinstance(effect, StartWorker):
            ok, answer, _ = self._load(call.ref)
            with self.lock:
                if ok:
                    self.pids[effect.number] = answer
                    self.scheduler.started(effect.number)
                else:
                    self.scheduler.on_broken(answer)
        elif isinstance(effect, Run):
            with self.lock:
                if value == HANDED_BACK_PICKLED:
                    self.scheduler.on_returned(effect.number, effect.batch)
                else:
                    self.scheduler.finished(effect.number, effect.batch)
                    self._unread.append(call)

    def _read(self, call: _Call) -> None:
        batch: Batch = call.effect.batch  # type: ignore[union-attr]
        ok, value, took_us = self._load(call.ref)
        if took_us:
            self.scheduler.measured(batch, took_us)
        self._progress.drop(batch)
        batch.job.deliver(batch, ok, value)

    def _load(self, ref: ObjectRef[Any]) -> Answer:
        """Returns a worker's reply, or the error that prevented it."""
        try:
            answer: Answer = self.core.objects.get((ref,), None)[0]
        except Exception as error:
            if raised_by_handler(error):
                raise
            return False, _unread(error), 0.0
        return answer

    # --- waiting -----------------------------------------------------------------------------------------------------

    def wait_until(self, there: Callable[[], bool], timeout_s: float | None = None) -> bool:
        """Handles replies until `there()` is true, possibly because of another thread. Returns False on timeout."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        arrivals = self._arrivals
        me = object()
        arrivals.looking.add(me)
        try:
            while True:
                self.process()
                if there():
                    return True
                left = None if deadline is None else deadline - time.monotonic()
                if left is not None and left <= 0:
                    return False
                arrivals.wait(left, there)
        finally:
            arrivals.looking.discard(me)
            if arrivals.arrived:
                self.inbox.put(None)

    def notify(self) -> None:
        """Wakes waiting threads to recheck their conditions."""
        if self._arrivals.waiters:
            with self.core.runtime.lock:
                if self._arrivals.waiters and not self.stopped:
                    self._arrivals.wake()
                    self._wakeup.set()

    def _woken(self) -> None:
        """Runs under the runtime's lock. The reading thread then rechecks its condition."""
        self._wakeup.clear()
        if self.stopped:
            self.core.runtime.reactor.unwatch(self._wakeup.fileno())
            self._wakeup.close()

    # --- the pool's thread -------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        while True:
            item = self.inbox.get()
            try:
                if item is None:
                    self.process()
                elif item is _STOP:
                    self._progress.close()
                    self._end()
                    return
                else:
                    item()
            except Exception:
                log.exception("the thread of a pool failed")
            item = None  # do not keep its references alive until the next item

    # --- the end -----------------------------------------------------------------------------------------------------

    def close(self) -> None:
        with self.lock:
            self.scheduler.close()
        self.act()
        self.stop_if_over()

    def terminate(self, error: BaseException) -> None:
        """Kills the workers and fails all unfinished work with `error`."""
        with self.lock:
            self.scheduler.terminate(error)
            jobs = list(self.jobs)
        self._calls.clear()
        self._arrivals.close()
        for job in jobs:
            job.abort(error)
        self.act()
        self.stop_if_over()

    def abandon(self) -> None:
        """Terminates a pool that is no longer referenced. Safe in a finalizer."""
        self.inbox.put(lambda: self.terminate(RuntimeError("the pool was garbage-collected")))

    def stop_if_over(self) -> None:
        """Stops the pool's thread once it has no work left."""
        with self.lock:
            if self._stopping or self.jobs or not self.scheduler.over:
                return
            self._stopping = True
        self.inbox.put(_STOP)

    def _end(self) -> None:
        """Final cleanup, in the pool's thread."""
        self._functions.clear()
        core = self.core
        with core.runtime.lock:
            self._arrivals.wake()
            self.stopped = True
            if core.runtime.closed:
                self._wakeup.close()
            else:
                self._wakeup.set()


class _AbandonedJob:
    """The job of a call whose caller was interrupted."""

    def deliver(self, batch: Batch, ok: bool, value: Any) -> None:
        pass


_ABANDONED = _AbandonedJob()
_STOP = object()


def _unread(error: Exception) -> Exception:
    """Converts an error from transferring a result."""
    return MaybeEncodingError(error, "the result") if isinstance(error, SerializationError) else error


def _plain(error: Exception) -> Exception:
    """Returns the original pickling error, without the SerializationError that locates it."""
    cause = error.__cause__
    return cause if isinstance(error, SerializationError) and isinstance(cause, Exception) else error
