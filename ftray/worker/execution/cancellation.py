"""The worker's side of task cancellation. For the owner's side, see `worker/submission/cancellation.py`.

Role: shell, under the core's lock. The worker drops a cancelled task that has not started, interrupts a running one
(`interrupts.py`), or, with `force`, dies with it.

Rules:
- The push must precede the cancellation, so the worker reads its task channels before it acts. If the push is still
  late (another node), the worker remembers the id for `FORGET_MS`.
- A worker kills itself for a forced cancellation only while it runs that task, after it has cancelled the task's
  children and sent its raylet the reason.
- A worker that owns objects held by others is interrupted first, and notifies the owner, which then waits longer. The
  worker dies only if the task has not ended within `GRACE_MS`.
"""

from __future__ import annotations

import signal
from typing import TYPE_CHECKING

from ftray import system
from ftray.ownership.streams import DROPPED
from ftray.wire.messages import CancelTask, KillWorker, PushActorTask, PushTask, StreamRead, TaskFailed, WorkerFree

if TYPE_CHECKING:
    from ftray.wire.reactor import Link
    from ftray.worker.execution.executor import Executor

GRACE_MS = 200.0
"""How long an interrupted task may take to end, in a worker that owns objects held by others."""
FORGET_MS = 10_000.0
"""How long a worker remembers the cancellation of a task that it does not have."""
LOOK_AGAIN_MS = (1.0, 5.0, 50.0, 500.0)
"""Retry delays for finding an actor call to cancel."""
DRAIN_MS = 5.0
OWNER_GONE = "the owner of its task is gone"
KILL_WAIT_S = 2.0
DIE_TRIES = 50
DIE_PAUSE_MS = 2.0


