"""Executes pushed tasks in the main thread of a worker.

Role: shell. The main thread owns the reactor of incoming task channels: it receives, runs and replies. Arrivals go to
`pending`. Replies are written when nothing is pending, at 64 KB, or after a millisecond of work. A background tick
writes those that a long task would delay.

Rules:
- `Executor.reactor.lock` is taken after the core's lock, never before it.
- A task whose arguments may hold references is bracketed by `begin_task` and `end_task` (`ownership/references.py`).
  Its reply waits until the references it kept are registered.
- While the main thread is blocked in `get`, queued and arriving tasks are returned to their owners, so pipelining never
  queues a task behind one that waits for it.

Rejected: a thread per task (one handoff each); receiving in the background loop (two).
"""

from __future__ import annotations

import logging
from collections import deque
from typing import TYPE_CHECKING, Any, NamedTuple

from ftray import system
from ftray.exceptions import ActorExit
from ftray.serialization.codec import deserialize, deserialize_args, loading_refs
from ftray.serialization.errors import load_task_error
from ftray.wire.messages import (
    ERROR,
    INLINE,
    ActorCreation,
    CreateActor,
    ExitWorker,
    Message,
    PeerHello,
    PushActorTask,
    PushTask,
    TasksReturned,
    WorkerAssigned,
    WorkerBlocked,
    WorkerUnblocked,
)
from ftray.wire.reactor import Link, Reactor
from ftray.wire.wakeup import Bell
from ftray.worker.actor_host.migration import Moving
from ftray.worker.actor_host.modes import TERMINATE
from ftray.worker.actor_host.startup import become_actor
from ftray.worker.core import Core
from ftray.worker.execution.cancellation import WorkerCancels
from ftray.worker.execution.environment import apply_environment, enter_job
from ftray.worker.execution.printing import Prints
from ftray.worker.execution.replies import Replies
from ftray.worker.execution.shutdown import Ending
from ftray.worker.execution.task_events import TaskEvents
from ftray.worker.objects.store_client import ArgumentsPendingError
from ftray.worker.runtime.context import current_task, task_context
from ftray.worker.runtime.flushing import CALLER_STALL_MS, flush_links
from ftray.worker.runtime.fork_guard import end_child
from ftray.worker.runtime.interrupts import TaskInterrupts
from ftray.worker.runtime.waiting import Answer, block

if TYPE_CHECKING:
    from ftray.worker.actor_host.modes import ActorMode

log = logging.getLogger("ftray.worker")

FLUSH_BYTES = 65536
FLUSH_AFTER_S = 0.001
TICK_MS = 5
WAKE_AGAIN_MS = 1
IDLE_EXIT = "idle"
"""The reason in `ExitWorker` that a worker may refuse."""


class Termination(NamedTuple):
    """A call that asks the actor to exit. Earlier calls finish and are answered, then it acts like `exit_actor`. Later
    calls do not start."""

    link: Link
    call: PushActorTask


