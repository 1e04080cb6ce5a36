"""The main loop of a worker: runs what its receiver has queued, in the main thread.

Role: shell. The main thread receives, runs and replies. Replies are written when nothing is queued, at 64 KB, or after
a millisecond of work. A background flush writes those that a long task would delay. The raylet can deliver them
too, if that task holds the GIL or crashes (`claims.py`).

Rejected: a thread per task (one handoff each).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ftray.base import system
from ftray.base.wire.messages import DEVICES_WANTED, CreateActor, ExitWorker, Message, PushActorTask, WorkerAssigned
from ftray.base.wire.task_messages import PauseOutput
from ftray.exceptions import ActorExit
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import block
from ftray.worker.execution.deferred_calls import DeferredCalls
from ftray.worker.execution.environment import JobSetup
from ftray.worker.execution.migration import Migration
from ftray.worker.execution.output_pauses import OutputPauses
from ftray.worker.execution.owned_state import OwnedState
from ftray.worker.execution.receiver import TaskReceiver, Termination
from ftray.worker.execution.replies import ReplySender
from ftray.worker.execution.results import ResultWriter
from ftray.worker.execution.shutdown import Shutdown
from ftray.worker.execution.state import WorkerState
from ftray.worker.execution.task_runner import TaskRunner
from ftray.worker.execution.usage_meter import SLOW_S, UsageMeter

FLUSH_BYTES = 65536
FLUSH_AFTER_S = 0.001
IDLE_EXIT = "idle"
"""The reason in `ExitWorker` that a worker may refuse."""


class Executor:
    """Dispatches tasks, actor calls and control messages."""

    def __init__(
        self,
        runtime: Runtime,
        state: WorkerState,
        receiver: TaskReceiver,
        runner: TaskRunner,
        results: ResultWriter,
        replies: ReplySender,
        owned: OwnedState,
        setup: JobSetup,
        migration: Migration,
        shutdown: Shutdown,
        deferred: DeferredCalls,
        create_actor: Callable[[CreateActor, bytes], None],
        is_lossless: Callable[[], bool],
        meter: UsageMeter,
        pauses: OutputPauses,
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._receiver = receiver
        self._runner = runner
        self._results = results
        self._replies = replies
        self._owned = owned
        self._setup = setup
        self._migration = migration
        self._shutdown = shutdown
        self._deferred = deferred
        self._create_actor = create_actor
        self._is_lossless = is_lossless
        self._meter = meter
        self._pauses = pauses
        runtime.features.on_worker_built(state)

    def run(self) -> None:
        """Returns when the worker must exit."""
        state = self._state
        receiver = self._receiver
        assigned = self._setup.assigned
        # `receiver.flush`, inlined below
        reactor = receiver.reactor
        flush_output = receiver.flush_output
        meter = self._meter
        last_flush = 0.0
        free_s = 0.0
        meter.begin()
        while not state.exit_reason:
            item = receiver.next()
            actor = state.actor
            if item is None:
                if actor is not None and actor.takes_over:
                    actor.serve()
                    continue
                flush_output()
                if reactor.dirty:
                    with reactor.lock:
                        reactor.flush_dirty()
                if receiver.disconnected:
                    receiver.report_disconnected()
                reactor.poll(-1)
                last_flush = 0.0
                free_s = system.perf_counter()
                continue
            link, message, payload = item
            if link is None:
                self._on_control(message, payload)
                free_s = system.perf_counter()
                continue
            if actor is None or actor.serial:
                if reactor.dirty and not receiver.flush_scheduled:
                    receiver.schedule_flush()
                receiver.active = True
                meter.latest = message
            if actor is None:
                if assigned.message is None:
                    block(self._runtime.reactor, assigned.waiter, None)
                self._runner.run(link, message, payload)
            elif state.cancelled and message.task_id in state.cancelled:
                self._replies.send_cancelled(link, message)  # before it arrived
            else:
                actor.dispatch(link, message, payload)
            now = system.perf_counter()
            if now >= meter.due_s or now - free_s > SLOW_S:
                meter.on_task_ended(message, free_s, now)
            free_s = now
            if last_flush == 0.0:
                last_flush = now
            if not receiver.pending or now - last_flush > FLUSH_AFTER_S or len(link.out) > FLUSH_BYTES:
                if receiver.disconnected:
                    receiver.report_disconnected()
                flush_output()
                with reactor.lock:
                    reactor.flush_dirty()
                last_flush = now

    def _on_control(self, message: Message | Termination, payload: bytes) -> None:
        state = self._state
        if isinstance(message, CreateActor):
            block(self._runtime.reactor, self._setup.assigned.waiter, None)
            self._shutdown.install()
            started_s = system.perf_counter()
            self._create_actor(message, payload)
            self._meter.on_actor_created(started_s)
        elif isinstance(message, WorkerAssigned):
            self._shutdown.install()
            self._setup.apply_environment(message)
            self._meter.begin()
        elif isinstance(message, ExitWorker):
            if message.reason == IDLE_EXIT and self._is_needed():
                return
            if message.only_lossless and not self._is_lossless():
                return
            if state.actor is not None:
                if message.moves:
                    state.actor.drop_queued()
                state.actor.finish()
                self._owned.wait_for_borrowed()
            state.migrating = message.moves
            state.exit_reason = state.exit_reason or message.reason or "asked to exit"
        elif isinstance(message, PauseOutput):
            self._pauses.wait_between_calls(message.owner)
        elif isinstance(message, Termination) and not self._deferred.postpone(message):
            assert state.actor is not None
            state.actor.finish()
            self._results.fail(message.link, message.call, ActorExit(), system.perf_counter(), False, "")

    def _is_needed(self) -> bool:
        """Whether others may need objects held here, in which case an idle worker stays."""
        with self._runtime.lock:
            self._runtime.process_releases()
            return bool(self._receiver.pending) or not self._owned.may_exit_idle()

    def on_exit_request(self, message: ExitWorker) -> None:
        """From the loop, under the runtime's lock. A drain overtakes the queued calls, and `now` the running ones."""
        state = self._state
        receiver = self._receiver
        if message.reason == DEVICES_WANTED:
            self._owned.are_devices_wanted = True
            if not state.exit_reason:
                state.retire(message.reason)
            receiver.wake()
        elif message.now or state.is_asleep:
            if not self._owned.reported and self._owned.is_borrowed():
                self._owned.report()  # the node must allow time for the ownership transfer
            state.exit_reason = state.exit_reason or message.reason
            state.migrating = message.moves
            with receiver.reactor.lock:
                receiver.pending.clear()
                started = {receiver.last_taken, *(task_id for task_id, _ in self._replies.deferred)}
                if state.actor is not None:
                    state.actor.drop_queued()
                    started.update(state.actor.running())
            if message.moves:
                self._migration.return_calls(started)
            self._shutdown.force_exit()
        elif message.moves:
            receiver.put_back((None, message, b""))
            receiver.wake()
        else:
            receiver.post(message)

    def answer_next(self, method: str, answer: Callable[[], object]) -> None:
        """Like `answer_queued`, for the next call only. A running method calls it, and both replies leave together."""
        pending = self._receiver.pending
        with self._receiver.reactor.lock:
            if self._deferred.backlogs or not pending:
                return
            link, message, _ = pending[0]
            if link is None or message.method != method:
                return
            pending.popleft()
        self._results.succeed(link, message, answer(), system.perf_counter(), False)

    def answer_queued(self, answers: Mapping[str, Callable[[], object]]) -> None:
        """Replies to the queued calls of some of an actor's methods, in order and without running them. `answers` has
        the function that gives the reply for each of these methods. From any thread."""
        if self._deferred.backlogs:
            return  # Earlier calls wait there, so the replies would be out of order.
        receiver = self._receiver
        calls = receiver.remove(lambda _, push: isinstance(push, PushActorTask) and push.method in answers)
        if receiver.pending:
            receiver.wake()  # the sockets no longer signal the messages read here
        for link, message in calls:
            self._results.succeed(link, message, answers[message.method](), system.perf_counter(), False)
        if calls:
            receiver.flush_channels()
