"""The core of a driver or worker: one lock, one reactor, the reference table, and their components.

Role: shell. `Core` connects the components and runs the effects of the reference table:
- `objects.ObjectPlane`: values, `get`, `wait`, `put`, the node's store
- `submit.Submitter`: tasks, leases, retries
- `actors.ActorClient`: actors created and called here
- `liveness.Liveness`: peer connections and failure detection
- `peers.Peers`: borrowing, and serving values to borrowers
- `raylet_client.RayletClient`: the link to this node's raylet
- `outcomes.Outcomes`: results of tasks and calls
- `recovery.Recovery`: recovers lost objects; `reconstruction` is its logic
- `cancelling.Canceller`: cancels tasks submitted here
- `execution.Executor`: runs pushed tasks, in workers
- `callbacks.Callbacks`: threads for work that must not run under the lock

Rules: no code blocks, calls user code or serialises under `lock`. Each entry from a user thread begins with `drain`
(released references) and ends with `settle` (effects). Finalisers only append to `released` and `unviewed`.
"""

from __future__ import annotations

import contextvars
import itertools
import logging
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ftray import system
from ftray.config import Config
from ftray.exceptions import LocalRayletDiedError, NotInitializedError, ReentrantCallError
from ftray.ids import children_prefix
from ftray.ownership.objects import PENDING, ObjectTable
from ftray.ownership.references import (
    AckReturns,
    AddBorrower,
    BorrowLost,
    Forgot,
    Freed,
    PinAtOwner,
    ReferenceTable,
    RemoveBorrower,
    TaskMayReply,
)
from ftray.wire.loop import Background
from ftray.wire.reactor import Reactor
from ftray.worker.rpc.peer_queries import Questions
from ftray.worker.rpc.recent_exports import RecentExports
from ftray.worker.runtime.callbacks import Callbacks

if TYPE_CHECKING:
    from ftray.ownership.reconstruction import Reconstruction
    from ftray.worker.execution.executor import Executor
    from ftray.worker.objects.access import ObjectPlane
    from ftray.worker.objects.borrowing import Peers
    from ftray.worker.rpc.gcs_access import GcsAccess
    from ftray.worker.rpc.liveness import Liveness
    from ftray.worker.rpc.raylet_client import RayletClient
    from ftray.worker.submission.actor_submitter import ActorClient
    from ftray.worker.submission.cancellation import Canceller
    from ftray.worker.submission.placement_groups import Groups
    from ftray.worker.submission.recovery import Recovery
    from ftray.worker.submission.streams import Streams
    from ftray.worker.submission.task_manager import Outcomes
    from ftray.worker.submission.task_submitter import Submitter

log = logging.getLogger("ftray.worker")

IDLE_TICK_MS, IDLE_TICK_MAX_MS = 100, 800
"""Initial and maximum interval at which an idle process handles released references."""


class TaskContext:
    """The task running in the current thread or coroutine: the parent of the tasks it submits."""

    __slots__ = (
        "_prefix", "actor_id", "attempt", "cancelled", "counter", "function_name", "own_name", "place", "task_id",
    )  # fmt: skip

    def __init__(self, prefix: bytes, task_id: bytes, attempt: int = 0, name: str = "", actor_id: bytes = b"") -> None:
        self._prefix = prefix
        self.task_id = task_id
        self.counter = itertools.count().__next__
        self.attempt = attempt
        self.function_name = name
        self.actor_id = actor_id
        self.place = b""
        """The placement group in which the task runs, see `PushTask`."""
        self.cancelled = False
        """Cancellation was requested. The task may check this and stop."""

    def rename(self, name: str) -> None:
        """Sets the call's display name. `own_name` keeps the function's."""
        self.own_name = self.function_name
        self.function_name = name

    @property
    def prefix(self) -> bytes:
        """The prefix of its children's ids; hashed when the first child is made, since most tasks have none."""
        prefix = self._prefix
        if not prefix:
            prefix = self._prefix = children_prefix(self.task_id, self.attempt)
        return prefix


def task_context(task_id: bytes, attempt: int, name: str, actor_id: bytes = b"") -> TaskContext:
    """The context in which a task runs; its children's prefix is a hash of its id and attempt."""
    return TaskContext(b"", task_id, attempt, name, actor_id)