class ChannelGreeting:
    """Handles a new task channel until the owner identifies itself, then passes it to the main thread."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if link.peer is not None:
            link.tag.append((message, payload))
            return
        if not isinstance(message, PeerHello):
            link.reactor.drop(link, "a task channel must begin with a greeting")
            return
        link.peer = message
        link.tag = []
        link.reactor.detach(link)
        # Deferred: the main thread would read on while the rest of this batch is still being split into frames.
        link.reactor.call_later(0, lambda: self._hand_over(link))

    def _hand_over(self, link: Link) -> None:
        if link.closed:
            return
        executor = self.executor
        arrived, link.tag = link.tag, None
        executor.moving.greet(link)
        with executor.reactor.lock:
            executor.reactor.attach(link, executor)
            for message, payload in arrived:
                executor.on_message(link, message, payload)
        executor.wake()

    def on_closed(self, link: Link, reason: str) -> None:
        pass


class Executor:
    """Receives tasks and actor calls, runs them, and flushes their replies."""

    def __init__(self, core: Core, prints: Prints) -> None:
        self.core = core
        self.reactor = Reactor(core.runtime.config, core.runtime.token, core.runtime.cluster_id, None, "tasks")
        self.pending: deque[tuple[Link | None, Any, Any]] = deque()
        self.taken = b""
        """The actor call most recently taken from `pending`."""
        self.functions: dict[bytes, Any] = {}
        self.calls: dict[bytes, int] = {}
        """Functions with `max_calls` -> how often they have run here."""
        self.assigned = Answer()
        self.actor: ActorMode | None = None
        self.actor_id = b""
        self.creation: ActorCreation | None = None
        self.incarnation = 0
        self.events = TaskEvents(core.runtime.config.task_events_max, self.function_name)
        self.replies = Replies(self)
        self.dead_callers: deque[PeerHello] = deque()
        """Callers whose task channels closed. `liveness.py` decides whether they are dead."""
        self.abandoned: set[bytes] = set()
        """Dead owners. Tasks still read from their channels are not run."""
        self.tick_ms = TICK_MS
        self.ticking = False
        self.ran = 0
        self.ran_at_tick = -1
        self.blocked_threads = 0
        self.forked = False
        self.exiting = ""
        self.moves = False
        """The actor is restarting on another node."""
        self.exit_code = 0
        """Non-zero means an unclean exit, after which an actor may be restarted."""
        self.running: PushTask | PushActorTask | None = None
        self.cancelled: set[bytes] = set()
        """Tasks and calls here that their owners have cancelled, until they are answered."""
        self.cancels = WorkerCancels(self)
        self.interrupts = TaskInterrupts(self)
        self.ending = Ending(self)
        self.moving = Moving(self)
        self.main_thread = self.receiver = system.get_ident()
        """`receiver` reads the task channels: the main thread, or another one of an actor."""
        self.prints = prints
        self.flush_prints = prints.flush
        """Flushes unterminated printed lines, since a reply may be the worker's last act."""
        self._bell = Bell()
        self.reactor.watch(self._bell.fileno(), self._woken)
        self.greeting = ChannelGreeting(self)
        channels: Any = self.reactor.lock
        in_tables, in_channels = core.runtime.inside, channels._is_owned
        core.runtime.inside = lambda: in_tables() or in_channels()

    # --- waking the main thread --------------------------------------------------------------------------------------

    def wake(self) -> None:
        self._bell.ring()

    def _woken(self) -> None:
        if not self._bell.heard():
            return
        core = self.core
        if system.get_ident() != self.receiver and self.reactor._epoll.fileno() not in core.runtime.reactor._callbacks:
            # The loop polled the channels and consumed a wakeup meant for the receiver.
            core.runtime.reactor.call_later(WAKE_AGAIN_MS, self.wake)

    def from_raylet(self, message: Message, payload: bytes) -> None:
        """From the loop, under the core's lock."""
        if isinstance(message, WorkerAssigned):
            enter_job(self, message)
        elif isinstance(message, ExitWorker) and (message.moves or message.now):
            self.moving.asked(message)
        else:
            self.pending.append((None, message, payload))
            self.wake()

    # --- the task channels -------------------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        """Queues a push. The loop also calls this when it drains the channels for a blocked or busy main thread."""
        if isinstance(message, PushTask | PushActorTask):
            if type(message) is PushActorTask and message.method == TERMINATE:
                self.pending.append((None, Termination(link, message), b""))
            else:
                self.pending.append((link, message, payload))
            if system.get_ident() != self.receiver:
                # Read by the loop: the receiver may be blocked on the now empty socket.
                self.wake()
        else:
            self.reactor.drop(link, f"unexpected {type(message).__name__} on a task channel")

    def on_closed(self, link: Link, reason: str) -> None:
        if link.peer is not None:
            self.dead_callers.append(link.peer)
            self.replies.generators.closed(link)
            if system.get_ident() != self.receiver:
                self.wake()

    def node_gone(self, node_id: bytes, why: str) -> None:
        """Drops the task channels from a dead node, under the core's lock."""
        with self.reactor.lock:
            for link in list(self.reactor.links.values()):
                if link.peer is not None and link.peer.node_id == node_id:
                    self.reactor.drop(link, why)

    def _next(self) -> tuple[Link | None, Any, Any] | None:
        with self.reactor.lock:
            if not self.pending:
                return None
            item = self.pending.popleft()
            if self.actor is not None and item[0] is not None:
                self.taken = item[1].task_id
            return item

    def put_back(self, item: tuple[Link | None, Any, Any]) -> None:
        """Requeues an item from `_next`. Locks, because another thread may be scanning `pending`."""
        with self.reactor.lock:
            self.pending.appendleft(item)

    def run(self) -> None:
        """The main thread's loop. Returns when the worker must exit; replies are flushed."""
        reactor = self.reactor
        last_flush = 0.0
        while not self.exiting:
            item = self._next()
            if item is None:
                if self.actor is not None and self.actor.takes_over:
                    self.actor.serve(self)
                    continue
                self.flush_prints()
                with reactor.lock:
                    reactor.flush_dirty()
                if self.dead_callers:
                    self._bury_callers()
                reactor.poll(-1)
                last_flush = 0.0
                continue
            link, message, payload = item
            if link is None:
                self._control(message, payload)
                continue
            if self.actor is not None:
                if self.cancelled and message.task_id in self.cancelled:
                    self.replies.cancelled(link, message)  # before it arrived
                else:
                    self.actor.dispatch(self, link, message, payload)
            else:
                self.execute(link, message, payload)
            now = system.perf_counter()
            if last_flush == 0.0:
                last_flush = now
            if not self.pending or now - last_flush > FLUSH_AFTER_S or len(link.out) > FLUSH_BYTES:
                if self.dead_callers:
                    self._bury_callers()
                self.flush_prints()
                with reactor.lock:
                    reactor.flush_dirty()
                last_flush = now

    def write_out(self) -> None:
        """Writes queued replies before exit, as long as the callers keep reading."""
        reactor = self.reactor
        flush_links(reactor, reactor.links.values, lambda: reactor.poll(0.05), CALLER_STALL_MS)

    def _bury_callers(self) -> None:
        core = self.core
        with core.runtime.lock:
            while self.dead_callers:
                caller = self.dead_callers.popleft()
                core.liveness.lost(caller.worker_id, caller.endpoint, "its task channel was closed", caller.node_id)
            core.runtime.flush()

    def _control(self, message: Message | Termination, payload: bytes) -> None:
        if isinstance(message, CreateActor):
            become_actor(self, message, payload)
        elif isinstance(message, WorkerAssigned):
            apply_environment(self, message)
        elif isinstance(message, ExitWorker):
            if message.reason == IDLE_EXIT and self._is_needed():
                return
            if self.actor is not None:
                if message.moves:
                    self.actor.drop_queued()
                self.actor.finish(self)
                self.replies.owning.await_lent()
            self.moves = message.moves
            self.exiting = self.exiting or message.reason or "asked to exit"
        elif isinstance(message, Termination):
            assert self.actor is not None
            self.actor.finish(self)
            self.replies.fail(message.link, message.call, ActorExit(), system.perf_counter(), False, "")

    def _is_needed(self) -> bool:
        """Whether others may need objects held here, in which case an idle worker stays."""
        core = self.core
        with core.runtime.lock:
            core.runtime.process_releases()
            return bool(core.runtime.entries or self.pending)

    def arm_tick(self) -> None:
        """Schedules a background flush for replies queued while a task runs."""
        self.ticking = True
        core = self.core
        with core.runtime.lock:
            core.runtime.reactor.call_later(self.tick_ms, self._tick)

    def _tick(self) -> None:
        """From the loop, under the core's lock. Repeats while replies are produced or wait for a full socket."""
        self.ticking = False  # cleared first, so that a later reply rearms the tick
        reactor = self.reactor
        with reactor.lock:
            reactor.flush_dirty()
            writing = any(link.writing for link in reactor.links.values())
            if writing:
                reactor.handle(reactor.poll_events(0, 64))
        if (writing or self.ran != self.ran_at_tick) and not self.ticking:
            self.ran_at_tick = self.ran
            self.ticking = True
            self.core.runtime.reactor.call_later(self.tick_ms, self._tick)

    # --- functions ---------------------------------------------------------------------------------------------------

    def function(self, function_id: bytes, submitter: PeerHello | None = None) -> Any:
        """An exported function or class, fetched once. Propagates unpickling errors."""
        function = self.functions.get(function_id)
        if function is None:
            self.ending.install()
            function = self.core.functions.fetch(function_id, submitter)
            self.functions[function_id] = function
        return function

    # --- one task ----------------------------------------------------------------------------------------------------

    def execute(self, link: Link, message: PushTask, payload: Any) -> None:
        """Runs a function and queues its reply."""
        core = self.core
        if self.assigned.message is None:
            block(core.runtime.reactor, self.assigned.waiter, None)
        if self.reactor.dirty and not self.ticking:
            self.arm_tick()
        self.ran += 1
        task_id = message.task_id
        self.running = message
        if self.abandoned and link.peer.worker_id in self.abandoned:
            self.running = None
            return
        if self.cancelled and task_id in self.cancelled:
            self.running = None
            self.replies.cancelled(link, message)
            return
        if message.max_calls:
            self.count_call(message)
        started = system.perf_counter()
        context = task_context(task_id, message.attempt, "")
        if message.place:
            context.place = message.place
        variable = current_task.set(context)
        held = False
        args: Any = None
        kwargs: Any = None
        result: Any = None
        try:
            function = self.functions.get(message.function_id)
            if function is None:
                function = self.function(message.function_id, link.peer)
            context.function_name = function.__name__
            if message.name:
                context.rename(message.name)
            if context.function_name != self.prints.task:
                self.prints.begin(context.function_name, started)
            if message.deps or (message.args_bytes and b"ftray" in payload):
                held = True
                with core.runtime.lock:
                    core.runtime.table.begin_task((task_id, message.attempt))
                args, kwargs = self.arguments(message, payload, patient=False)
                result = function(*args, **kwargs)
                args = kwargs = None
            elif message.args_bytes:
                args, kwargs = deserialize_args(payload)
                result = function(*args, **kwargs)
                args = kwargs = None
            else:
                result = function()
            if self.forked:
                end_child()
            self.replies.succeed(link, message, result, started, held)
            result = None
        except ArgumentsPendingError as pending:
            pending.__traceback__ = pending.__context__ = None  # its frames hold references of the arguments
            if message.max_calls:  # it has not run, and the next reply may be another function's or an actor's
                self.calls[message.function_id] -= 1
                self.replies.exits = False
            self.replies.reply(link, message, TasksReturned((task_id,), lost=pending.object_ids), b"", held)
        except BaseException as error:
            args = kwargs = result = None
            self.replies.fail(link, message, error, started, held, context.function_name)
        finally:
            current_task.reset(variable)
            self.running = None

    def function_name(self, function_id: bytes) -> str:
        """The name of a function that has run here."""
        function = self.functions.get(function_id)
        return getattr(function, "__qualname__", None) or function_id.hex()[:12]

    def running_name(self) -> str:
        """The name of the main thread's current task, for the CLI."""
        message = self.running
        if message is None:
            return ""
        if message.name:
            return message.name
        return self.function_name(message.function_id) if isinstance(message, PushTask) else message.method

    def count_call(self, message: PushTask) -> None:
        """Counts a call of a function with `max_calls`. The worker exits after the last one."""
        count = self.calls.get(message.function_id, 0) + 1
        self.calls[message.function_id] = count
        self.replies.exits = count >= message.max_calls

    def arguments(
        self, message: PushTask | PushActorTask, payload: Any, patient: bool = True
    ) -> tuple[list[Any], dict[str, Any]]:
        """The arguments of a task with references: loaded, and top-level ones replaced by their values. Raises
        ArgumentsPendingError unless the caller is `patient`."""
        core = self.core
        token = (message.task_id, message.attempt)
        offset = message.args_bytes
        with loading_refs(core.objects.task_ref_loader(token)):
            args, kwargs = deserialize_args(payload[:offset])
        stored: list[tuple[int | str, bytes]] = []
        for dep in message.deps:
            value: Any = dep.value
            if value.kind == INLINE:
                data = payload[offset : offset + value.size]
                offset += value.size
                if b"ftray" in data:  # it may contain references, which this one covers
                    with core.runtime.lock:
                        core.runtime.table.note_task_ref(token, dep.object_id, dep.owner, dep.endpoint)
                    value = core.objects.load(dep.object_id, data)
                else:
                    value = deserialize(data)
            elif value.kind == ERROR:
                raise load_task_error(payload[offset : offset + value.size])
            else:
                with core.runtime.lock:
                    core.runtime.table.note_task_ref(token, dep.object_id, dep.owner, dep.endpoint)
                    core.objects.take_value(dep.object_id, value, b"")
                stored.append((dep.position, dep.object_id))
                continue
            if isinstance(dep.position, int):
                args[dep.position] = value
            else:
                kwargs[dep.position] = value
        if stored:
            values = core.objects.load_stored([object_id for _, object_id in stored], arguments=True, patient=patient)
            for (position, _), value in zip(stored, values, strict=True):
                if isinstance(position, int):
                    args[position] = value
                else:
                    kwargs[position] = value
        return args, kwargs

    # --- blocked, recalled -------------------------------------------------------------------------------------------

    def blocked(self) -> None:
        """A thread blocks in `get`: releases the CPU and returns the queued tasks."""
        core = self.core
        with core.runtime.lock:
            self.blocked_threads += 1
            if self.blocked_threads == 1:
                core.raylet.send(WorkerBlocked())
                if self.actor is None:
                    self._hand_back(None, True)
                    core.runtime.reactor.watch(self.reactor._epoll.fileno(), self._bounce)
                core.runtime.flush()
        with self.reactor.lock:
            self.reactor.flush_dirty()

    def unblocked(self) -> None:
        core = self.core
        with core.runtime.lock:
            self.blocked_threads -= 1
            if self.blocked_threads == 0:
                core.raylet.send(WorkerUnblocked())
                if self.actor is None:
                    core.runtime.reactor.unwatch(self.reactor._epoll.fileno())
                    self.wake()
                core.runtime.flush()

    def _bounce(self) -> None:
        """Something arrived on a task channel while the main thread is blocked, under the core's lock."""
        self._hand_back(None, True)

    def _hand_back(self, task_ids: frozenset[bytes] | None, blocked: bool) -> None:
        """Returns tasks that have not started to their owners, under the core's lock."""
        reactor = self.reactor
        with reactor.lock:
            reactor.handle(reactor.poll_events(0, 64))
            keep: list[tuple[Link | None, Any, Any]] = []
            back: dict[Link, list[bytes]] = {}
            while self.pending:
                item = self.pending.popleft()
                link, message, _ = item
                if link is None or (task_ids is not None and message.task_id not in task_ids):
                    keep.append(item)
                else:
                    back.setdefault(link, []).append(message.task_id)
            self.pending.extend(keep)
            if keep and not blocked:
                self.wake()
            for link, ids in back.items():
                link.send(TasksReturned(tuple(ids), blocked))
            if blocked and not back:
                # Stop the running task's owner from pushing more behind it.
                for link in reactor.links.values():
                    link.send(TasksReturned((), True))
            reactor.flush_dirty()

    def recall(self, owner: bytes, task_ids: tuple[bytes, ...]) -> None:
        """Returns these tasks to their owner if they have not started, under the core's lock."""
        if self.actor is None:
            self._hand_back(frozenset(task_ids), False)
