"""The operations through which an actor's mode receives, runs and answers calls.

Role: shell, in the actor's worker. Operations on the path of every call are bound methods of the executing components,
so the interface adds no call.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from ftray.base import system
from ftray.base.serialization.errors import readable
from ftray.base.wire.messages import PushActorTask
from ftray.base.wire.reactor import Link
from ftray.owner.shell.runtime.callbacks import Callbacks
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.coroutines import in_thread
from ftray.owner.shell.runtime.fork_guard import end_child
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.actor_host.marking import LoadCall
from ftray.worker.execution.arguments import ArgumentLoader
from ftray.worker.execution.deferred_calls import DeferredCalls
from ftray.worker.execution.generators import GeneratorRunner
from ftray.worker.execution.printing import OutputCapture
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.replies import ReplySender
from ftray.worker.execution.results import ResultWriter
from ftray.worker.execution.state import WorkerState

READ_AHEAD_MAX = 64
"""Maximum task channel reads when searching for a call to cancel."""


class ActorHost:
    """All that a mode may use of its worker."""

    def __init__(
        self,
        runtime: Runtime,
        state: WorkerState,
        receiver: TaskReceiver,
        arguments: ArgumentLoader,
        results: ResultWriter,
        replies: ReplySender,
        generators: GeneratorRunner,
        deferred: DeferredCalls,
        callbacks: Callbacks,
        force_exit: Callable[[], None],
        output: OutputCapture,
    ) -> None:
        self.runtime = runtime
        self._receiver = receiver
        self._arguments = arguments
        self._callbacks = callbacks
        self.state = state
        self.deferred = deferred
        self.next_call = receiver.next
        self.put_back = receiver.put_back
        self.fileno = receiver.reactor.events_fileno
        self.poll = receiver.poll
        self.wake = receiver.wake
        self.load_arguments: LoadCall = arguments.load_call
        self.succeed = results.succeed
        self.fail = results.fail
        self.stream = generators.arun
        self.reply_cancelled = replies.send_cancelled
        self.flush = receiver.flush
        self.schedule_flush = receiver.schedule_flush
        self.force_exit = force_exit
        self.detached = False
        self.wrap_method: Callable[[Any, str, Callable[..., Any]], Callable[..., Any]] | None = None
        """Set by a feature. It gets the instance, and a method's name and function, and returns what is called."""
        self._output = output

    def on_detached_call(self, link: Link, context: TaskContext, now_s: float) -> None:
        """Attributes the output of a detached actor's call to its caller's job."""
        job_id = link.peer.job_id
        self._output.on_detached_call(context, b"" if job_id == self.runtime.job_id else job_id, now_s)

    def set_reader_thread(self) -> None:
        """The calling thread reads the task channels from now on."""
        self._receiver.reader_thread = system.get_ident()

    def set_flush_interval(self, interval_ms: int) -> None:
        self._receiver.flush_interval_ms = interval_ms

    async def load_arguments_in_thread(
        self, message: PushActorTask, payload: Any
    ) -> tuple[list[Any], dict[str, Any], bool]:
        load = partial(self.load_arguments, message, payload, self.deferred.closed)
        return await in_thread(self._callbacks, load, partial(self._arguments.release, message))

    def remove_call(self, task_id: bytes) -> tuple[Link, PushActorTask] | None:
        """Removes a call that `next_call` has not returned yet, even if it is still unread."""
        self._receiver.handle_events(READ_AHEAD_MAX)
        removed = self._receiver.remove(lambda _, push: push.task_id == task_id)
        self.wake()  # this read consumed the reader thread's readiness event
        for _, superseded in removed[:-1]:
            self.drop_call(superseded)
        return removed[-1] if removed else None

    def drop_call(self, message: PushActorTask) -> None:
        """Forgets a call that gets no reply."""
        self._receiver.unanswered.pop(id(message), None)

    def call_later(self, delay_s: float, function: Callable[[], None]) -> None:
        """Schedules a function in the service loop."""
        with self.runtime.lock:
            self.runtime.reactor.call_later(delay_s * 1000.0, function)


def exit_uncleanly(state: WorkerState, error: BaseException) -> bool:
    """If the exception is `sys.exit` with a non-zero code, makes the process end like a crash and returns True. No
    reply is sent, so the call is retried if allowed, and the actor restarts."""
    error = readable(error)
    if not isinstance(error, SystemExit) or error.code is None or error.code == 0:
        return False
    if state.forked:
        end_child(error)
    if not isinstance(error.code, int):
        print(error.code, file=sys.stderr)  # as the interpreter does
    state.exit_code = error.code & 0xFF or 1 if isinstance(error.code, int) else 1
    state.exit_reason = f"a method called sys.exit({error.code!r})"
    return True
