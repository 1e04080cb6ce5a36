"""The worker's side of task cancellation. For the owner's side, see `owner/shell/submission/cancellation.py`.

Role: shell, under the runtime's lock. The worker drops a cancelled task that has not started, interrupts a running one
(`task_interrupts.py`), or, with `force`, dies with it.

Rules:
- The push must precede the cancellation, so the worker reads its task channels before it acts. If the push is still
  late (another node), the worker remembers the id for `EXPIRY_MS`.
- A worker kills itself for a forced cancellation only while it runs that task, after it has cancelled the task's
  children and sent its raylet the reason.
- A worker that owns objects held by others is interrupted first, and notifies the owner, which then waits longer. The
  worker dies only if the task has not ended within `GRACE_MS`.
"""

from __future__ import annotations

import signal

from ftray.base import system
from ftray.base.wire.messages import CancelTask, KillWorker, PushTask, StreamRead, TaskFailed, WorkerIdle
from ftray.base.wire.reactor import Alarm
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.cancellation import TaskCanceller
from ftray.owner.tasks.streams import DROPPED
from ftray.worker.execution.deferred_calls import DeferredCalls
from ftray.worker.execution.functions import FunctionCache
from ftray.worker.execution.generators import GeneratorRunner
from ftray.worker.execution.owned_state import OwnedState
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.replies import ReplySender
from ftray.worker.execution.state import WorkerState
from ftray.worker.execution.task_interrupts import TaskInterrupts

GRACE_MS = 200.0
"""How long an interrupted task may take to end, in a worker that owns objects held by others."""
EXPIRY_MS = 10_000.0
"""How long a worker remembers the cancellation of a task that it does not have."""
RETRY_MS = (1.0, 5.0, 50.0, 500.0)
"""Retry delays for finding an actor call to cancel."""
POLL_MS = 5.0
OWNER_GONE = "the owner of its task is gone"
KILL_WAIT_S = 2.0
KILL_TRIES = 50
KILL_RETRY_MS = 2.0
ATTEMPTS_MAX = 1 << 20
"""The search for a task's children takes a hash for each attempt, and the number of those comes from a peer."""