class WorkerCancels:
    """The worker's side: drops, interrupts or kills cancelled tasks."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor
        self._asked: dict[bytes, tuple[CancelTask, bytes]] = {}
        self._draining = False

    def take(self, message: CancelTask, owner: bytes) -> None:
        """Queues an owner's cancellation. A batch is handled with one scan of the task queue."""
        before = self._asked.get(message.task_id)
        if before is not None:
            message.force |= before[0].force
            message.recursive |= before[0].recursive
        if not self._asked:
            self.executor.core.runtime.reactor.call_later(0, self._act)
        self._asked[message.task_id] = (message, owner)

    def abandon(self, owner: bytes) -> None:
        """The running task's owner is dead: ends the task as if force-cancelled, and frees this worker."""
        executor = self.executor
        core, reactor = executor.core, executor.reactor
        executor.abandoned.add(owner)  # first: a task that starts now sees it, or is seen below
        with reactor.lock:
            reactor.handle(reactor.poll_events(0, 64))
            left = [item for item in executor.pending if item[0] is None or item[0].peer.worker_id != owner]
            executor.pending.clear()
            executor.pending.extend(left)
        running = executor.running
        if running is None:
            core.raylet.send(WorkerFree())
        elif not executor.replies.owning.owns():
            core.raylet.send(KillWorker(core.runtime.worker_id, OWNER_GONE))
        else:
            core.canceller.cancel_children(running.task_id, running.attempt, True)
            executor.interrupts.interrupt(running.task_id)
            deadline_ms = core.runtime.reactor.now_ms() + GRACE_MS

            def look() -> None:
                if executor.running is not running:
                    core.raylet.send(WorkerFree())
                elif core.runtime.reactor.now_ms() < deadline_ms:
                    core.runtime.reactor.call_later(DRAIN_MS, look)
                else:
                    core.raylet.send(KillWorker(core.runtime.worker_id, OWNER_GONE))

            core.runtime.reactor.call_later(DRAIN_MS, look)
        core.runtime.flush()

    def _act(self) -> None:
        executor = self.executor
        core = executor.core
        reactor = executor.reactor
        asked, self._asked = self._asked, {}
        # Mark as cancelled first, then search. The main thread uses the opposite order (`execute`).
        executor.cancelled.update(asked)
        parents = [(task_id, message) for task_id, (message, _) in asked.items() if message.recursive]
        dropped: list[tuple[Link, PushTask | PushActorTask]] = []
        with reactor.lock:
            reactor.handle(reactor.poll_events(0, 64))
            keep = []
            while executor.pending:
                item = executor.pending.popleft()
                link, push, _payload = item
                if link is not None and push.task_id in asked:
                    dropped.append((link, push))
                else:
                    keep.append(item)
            executor.pending.extend(keep)
            if keep:
                executor.wake()
        generators = executor.replies.generators
        for task_id, attempt in [key for key in tuple(generators.flows) if key[0] in asked]:
            generators.told(StreamRead(task_id, attempt, DROPPED))  # stops the generator
        for link, push in dropped:
            del asked[push.task_id]
            executor.replies.cancelled(link, push)
        for task_id, (message, owner) in asked.items():
            self._not_pending(task_id, message, owner)
        for task_id, message in parents:  # after the parent: they would wake it if it waits for them
            core.canceller.cancel_children(task_id, message.attempt, message.force)
        self._flush()
        core.runtime.flush()

    def _flush(self) -> None:
        """Writes queued replies, including what the sockets do not accept at once, because the main thread may stay
        busy."""
        reactor = self.executor.reactor
        with reactor.lock:
            reactor.flush_dirty()
            if not any(link.writing for link in reactor.links.values()):
                return
            reactor.handle(reactor.poll_events(0, 64))
        if not self._draining:
            self._draining = True
            self.executor.core.runtime.reactor.call_later(DRAIN_MS, self._drain)

    def _drain(self) -> None:
        self._draining = False
        self._flush()

    def _not_pending(self, task_id: bytes, message: CancelTask, owner: bytes) -> None:
        executor = self.executor
        if executor.actor is not None:
            self._cancel_call(task_id, 0)
            return
        running = executor.running
        if running is None or running.task_id != task_id:
            if message.stale:
                executor.cancelled.discard(task_id)
            else:
                self._forget_later(task_id)
            if message.force:
                self._say_not_here(task_id, owner)
        elif message.force:
            core = executor.core
            grace_ms = 0.0
            if executor.replies.owning.owns():
                grace_ms = GRACE_MS
                executor.replies.owning.say()
                executor.interrupts.interrupt(task_id)
            core.runtime.reactor.call_later(grace_ms, lambda: self._die(running, owner, 0))
        else:
            executor.interrupts.interrupt(task_id)

    def _cancel_call(self, task_id: bytes, tries: int) -> None:
        """Cancels an actor call. One unknown to the mode has been answered, or is between the queue and the mode."""
        executor = self.executor
        core = executor.core
        if executor.actor is None or executor.actor.cancel(executor, task_id):
            return
        if tries == len(LOOK_AGAIN_MS):
            self._forget_later(task_id)
            return

        def again() -> None:
            if task_id in executor.cancelled:  # still unanswered
                self._cancel_call(task_id, tries + 1)
                self._flush()

        core.runtime.reactor.call_later(LOOK_AGAIN_MS[tries], again)

    def _forget_later(self, task_id: bytes) -> None:
        """Expires the cancellation of a task that has ended or not yet arrived."""
        executor = self.executor

        def forget() -> None:
            running = executor.running
            if running is None or running.task_id != task_id:
                executor.cancelled.discard(task_id)

        executor.core.runtime.reactor.call_later(FORGET_MS, forget)

    def _say_not_here(self, task_id: bytes, owner: bytes) -> None:
        """Reports the task absent. If it ran here, the owner still expects its reply (sent, or awaiting borrows)."""
        reactor = self.executor.reactor
        with reactor.lock:
            for link in reactor.links.values():
                if link.peer is not None and link.peer.worker_id == owner:
                    link.send(TaskFailed(task_id, 0, cancelled=True, absent=True))

    def _die(self, running: PushTask | PushActorTask, owner: bytes, tries: int) -> None:
        """Kills this process for a forced cancellation. No further reply is sent."""
        executor = self.executor
        core = executor.core
        if tries < DIE_TRIES and any(link.out for link in core.peers.outgoing.values()):
            # Notify the task's children first, on links that may still be connecting.
            core.runtime.reactor.call_later(DIE_PAUSE_MS, lambda: self._die(running, owner, tries + 1))
            return
        with executor.reactor.lock:
            if executor.running is running:
                executor.reactor.flush_dirty()
                reason = f"{executor.running_name()} was cancelled with force"
                core.raylet.send(KillWorker(core.runtime.worker_id, reason))
                core.runtime.flush()
                system.sleep(KILL_WAIT_S)
                system.kill(system.getpid(), signal.SIGKILL)
        self._say_not_here(running.task_id, owner)  # it has ended: the reply is on its way
        self._flush()
