"""The tasks of an executor under `CallEngine`: the call queue, the limit on calls in flight, and the futures.

Role: shell. The user holds the `FtrayExecutor` (`executor.py`); the `Engine` outlives it while calls remain. A call
waits in the queue, where it can be cancelled, until there is capacity. It then counts as running and becomes one ftray
task. One thread per executor receives results (reading the sockets itself), completes futures and dispatches queued
calls.

Leases limit concurrency: an executor's tasks form their own scheduling class, which requests at most `max_workers`
leases. More calls are dispatched ahead, so that no worker idles for a round trip. Their number is limited by the
expected run time, measured per function: one long or unmeasured call per worker, or a few milliseconds of short ones.

Rules:
- Programs rely on the order of a single worker, which `executor_turns.py` keeps. With options that it cannot serve,
  nothing is dispatched ahead.
- The engine's thread completes futures outside all locks, so done-callbacks may submit.

Rejected: a thread per future; batching calls into one task (a finished call would wait for its neighbour, which may be
waiting for it); one call in flight per worker (it idles for a round trip after each); actors as workers (calls queued
behind a long call would be stuck, whereas tasks are recalled).
"""

from __future__ import annotations

import contextvars
import os
import threading
import weakref
from bisect import insort
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ftray.api.cancel import cancel
from ftray.api.cluster.capacity import reachable_cpus
from ftray.api.entry import get_core
from ftray.api.job_config import with_variable
from ftray.api.objects import put
from ftray.api.task_function import RemoteFunction
from ftray.base import system
from ftray.base.serialization.by_value import share_globals
from ftray.base.serialization.codec import serialize_function
from ftray.base.serialization.errors import with_remark
from ftray.base.serialization.pickler import is_ndarray
from ftray.base.serialization.reductions import SCALARS
from ftray.base.serialization.reductions import Call as LoadsAs
from ftray.base.wire.threads import start_thread
from ftray.driver.packaging import portable
from ftray.exceptions import (
    ForeignRefError,
    FtrayError,
    NotInitializedError,
    TaskCancelledError,
    TaskError,
    WorkerCrashedError,
)
from ftray.features.core import Core
from ftray.features.current_core import core_or_none
from ftray.owner.shell.objects.arrivals import Arrivals
from ftray.owner.shell.objects.call_sites import call_site
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.tasks.dispatch import ClassQueue
from ftray.owner.tasks.retries import USED_GET
from ftray.util.batches import is_plain_function, name_of, timing_key
from ftray.util.call_engine import CallEngine
from ftray.util.errors import as_raised, remote_traceback
from ftray.util.executor_calls import InitializerFailed, call, call_chunk, call_inheriting
from ftray.util.executor_futures import (
    SHUT_DOWN,
    BrokenFtrayExecutor,
    Call,
    CallCrashedError,
    check_not_exiting,
    complete,
    engines,
    log,
    start,
)
from ftray.util.executor_turns import Turns, in_turn, is_refusal
from ftray.util.inheritance import Inheritance, Place, assigned_globals
from ftray.util.own_workers import EXECUTOR_VARIABLE, end_workers
from ftray.util.pool_values import pack, sent, writable

AHEAD_US = 4000
"""Measured run time dispatched per worker, including the running call."""
SHORT_US = 16_000
"""Of a shorter function, at least two calls are dispatched per worker."""
OVERHEAD_US = 10
"""Overhead added to each call's run time."""
INLINE_BYTES_MAX = 16 * 1024
"""A function with a larger pickle is stored once, rather than sent with each call."""
LINGER_S = 0.002
"""How long the thread keeps reading when idle, so that the next call need not wake it."""
DISPATCH_FOR_OTHERS_MAX = 1000
"""How many calls of other threads a submitter dispatches before leaving the rest to the engine's thread."""


# --- how many leases --------------------------------------------------------------------------------------------------

_spare_lock = threading.RLock()
_spare: weakref.WeakKeyDictionary[Core, dict[Any, list[ClassQueue]]] = weakref.WeakKeyDictionary()
"""Scheduling classes of finished executors, kept for reuse because the session never frees them."""
_spare_variables: weakref.WeakKeyDictionary[Core, list[str]] = weakref.WeakKeyDictionary()
"""The values of `EXECUTOR_VARIABLE` whose workers have exited."""


def _take_variable(core: Core) -> str:
    with _spare_lock:
        spare = _spare_variables.setdefault(core, [])
        return spare.pop() if spare else system.urandom(16).hex()