class CancelHandler:
    """Drops, interrupts or kills cancelled tasks."""

    def __init__(
        self,
        runtime: Runtime,
        state: WorkerState,
        receiver: TaskReceiver,
        replies: ReplySender,
        generators: GeneratorRunner,
        owned: OwnedState,
        interrupts: TaskInterrupts,
        functions: FunctionCache,
        raylet: RayletClient,
        peers: Peers,
        canceller: TaskCanceller,
        deferred: DeferredCalls,
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._receiver = receiver
        self._replies = replies
        self._deferred = deferred
        self._generators = generators
        self._owned = owned
        self._interrupts = interrupts
        self._functions = functions
        self._raylet = raylet
        self._peers = peers
        self._canceller = canceller
        self._requests: dict[bytes, tuple[CancelTask, bytes]] = {}
        self._flush_alarm = Alarm(runtime.reactor, self._flush)

    def on_cancel(self, message: CancelTask, owner: bytes) -> None:
        """Queues an owner's cancellation. A batch is handled with one scan of the task queue."""
        before = self._requests.get(message.task_id)
        if before is not None:
            message.force |= before[0].force
            message.recursive |= before[0].recursive
        if not self._requests:
            self._runtime.reactor.call_later(0, self._process)
        self._requests[message.task_id] = (message, owner)

    def on_owner_dead(self, owner: bytes) -> None:
        """The running task's owner is dead: ends the task as if force-cancelled, and frees this worker."""
        self._state.dead_owners.add(owner)  # first: a task that starts now sees it, or is seen below
        self._receiver.remove(lambda link, _: link.peer.worker_id == owner)
        running = self._state.running
        if running is None:
            self._raylet.send(WorkerIdle())
        elif not self._owned.is_borrowed():
            self._raylet.send(KillWorker(self._runtime.worker_id, OWNER_GONE))
        else:
            self._canceller.cancel_children(running.task_id, min(running.attempt, ATTEMPTS_MAX), True)
            self._interrupts.interrupt(running.task_id, running.attempt)
            deadline_ms = self._runtime.reactor.now_ms() + GRACE_MS

            def check() -> None:
                if self._state.running is not running:
                    self._raylet.send(WorkerIdle())
                elif self._runtime.reactor.now_ms() < deadline_ms:
                    self._runtime.reactor.call_later(POLL_MS, check)
                else:
                    self._raylet.send(KillWorker(self._runtime.worker_id, OWNER_GONE))

            self._runtime.reactor.call_later(POLL_MS, check)
        self._runtime.flush()

    def _process(self) -> None:
        requests, self._requests = self._requests, {}
        # Mark as cancelled first, then search. The main thread uses the opposite order (`TaskRunner.run`).
        self._state.cancelled.update(requests)
        self._deferred.on_cancelled(requests)
        parents = [(task_id, message) for task_id, (message, _) in requests.items() if message.recursive]
        dropped = self._receiver.remove(lambda _, push: push.task_id in requests)
        if self._receiver.pending:
            self._receiver.wake()
        for task_id, attempt in [key for key in tuple(self._generators.active) if key[0] in requests]:
            self._generators.on_stream_read(StreamRead(task_id, attempt, DROPPED))  # stops the generator
        for link, push in dropped:
            requests.pop(push.task_id, None)  # several attempts of a task may be queued
            self._replies.send_cancelled(link, push)
        for task_id, (message, owner) in requests.items():
            self._cancel_unqueued(task_id, message, owner)
        for task_id, message in parents:  # after the parent: they would wake it if it waits for them
            self._canceller.cancel_children(task_id, min(message.attempt, ATTEMPTS_MAX), message.force)
        self._flush()
        self._runtime.flush()

    def _flush(self) -> None:
        """Writes queued replies, including what the sockets do not accept at once, because the main thread may stay
        busy."""
        if self._receiver.flush_nowait():
            self._flush_alarm.set(POLL_MS)

    def _cancel_unqueued(self, task_id: bytes, message: CancelTask, owner: bytes) -> None:
        if self._state.actor is not None:
            self._cancel_call(task_id, 0)
            return
        running = self._state.running
        if running is None or running.task_id != task_id:
            if message.stale:
                self._state.cancelled.discard(task_id)
            else:
                self._expire_later(task_id)
            if message.force:
                self._report_absent(task_id, owner)
        elif message.force:
            grace_ms = 0.0
            if self._owned.is_borrowed():
                grace_ms = GRACE_MS
                self._owned.report()
                self._interrupts.interrupt(task_id, running.attempt)
            self._runtime.reactor.call_later(grace_ms, lambda: self._kill_worker(running, owner, 0))
        else:
            self._interrupts.interrupt(task_id, running.attempt)

    def _cancel_call(self, task_id: bytes, tries: int) -> None:
        """Cancels an actor call. One unknown to the mode has been answered, or is between the queue and the mode."""
        if self._state.actor is None or self._state.actor.cancel(task_id):
            return
        if tries == len(RETRY_MS):
            self._expire_later(task_id)
            return

        def retry() -> None:
            if task_id in self._state.cancelled:  # still unanswered
                self._cancel_call(task_id, tries + 1)
                self._flush()

        self._runtime.reactor.call_later(RETRY_MS[tries], retry)

    def _expire_later(self, task_id: bytes) -> None:
        """Expires the cancellation of a task that has ended or not yet arrived."""

        def expire() -> None:
            running = self._state.running
            if running is None or running.task_id != task_id:
                self._state.cancelled.discard(task_id)

        self._runtime.reactor.call_later(EXPIRY_MS, expire)

    def _report_absent(self, task_id: bytes, owner: bytes) -> None:
        """Reports the task absent. If it ran here, the owner still expects its reply (sent, or awaiting borrows)."""
        reactor = self._receiver.reactor
        with reactor.lock:
            for link in reactor.links.values():
                if link.peer is not None and link.peer.worker_id == owner:
                    link.send(TaskFailed(task_id, 0, cancelled=True, absent=True))

    def _kill_worker(self, running: PushTask, owner: bytes, tries: int) -> None:
        """Kills this process for a forced cancellation. No further reply is sent."""
        if tries < KILL_TRIES and any(link.out for link in self._peers.outgoing.values()):
            # Notify the task's children first, on links that may still be connecting.
            self._runtime.reactor.call_later(KILL_RETRY_MS, lambda: self._kill_worker(running, owner, tries + 1))
            return
        with self._receiver.reactor.lock:
            if self._state.running is running:
                self._receiver.reactor.flush_dirty()
                reason = f"{self._functions.task_name(running)} was cancelled with force"
                self._raylet.send(KillWorker(self._runtime.worker_id, reason))
                self._runtime.flush()
                system.sleep(KILL_WAIT_S)
                system.kill(system.getpid(), signal.SIGKILL)
        self._report_absent(running.task_id, owner)  # it has ended: the reply is on its way
        self._flush()