current_task: contextvars.ContextVar[TaskContext | None] = contextvars.ContextVar("ftray_task", default=None)


class Core:
    """The runtime state of one driver or worker. `worker_id` identifies it in the cluster."""

    objects: ObjectPlane
    outcomes: Outcomes
    submitter: Submitter
    actors: ActorClient
    liveness: Liveness
    peers: Peers
    streams: Streams
    raylet: RayletClient
    reconstruction: Reconstruction
    recovery: Recovery
    gcs: GcsAccess
    groups: Groups
    canceller: Canceller
    executor: Executor | None

    def __init__(
        self, config: Config, token: bytes, cluster_id: bytes, worker_id: bytes, endpoint: str, is_driver: bool
    ) -> None:
        self.config = config
        self.token = token
        self.cluster_id = cluster_id
        self.worker_id = worker_id
        self.endpoint = endpoint
        self.is_driver = is_driver
        self.lock = system.RLock()
        """Never taken recursively. An RLock tracks its owner, which `inside` needs."""
        self.inside: Callable[[], bool] = self.lock._is_owned  # type: ignore[attr-defined]
        """Whether this thread is already inside the runtime, interrupted by a user finaliser or signal handler. Every
        public API call checks this to avoid a self-deadlock."""
        self.reactor = Reactor(config, token, cluster_id, self.lock, "driver" if is_driver else "worker")
        self.table = ReferenceTable(worker_id)
        self.entries = self.table.entries
        self.states = ObjectTable(self.entries)
        self.released: deque[bytes] = deque()
        self.unviewed: deque[bytes] = deque()
        self.node_id = b""
        self.job_id = b""
        self.namespace = ""
        self.environment = ""
        """The packed runtime environment (JSON) that children inherit. In a driver, the job's."""
        self.raylet_endpoint = ""
        self.root_context = TaskContext(b"", b"")
        self.actor_place = b""
        """The placement group of the actor hosted here."""
        self.executor = None
        self.closed = False
        self.close_reason = ""
        self.sites: dict[bytes, str] | None = None
        """Where objects were created, for `ftray memory`; None unless `record_call_sites` is set."""
        self.log_sink: Callable[[Any], None] | None = None
        self.trace_sink: Callable[[bytes], None] | None = None
        """Receives event log lines, in a driver that traces."""
        self.on_let_go: Callable[[], None] | None = None
        """Called after effects such as freeing or forgetting objects, which an exiting worker may await."""
        self.callbacks = Callbacks(self)
        self.questions = Questions()
        self.exports = RecentExports()
        self._ticking = False
        self._idle_ms = IDLE_TICK_MS
        self._loop: Background | None = None

        self.adopt_config(config)

    def adopt_config(self, config: Config) -> None:
        """Applies the session's settings, which a driver receives when it registers."""
        self.config = config
        if config.record_call_sites and self.sites is None:
            self.sites = {}

    # --- entry points -----------------------------------------------------------------------------------------------

    def context(self) -> TaskContext:
        """The running task's context, or the root context."""
        return current_task.get() or self.root_context

    def place(self) -> bytes:
        """The caller's placement group, plus a trailing byte if it captures child tasks; or empty."""
        return self.context().place or self.actor_place

    def ask_node(self, what: str, arguments: dict[str, Any]) -> Any:
        """Answers a CLI query in a session that has no node."""
        raise LocalRayletDiedError("this session has no node")

    def drain(self) -> None:
        """Processes the releases that finalisers have queued, under the lock."""
        released = self.released
        if released:
            entries, release = self.entries, self.table.release
            while released:
                try:
                    object_id = released.popleft()
                except IndexError:
                    break
                entry = entries.get(object_id)
                if entry is not None:
                    entry.local -= 1
                    if not entry.local and not entry.contained:  # else a live object keeps it, as `release` would find
                        release(object_id, entry)
        if self.unviewed:
            self.objects.drop_views()
        if self.table.effects:
            self.run_effects()

    def settle(self) -> None:
        """Runs effects and flushes queued messages, under the lock."""
        if self.table.effects:
            self.run_effects()
        if self.submitter.dispatcher.lagging:
            self.submitter.say_demands()
        if self.reactor.dirty:
            self.reactor.flush_dirty()

    def run_effects(self) -> None:
        """Carries out what the reference table decided, under the lock."""
        table = self.table
        while table.effects:
            for effect in table.take_effects():
                if isinstance(effect, Freed):
                    self.objects.freed(effect.object_id, effect.entry)
                elif isinstance(effect, Forgot):
                    self.objects.forgot(effect.object_id, effect.entry)
                elif isinstance(effect, AddBorrower):
                    self.peers.add_borrower(effect.owner, effect.owner_endpoint, effect.object_ids)
                elif isinstance(effect, RemoveBorrower):
                    self.peers.remove_borrower(effect.owner, effect.owner_endpoint, effect.object_ids)
                elif isinstance(effect, PinAtOwner):
                    self.peers.pin_at_owner(effect.owner, effect.owner_endpoint, effect.object_ids)
                elif isinstance(effect, BorrowLost):
                    self.objects.borrow_lost(effect.object_id, effect.entry)
                elif isinstance(effect, AckReturns):
                    self.peers.ack_returns(effect.token)
                elif isinstance(effect, TaskMayReply) and self.executor is not None:
                    self.executor.replies.may_reply(effect.token)
        if self.on_let_go is not None:
            self.on_let_go()

    def tick_soon(self) -> None:
        """Schedules housekeeping every `recall_after_ms` while there is work, under the lock."""
        if not self._ticking and not self.closed:
            self._ticking = True
            self.reactor.call_later(self.config.recall_after_ms, self._tick)

    def _tick(self) -> None:
        self._ticking = False
        self.drain()
        busy = self.submitter.tick()
        self.settle()
        if busy:
            self._idle_ms = IDLE_TICK_MS
            self.tick_soon()
        elif self.entries and not self.closed:
            # Only references remain, which user code may release silently: poll with backoff.
            self._ticking = True
            self.reactor.call_later(self._idle_ms, self._tick)
            self._idle_ms = min(2 * self._idle_ms, IDLE_TICK_MAX_MS)

    # --- the background loop -----------------------------------------------------------------------------------------

    def start_loop(self) -> None:
        """Starts the thread that drives the reactor when no user thread does."""
        self._loop = Background(self.reactor)
        self._loop.start()

    def ask_loop(self, errand: Callable[[], object]) -> bool:
        """Runs a function in that thread. Safe anywhere, even in signal handlers. False if there is no thread."""
        return self._loop is not None and self._loop.ask(errand)

    def stop_loop(self) -> None:
        """Ends that thread and closes all links."""
        if self._loop is not None:
            self._loop.stop()
        self.callbacks.close()
        with self.lock:
            self.reactor.close()

    def check_entry(self) -> None:
        """Raises ReentrantCallError when the caller has interrupted the runtime in this thread."""
        if self.inside():
            raise ReentrantCallError("ftray was called from a finaliser or signal handler that had interrupted ftray")

    def check_open(self) -> None:
        """Raises LocalRayletDiedError when the session has ended under the caller."""
        if self.closed:
            raise LocalRayletDiedError(self.close_reason)

    def fail_all(self, error: Exception) -> None:
        """Fails every pending object with `error`, on node death or shutdown. Under the lock."""
        self.closed = True
        self.close_reason = str(error)
        self.raylet.fail_all(error)
        if self.is_driver:
            self.gcs.close()  # fails the requests that wait for it
        for object_id, entry in list(self.entries.items()):
            if entry.state is PENDING:
                self.states.fail(object_id, entry, error)


class _Process:
    def __init__(self) -> None:
        self.core: Core | None = None


process = system.process_local(_Process)


def set_core(core: Core | None) -> None:
    """Sets this process's core."""
    process.core = core


def get_core() -> Core:
    """This process's core. Raises NotInitializedError."""
    core = process.core
    if core is None:
        raise NotInitializedError(
            "ftray is not running in this process: call ftray.init() first (and not after ftray.shutdown(), "
            "nor in a child made by os.fork)"
        )
    return core


def core_or_none() -> Core | None:
    """This process's core, if there is one."""
    return process.core
