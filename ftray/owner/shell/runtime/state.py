"""What all components of an owner's shell share: identity, settings, lock, reactor, features and `OwnerState`.

Role: shell. `Runtime` refers to no component. A component reaches those above it only through effects and `Shell`.

Rules: no code blocks, calls user code or serialises under `lock`. Each entry from a user thread begins with
`process_releases` and ends with `flush`. Finalisers only append to `released` and `unviewed`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Protocol

from ftray.base import system
from ftray.base.backoff import Backoff
from ftray.base.config import Config
from ftray.base.wire.internal_errors import end_worker, log_error
from ftray.base.wire.reactor import Reactor
from ftray.exceptions import LocalRayletDiedError, NotInitializedError, ReentrantCallError
from ftray.owner.features import Features, Resume
from ftray.owner.references.table import ReferenceTable
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.current_directory import CurrentDirectory, current_directory
from ftray.owner.shell.runtime.waiting import Answer, block
from ftray.owner.state import OwnerState

if TYPE_CHECKING:
    from ftray.base.wire.background import BackgroundLoop

IDLE_TICK_MS = Backoff(100.0, 800.0)
"""Initial and maximum interval at which an idle process handles released references."""
CLOSED_CHECK_S = 0.5


class Shell(Protocol):
    """What components need from the `Owner` that has built them. All of it runs under the lock unless noted."""

    def run_effects(self) -> None:
        """Carries out the queued effects. Inside an effect, it leaves them to the running loop."""

    def defer(self, work: Callable[[], object]) -> None:
        """Runs `work` in a callback thread, outside the lock."""

    def describe(self, object_id: bytes) -> str:
        """Says why an object is not ready."""

    def lacks_machines(self) -> bool:
        """Whether a task, an actor or a placement group fits no live node."""

    def drop_views(self) -> None:
        """Unpins the stored objects in `Runtime.unviewed`."""

    def awaits_finalisers(self) -> bool:
        """Whether user code may silently release more than references: views, or much exported code."""

    def send_demands(self) -> None:
        """Reports changed lease demand to the raylet."""

    def tick(self) -> bool:
        """Does periodic work, and returns whether more remains."""

    def on_fork(self) -> None:
        """Ends the session in a child that user code has forked. Not under the lock."""


class Runtime:
    """The shared state of one driver or worker. It has no identity and no descriptors until `begin`."""

    worker_id: bytes
    """Identifies the process in the cluster."""
    endpoint: str

    def __init__(
        self,
        shell: Shell,
        config: Config,
        token: bytes,
        cluster_id: bytes,
        is_driver: bool,
        tls_dir: str = "",
        table: ReferenceTable | None = None,
    ) -> None:
        self.config = config
        self.cluster_id = cluster_id
        self.is_driver = is_driver
        self.lock = system.RLock()
        """Never taken recursively. An RLock tracks its owner, which `inside` needs."""
        self.inside: Callable[[], bool] = self.lock._is_owned  # type: ignore[attr-defined]
        """Whether this thread is already inside the runtime, interrupted by a user finaliser or signal handler. Every
        public API call checks this to avoid a self-deadlock."""
        name, policy = ("driver", log_error) if is_driver else ("worker", end_worker)
        self.reactor = Reactor(config, token, cluster_id, self.lock, name, tls_dir, opened=False, policy=policy)
        self.shell = shell
        self.run_effects = shell.run_effects
        self.features = Features()
        self.table = table or ReferenceTable(b"")
        self.state = OwnerState(config, self.table, self.features)
        self.effects = self.state.effects
        self.entries = self.table.entries
        self.states = self.state.objects
        self.released: deque[bytes] = deque()
        self.unviewed: deque[bytes] = deque()
        self.awaiting: dict[Callable[[], None], tuple[bytes, TaskContext]] = {}
        """The functions that wake the coroutines which await references, so that one can take an errand."""
        self.node_id = b""
        self.job_id = b""
        self.namespace = ""
        self.environment = ""
        """The packed runtime environment (JSON) that children inherit. In a driver, the job's."""
        self.directory = CurrentDirectory()
        self.raylet_endpoint = ""
        self.root_context = TaskContext(b"", b"")
        self.actor_place = b""
        """The placement group of the actor hosted here."""
        self.is_successor = False
        """This process has replaced an owner that has exited or crashed."""
        self.is_leaving = False
        """This process exits, and what a successor would know of its objects no longer changes."""
        self.waits = 0
        """How often the program has called `get` or `wait`."""
        self.cluster_used = False
        """Set by each call of the API that reads or changes the cluster. A durable actor clears it before a method."""
        self.generation = 0
        """Above 0 if a process with this id has crashed."""
        self.detached = False
        """This worker hosts a detached actor."""
        self.closed = False
        self.close_reason = ""
        self.ticking = False
        self._idle_ms = IDLE_TICK_MS.first
        self._loop: BackgroundLoop | None = None

    @property
    def token(self) -> bytes:
        return self.reactor.token

    def begin(self, worker_id: bytes, endpoint: str) -> None:
        """Makes this the runtime of the calling process. Raises OSError."""
        self.worker_id = self.table.worker_id = worker_id
        self.endpoint = endpoint
        self.directory.home = current_directory()
        self.reactor.open()

    def add_lock(self, lock: system.RLock) -> None:
        """A thread that holds `lock` also counts as `inside` the runtime."""
        inside, holds = self.inside, lock._is_owned  # type: ignore[attr-defined]
        self.inside = lambda: inside() or holds()

    def context(self) -> TaskContext:
        """The running task's context, or the root context."""
        return current_task.get() or self.root_context

    def place(self) -> bytes:
        """The caller's placement group, plus a trailing byte if it captures child tasks; or empty."""
        return self.context().place or self.actor_place

    def process_releases(self) -> None:
        """Processes the releases that finalisers have queued, under the lock."""
        if self.released:
            self.table.remove_locals(self.released)
        if self.unviewed:
            self.shell.drop_views()
        if self.effects:
            self.run_effects()

    def dispatch(self) -> None:
        """Ends an event that may have changed which tasks can start, under the lock."""
        self.state.settle()
        if self.effects:
            self.run_effects()

    def flush(self) -> None:
        """Runs effects and flushes queued messages, under the lock."""
        if self.effects:
            self.run_effects()
        self.shell.send_demands()
        if self.reactor.dirty:
            self.reactor.flush_dirty()

    def wait_if_held_back(self, holds_back: Callable[[Resume], bool], timeout_s: float | None = None) -> bool:
        """Asks one of the features' `holds_back` questions, and blocks until the feature resumes or the session ends.
        Returns False if the timeout passes first. Not under the lock."""
        answer = Answer()
        deadline = inf if timeout_s is None else system.monotonic() + timeout_s
        self.check_entry()
        with self.lock:
            is_held = holds_back(partial(answer.give, None))
            self.flush()
        while is_held and not self.closed:
            if (left_s := deadline - system.monotonic()) <= 0:
                return False
            is_held = not block(self.reactor, answer.waiter, min(left_s, CLOSED_CHECK_S))
        return True

    def tick_soon(self) -> None:
        """Schedules housekeeping every `recall_after_ms` while there is work, under the lock."""
        if not self.ticking and not self.closed:
            self.ticking = True
            self.reactor.call_later(self.config.recall_after_ms, self._tick)

    def _tick(self) -> None:
        self.ticking = False
        self.process_releases()
        busy = self.shell.tick()
        self.flush()
        if busy:
            self._idle_ms = IDLE_TICK_MS.first
            self.tick_soon()
        elif (self.entries or self.shell.awaits_finalisers()) and not self.closed:
            # What remains is only what user code may release silently: poll with backoff.
            self.ticking = True
            self.reactor.call_later(self._idle_ms, self._tick)
            self._idle_ms = IDLE_TICK_MS.after(self._idle_ms)

    # --- the background loop -----------------------------------------------------------------------------------------

    def start_loop(self, loop: BackgroundLoop) -> None:
        """Starts the thread that drives the reactor when no user thread does."""
        self._loop = loop
        loop.start()

    def run_in_loop(self, callback: Callable[[], object]) -> bool:
        """Runs a function in that thread. Safe anywhere, even in signal handlers. False if there is no thread."""
        return self._loop is not None and self._loop.ask(callback)

    def stop_loop(self) -> None:
        """Ends that thread and closes all links."""
        if self._loop is not None:
            self._loop.stop()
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


class _Current:
    runtime: Runtime | None = None


current = system.process_local(_Current)
"""The runtime of this process's session."""


def not_initialized() -> NotInitializedError:
    return NotInitializedError(
        "ftray is not running in this process: call ftray.init() first (and not after ftray.shutdown(), "
        "nor in a child made by os.fork)"
    )