def _take_class(core: Core, like: ClassQueue, max_workers: int) -> tuple[Any, ClassQueue]:
    """Returns the kind of `like`, and a scheduling class of that kind that no other executor uses."""
    kind = (max_workers, like.retriable, like.environment, like.spread, like.where, *sorted(like.resources.items()))
    with _spare_lock:
        kinds = _spare.setdefault(core, {})
        spare = kinds.setdefault(kind, [])
        if spare:
            return kind, spare.pop()
    with core.runtime.lock:
        key = ("executor", os.urandom(8), kind)
        made = core.submitter.dispatcher.class_for(key, like.resources, like.name, like.retriable)
        made.want_max = min(made.want_max, max_workers)
        made.workers_max = max_workers
        made.workers = {} if EXECUTOR_VARIABLE in like.environment else None
        made.environment = like.environment
        made.spread = like.spread
        made.where = like.where
        made.group = like.group
        made.group_removed = like.group_removed
        if made.group:
            core.groups.use(made)
    return kind, made


def _leave_class(core: Core, kind: Any, left: ClassQueue) -> None:
    with _spare_lock:
        _spare[core][kind].append(left)


# --- a call -----------------------------------------------------------------------------------------------------------


@dataclass(slots=True, eq=False)
class Target:
    """Shared by the calls of one function: the remote function that runs it, and the form sent to the worker."""

    remote: RemoteFunction[Any]
    sent: Any
    share: Any = None

    def cost_us(self, round_trip_us: float) -> int:
        """A client's calls count for less, so that enough of them are dispatched to cover its round trip."""
        mean_us = self.remote._ftray_info.mean_us / (1 + round_trip_us / AHEAD_US)
        return min(AHEAD_US // 2, int(mean_us) + OVERHEAD_US) if 0 <= mean_us < SHORT_US else AHEAD_US


# --- the engine -------------------------------------------------------------------------------------------------------


class Engine(CallEngine[Call]):
    """Dispatches an executor's calls and completes their futures. Lives as long as its executor or its thread."""

    def __init__(
        self,
        core: Core,
        max_workers: int,
        initializer: Callable[..., Any] | None,
        initargs: tuple[Any, ...],
        options: dict[str, Any],
        is_joblibs: bool = False,
    ) -> None:
        """joblib's workers outlive a loop, and do not inherit the globals of modules."""
        super().__init__(core, Arrivals(core.objects))
        self.pid = os.getpid()
        self.max_workers = max_workers
        self.queue: deque[Call] = deque()
        self.running = 0
        """Number of calls dispatched or being dispatched."""
        self.load_us = 0
        self.closing = False
        self.broken = ""
        self.broken_by: BaseException | None = None
        self.thread: threading.Thread | None = None
        self.is_draining = False
        """Whether the thread is in `drain`, or about to be."""
        self.targets: list[weakref.WeakKeyDictionary[Any, Target]] = [
            weakref.WeakKeyDictionary(),
            weakref.WeakKeyDictionary(),
        ]
        """The target of each function: one table for single calls, and one for chunks."""
        self.key = os.urandom(16)
        self.initializer = initializer, tuple(initargs)
        self.setup: tuple[Any, ...] | None = None
        """The packed initializer and its share."""
        self.left_out: tuple[Place, ...] = ()
        """The globals that calls need not bring."""
        self.variable = ""
        """The value of `EXECUTOR_VARIABLE`, if the executor has workers of its own."""
        self.inheritance: Inheritance | None = None
        in_worker: tuple[Callable[..., Any], ...] = call, call_chunk
        if initializer is not None or not (core.checkpoints is not None or options.get("checkpoint")):
            self.inheritance = Inheritance(core, options, not is_joblibs)
            in_worker = call_inheriting, call_inheriting
        if initializer is not None or (self.inheritance is not None and not is_joblibs):
            self.variable = _take_variable(core)
            own = with_variable(options.get("runtime_env"), EXECUTOR_VARIABLE, self.variable)
            options = {**options, "runtime_env": own}
        self.turns = Turns() if max_workers == 1 and _may_take_turns(core, options) else None
        self.one_by_one = (max_workers == 1 and self.turns is None) or core.runtime.config.pipeline_depth_max == 1
        self.refused: list[Call] = []
        """Calls to dispatch again, the next one last. They count as running only for their futures."""
        self.abandoned = self.kills = False
        self.remotes: list[RemoteFunction[Any]] = [
            _remote(core, each, options) if self.turns is None else RemoteFunction(in_turn(each), options)
            for each in in_worker
        ]
        self.own_class: tuple[Any, ClassQueue] | None = None
        self.context = contextvars.copy_context()
        """The creator's context, so that inside a task the calls are that task's children."""

    # --- submitting --------------------------------------------------------------------------------------------------

    def add(self, new: Sequence[Call]) -> None:
        """Queues calls and dispatches as many as fit. Raises RuntimeError if the executor is closed."""
        with self.lock:
            self.check_open()
            if self.thread is None:
                self.thread = start_thread("ftray-executor", self.context.run, self.run)
                engines.add(self)
            self.queue.extend(new)
            if not self.is_draining:
                self.post(self.drain)
                self.is_draining = True
        self.dispatch(len(new) + DISPATCH_FOR_OTHERS_MAX)

    def check_open(self) -> None:
        """Raises BrokenFtrayExecutor or RuntimeError."""
        check_not_exiting()
        if not self.broken and core_or_none() is not self.core:
            self.broken = "its ftray session has ended: ftray.shutdown() was called"
        if self.broken:
            raise self.broken_error()
        if self.closing:
            raise RuntimeError(SHUT_DOWN)

    def broken_error(self) -> BrokenFtrayExecutor:
        error = BrokenFtrayExecutor(f"the executor accepts no more calls: {self.broken}")
        error.__cause__ = self.broken_by
        return error

    def target(self, function: Callable[..., Any], chunked: bool) -> Target:
        """Returns the `Target` for a function. Raises SerializationError.

        Plain functions are pickled once per executor. Closures, methods and other callables are pickled on each call,
        because their state may have changed.
        """
        stays = is_plain_function(function) or isinstance(function, type)
        key: Any = function if stays else timing_key(function)
        known = self.targets[chunked].get(key)
        if known is None:
            known = Target(self.remote_for(name_of(function), chunked), None)
            if stays:
                known.share = self.inheritance and self.inheritance.share_of(function)
                to_pickle = function if self.inheritance is None else sent(function, self.left_out)
                data: Any = serialize_function(to_pickle)[0]
                known.sent = data if len(data) <= INLINE_BYTES_MAX else put(data)
            self.targets[chunked][key] = known
        if stays:
            return known
        return Target(known.remote, function, self.inheritance and self.inheritance.share_of(function))

    def remote_for(self, name: str, chunked: bool) -> RemoteFunction[Any]:
        """Returns a separately timed remote function in this executor's scheduling class."""
        made = self.remotes[chunked].options(name=name)
        made._ftray_bind(self.core)
        made._ftray_info.first_site = call_site()
        if self.setup is None and self.variable and self.inheritance is not None:
            share = self.inheritance.share_of(self.initializer[0], is_initializer=True)
            self.left_out, unpicklable = assigned_globals(self.initializer[0])
            self.setup = pack(self.core, self.initializer, "initializer", unpicklable), share
        if self.own_class is None:
            self.own_class = _take_class(self.core, made._ftray_class, self.max_workers)
        made._ftray_class = self.own_class[1]
        return made

    # --- dispatching -------------------------------------------------------------------------------------------------

    def has_capacity(self) -> bool:
        if self.turns is not None and self.running >= self.turns.window:
            return False
        return self.load_us < self.max_workers * AHEAD_US

    def _next_request(self) -> Call | None:
        """Takes the first uncancelled call and counts it as running."""
        while (self.queue or self.refused) and self.has_capacity():
            if self.refused:
                taken = self.refused.pop()
            else:
                taken = self.queue.popleft()
                if not start(taken.future):
                    continue
            if self.turns is not None:
                taken.ticket = self.turns.ticket(first=not self.running)
                taken.number = taken.number or abs(taken.ticket)
            self.running += 1
            return taken
        return None

    def _send(self, taken: Call) -> ObjectRef[Any] | None:
        """Submits a call as a task. If that fails, as for a pickling error, fails its future."""
        try:
            if self.broken:
                raise self.broken_error()
            if core_or_none() is not self.core:
                self.mark_broken("its ftray session has ended: ftray.shutdown() was called", None)
                raise self.broken_error()
            if self.abandoned:
                raise TaskCancelledError()
            target = self.target(taken.function, taken.chunked)
            args, kwargs = self.arguments(taken, target)
            ref: ObjectRef[Any] = target.remote.remote(*((taken.ticket,) if taken.ticket else ()), *args, **kwargs)
        except BaseException as error:
            with self.lock:
                self.running -= 1
            complete(taken.future, None, error)
            if not isinstance(error, Exception):
                raise
            return None
        if taken.ticket <= 0:  # The task now holds the user's objects.
            taken.function = taken.args = taken.kwargs = None  # type: ignore[assignment]
        taken.cost_us = AHEAD_US if self.one_by_one else target.cost_us(self.core.round_trip_us)
        self._on_sent(taken, ref)
        return ref

    def _on_sent(self, taken: Call, ref: ObjectRef[Any]) -> None:
        with self.lock:
            self.load_us += taken.cost_us
            self.in_flight[ref._id] = taken, ref
        if self.abandoned:  # `stop_calls` has come while the call was pickled.
            self._cancel([ref])

    def arguments(self, taken: Call, target: Target) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Returns the arguments of a call's task."""
        args, kwargs, setup = (target.sent, *taken.args), taken.kwargs, self.setup
        if self.inheritance is None:
            return args, kwargs
        if kwargs or not SCALARS.issuperset(map(type, args)):
            args = tuple(map(self.sent_argument, args))
            kwargs = {name: self.sent_argument(value) for name, value in kwargs.items()}
            setup = setup and (*setup, LoadsAs(share_globals))  # Functions in the arguments load before the call.
        return (self.key, setup, target.share, taken.chunked, *args), kwargs

    def sent_argument(self, value: Any) -> Any:
        """A task resolves a reference, and stores a large array once for all calls, only if it is not wrapped."""
        is_bare = isinstance(value, ObjectRef) or (is_ndarray(type(value)) and not value.dtype.hasobject)
        return value if is_bare else sent(value, self.left_out)

    # --- the thread --------------------------------------------------------------------------------------------------

    def run(self) -> None:
        self.serve()
        if self.variable and self.own_class is not None:
            with suppress(FtrayError):  # A client's session may have ended, together with its workers.
                self.core.on_cluster(end_workers, self.core, self.variable)
        self.leave_class_if_idle()
        if self.variable and self.is_idle():
            _spare_variables[self.core].append(self.variable)

    def is_idle(self) -> bool:
        return not (self.running or self.queue or self.refused)

    def drain(self) -> None:
        """Processes results until no call is left."""
        try:
            while True:
                # Wait without a timeout only while a result is certain to arrive.
                while self.wait(None if self.in_flight else LINGER_S):
                    self.process()
                with self.lock:
                    if self.is_idle():
                        self.is_draining = False
                        return
                self.dispatch()
        except BaseException as error:  # an internal error: leave no future pending
            log.exception("the thread of an executor failed")
            self.mark_broken(f"its thread failed with {type(error).__name__}: {error}", error)
            unfinished = [each for each, _ in (*self.in_flight.values(), *self._undelivered)]
            for each in unfinished + self.refused:
                complete(each.future, None, self.broken_error())

    def wait(self, timeout_s: float | None) -> bool:
        """Waits for results. Returns whether any arrived, including calls failed by the end of the session."""
        self.core.runtime.reactor.busy_poller.skip_next()  # Spinning would compete with the threads that it has woken.
        try:
            return self._arrivals.wait(timeout_s)
        except OSError, ValueError:
            if not self.core.runtime.closed:
                raise
            return bool(self._arrivals.arrived)  # the sockets were closed during the wait

    def _settle(self, done: Call, reply: ObjectRef[Any]) -> bool:
        """Counts a call down. A refused one is queued before anything else can be dispatched."""
        done.outcome = self.outcome_of(reply) if done.ticket > 0 else None
        is_refused = done.outcome is not None and is_refusal(done.outcome[0])
        with self.lock:
            self.running -= 1
            self.load_us -= done.cost_us
            if is_refused:
                insort(self.refused, done, key=lambda each: -each.number)
            if self.turns is not None:
                self.turns.on_result(is_refused, self.running, bool(self.queue or self.refused))
        return not is_refused

    def _deliver(self, done: Call, reply: ObjectRef[Any]) -> None:
        outcome = done.outcome or self.outcome_of(reply)
        done.function = done.args = done.kwargs = done.outcome = None  # type: ignore[assignment]
        complete(done.future, *outcome)

    def outcome_of(self, reply: ObjectRef[Any]) -> tuple[Any, BaseException | None]:
        """The value or error of a call whose result has arrived."""
        try:
            value = self.core.objects.get_one(reply, None)
            return value if type(value) in SCALARS else writable(value), None
        except BaseException as error:
            if isinstance(error, TaskError) and isinstance(error.cause, InitializerFailed):
                self.initializer_failed(error)
                return None, self.broken_error()
            return None, own_error(error)

    # --- the end -----------------------------------------------------------------------------------------------------

    def initializer_failed(self, error: TaskError) -> None:
        failed = error.cause
        assert failed is not None
        cause = failed.__cause__ or failed
        if self.broken:
            return
        if cause.__cause__ is None:
            cause.__cause__ = remote_traceback(error)
        log.critical("Exception in initializer:", exc_info=cause)
        self.mark_broken(f"its initializer raised {type(cause).__name__}: {cause}", cause)

    def mark_broken(self, why: str, cause: BaseException | None) -> None:
        """Fails all queued calls and all later submissions."""
        with self.lock:
            if self.broken:
                return
            self.broken = why
            self.broken_by = cause
            left = list(self.queue)
            self.queue.clear()
        for each in left:
            if start(each.future):
                complete(each.future, None, self.broken_error())

    def close(self, cancel_futures: bool) -> None:
        """Stops accepting calls. `cancel_futures` cancels the queued ones."""
        left: list[Call] = []
        with self.lock:
            self.closing = True
            if cancel_futures:
                left = list(self.queue)
                self.queue.clear()
        self.stop_thread()
        for each in left:
            each.future.cancel()
        if not self.variable:  # The next executor may come before the thread has ended, and can use the leases.
            self.leave_class_if_idle()

    def leave_class_if_idle(self) -> None:
        with self.lock:
            if self.own_class is not None and self.is_idle():
                _leave_class(self.core, *self.own_class)
                self.own_class = None

    def stop_calls(self, force: bool) -> None:
        """Cancels the queued calls, and interrupts or with `force` kills the running ones."""
        self.kills = force
        self.abandoned = True  # A call that its worker refuses is not dispatched again.
        self.close(cancel_futures=True)
        if refs := self.refs_in_flight():
            self._cancel(refs[::-1])  # The newest come first, so that none starts on a worker that is freed.

    def _cancel(self, refs: list[ObjectRef[Any]]) -> None:
        with suppress(NotInitializedError, ForeignRefError):  # The end of their session fails the calls.
            cancel(refs, force=self.kills)

    def refs_in_flight(self) -> list[ObjectRef[Any]]:
        """Returns the references of the calls in flight."""
        return [reply for _, reply in list(self.in_flight.values())]

    def join(self) -> None:
        thread = self.thread
        if thread is not None and thread is not threading.current_thread() and self.pid == os.getpid():
            thread.join()


def task_engine(
    max_workers: int | None, setup: tuple[Any, Any] | None, options: dict[str, Any], is_joblibs: bool
) -> Engine:
    """Returns an engine for an executor's arguments, and starts a session if there is none."""
    RemoteFunction(call, options)  # validates the options before anything starts
    core = get_core()
    if max_workers is None:
        needs = options.get("num_cpus")
        cpus = reachable_cpus() or 1.0
        max_workers = max(1, int(cpus / needs) if needs else int(cpus))
    # Pack a `runtime_env` directory once, not for each function.
    initializer, initargs = setup or (None, ())
    return Engine(core, max_workers, initializer, initargs, portable(options, core), is_joblibs)


_exports: weakref.WeakKeyDictionary[Core, dict[Any, dict[Any, Any]]] = weakref.WeakKeyDictionary()


def _remote(core: Core, function: Callable[..., Any], options: dict[str, Any]) -> RemoteFunction[Any]:
    """A session's executors share the export of their worker side, because joblib makes one for each loop."""
    if core.checkpoints is not None or options.get("checkpoint"):
        return RemoteFunction(function, options)
    return RemoteFunction(function, options, _exports.setdefault(core, {}).setdefault(function, {}))


def _may_take_turns(core: Core, options: dict[str, Any]) -> bool:
    """Whether an executor's calls may take turns. They may not if a retry after an exception would come too late, if
    calls go to a worker one by one anyway, or if the arguments name checkpoints."""
    if core.checkpoints is not None or options.get("max_retries") == 0:
        return False
    return not any(
        options.get(name) for name in ("retry_exceptions", "speculative", "max_calls", "timeout_s", "checkpoint")
    )


def own_error(error: BaseException) -> BaseException:
    """Returns the future's error: the call's original exception, or CallCrashedError if its worker died."""
    BaseException.with_traceback(error, None)
    if isinstance(error, TaskError):
        return error.cause if isinstance(error.cause, SystemExit) else as_raised(error)
    if isinstance(error, WorkerCrashedError):
        crashed = CallCrashedError(error.death if error.death is not None else error.reason)
        if USED_GET in str(error):
            with_remark(crashed, USED_GET)
        return crashed
    return error
