"""What a worker is running, which actor it hosts, and whether it is exiting.

Role: shell, in workers. The executing components and the public API share `WorkerState`. Its fields are plain, and any
thread may read them.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from typing import Any, Protocol

from ftray.base import system
from ftray.base.wire.messages import ActorCreation, PushActorTask, PushTask
from ftray.base.wire.reactor import Link
from ftray.owner.shell.runtime.context import TaskContext, current_task

Push = PushTask | PushActorTask


class ActorMode(Protocol):
    """Runs the calls of the hosted actor: serially, in threads, or in event loops."""

    serial: bool
    """`dispatch` runs the call in the main thread."""
    takes_over: bool
    """`serve` is called instead of waiting for arrivals."""

    @property
    def instance(self) -> Any: ...

    @property
    def has_queued(self) -> bool:
        """Whether a dispatched call waits to start."""

    def dispatch(self, link: Link, message: Any, payload: Any) -> None:
        """Runs or schedules a call."""

    def serve(self) -> None:
        """Receives and runs calls until the worker exits or has a control message."""

    def finish(self) -> None:
        """Waits for all dispatched calls."""

    def release(self) -> None:
        """Drops the instance when the worker exits, so that its finalisers run."""

    def running(self) -> Iterable[bytes]:
        """Calls that have started and have no reply yet. From any thread."""

    def drop_queued(self) -> None:
        """Drops the calls that have not started. From any thread."""

    def cancel(self, task_id: bytes) -> bool:
        """Cancels a call, under the runtime's lock, in the loop's thread. False if it has not arrived or has ended.

        A queued call is answered as cancelled. A coroutine is cancelled. A synchronous call only gets a flag
        (`TaskContext.cancelled`).
        """


class WorkerView(Protocol):
    """The part of `WorkerState` that the public API uses. Local mode has one for each task and actor."""

    @property
    def actor(self) -> object | None: ...
    @property
    def actor_class(self) -> Any: ...
    @property
    def actor_id(self) -> bytes: ...
    @property
    def incarnation(self) -> int: ...
    @property
    def is_restart(self) -> bool: ...
    @property
    def creation(self) -> ActorCreation | None: ...
    @property
    def cancelled(self) -> Container[bytes]: ...
    def request_exit(self, reason: str) -> None: ...


class WorkerState:
    """Created in the main thread. `wake` wakes the thread that reads the task channels."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self.main_thread = system.get_ident()
        self.payload = b""
        """The payload of the running task, if that has reference arguments."""
        self.running: PushTask | None = None
        self.context: TaskContext | None = None
        """That of the latest task, or of the latest call of an actor that runs one at a time."""
        self.announces_returns = False
        """Whether even a first attempt needs `before_call_returns`."""
        self.link: Link | None = None
        """The channel from the owner of the running task, or of the last one."""
        self.started: dict[bytes, float] = {}
        """The running tasks and calls, and their start by `perf_counter`."""
        self.cancelled: set[bytes] = set()
        """Tasks and calls here that their owners have cancelled, until they are answered."""
        self.dead_owners: set[bytes] = set()
        """Tasks still read from their channels are not run."""
        self.actor: ActorMode | None = None
        self.actor_class: Any = None
        self.actor_id = b""
        self.incarnation = 0
        self.is_restart = False
        self.creation: ActorCreation | None = None
        self.stateless = False
        """A durable actor has found no saved state, and has not saved one yet."""
        self.forked = False
        """This is a child that user code has forked. It must not reply."""
        self.is_asleep = False
        """An actor waits for a call that needs it, before it loads its class. It has nothing to lose by an exit."""
        self.footprints: dict[bytes, tuple[bytes, bytes]] = {}
        """The `TaskReturns.footprint` of a task that has returned, until its reply is queued."""
        self.last_task = False
        """The worker exits after the next reply: its function has reached `max_calls`."""
        self.exit_reason = ""
        """Why the worker is exiting; empty while it is not."""
        self.exiting_call = b""
        """The call that has asked for the exit. It may still be unwinding in another thread."""
        self.exit_code = 0
        """Non-zero means an unclean exit, after which an actor may be restarted."""
        self.lingers = False
        """The exit is voluntary, so it waits until others no longer need what this worker owns."""
        self.migrating = False
        """The actor is restarting on another node."""
        self.calls_returned = False
        """The actor's callers know that it moves, and read no later reply. Access it under the channels' lock."""
        self.muted = False
        """The exit is deciding what a successor takes over. Calls that still run send nothing more. Set under the
        runtime's and the channels' lock."""

    def request_exit(self, reason: str) -> None:
        """Makes the worker exit after the running task. An earlier reason stands. From any thread."""
        if (context := current_task.get()) is not None:
            self.exiting_call = context.task_id
        self.exit_reason = self.exit_reason or reason
        self._wake()

    def retire(self, reason: str) -> None:
        """Makes the worker exit voluntarily after the current reply."""
        self.lingers = True
        self.exit_reason = reason
