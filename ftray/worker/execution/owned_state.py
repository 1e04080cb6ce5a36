"""Tracks what others would lose if this worker exited: its objects, actors and submitted tasks.

Role: shell, in workers. The node is notified (`WorkerOwns`) so that it runs other work elsewhere. So is the running
task's owner (`TasksReturned.owns`), before the reply that makes it true. A retiring worker stays until nothing of the
kind is left, and takes no tasks meanwhile (`WorkerKeeps`).

Rules:
- Only what *others* hold counts. References in this process's globals do not, once it runs nothing.
- Ownership is reported at once, and its end only after `QUIET_MS`. Otherwise a program whose every task returns a
  short-lived reference would toggle it with each task.
- An object pickled out of band may or may not be held. Workers stay for these too, but the node asks the oldest to exit
  when there are many.

Rejected: transferring ownership while this process can stay (`succession.py`: it costs a new process); a message per
change (as costly as the task).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray import system
from ftray.ownership.objects import PENDING
from ftray.wire.messages import ExitWorker, PushTask, TasksReturned, WorkerKeeps, WorkerOwns
from ftray.worker.runtime.waiting import Waiter
from ftray.worker.submission.actor_creation import INDEX0

if TYPE_CHECKING:
    from ftray.wire.reactor import Link
    from ftray.worker.execution.executor import Executor

QUIET_MS = 200.0
LOOK_AGAIN_S = 0.5
"""How often a retiring worker checks whether it is needed, besides on each release."""


class Owning:
    """Reports whether this worker owns objects that others need. Methods run under the core's lock unless noted."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor
        self.core = executor.core
        self.said = False
        """The node has been told that this worker owns something."""
        self._owned_ms = 0.0
        """When that was last true."""
        self.lent = self.core.runtime.table._borrowed_by
        """Not empty while other processes hold objects owned here."""

    def owns(self) -> bool:
        """Whether others would lose something now, not counting what the running task may still return."""
        if self.lent:
            return True
        entries, replies = self.core.runtime.entries, self.core.runtime.table._handoffs
        return bool(replies) and any(entries[x].owner is None for _, object_ids in replies.values() for x in object_ids)

    def say(self) -> None:
        """Reports ownership, and returns the queued tasks of other functions."""
        self.said = True
        executor, core = self.executor, self.core
        self._owned_ms = core.runtime.reactor.now_ms()
        core.raylet.send(WorkerOwns(True))
        core.runtime.flush()
        if executor.actor is not None:
            return  # an actor only ever serves its own callers
        core.runtime.tick_soon()
        running = executor.running
        function_id = running.function_id if isinstance(running, PushTask) else b""
        reactor = executor.reactor
        with reactor.lock:
            reactor.handle(reactor.poll_events(0, 64))
            keep = []
            back: dict[Link, list[bytes]] = {link: [] for link in reactor.links.values() if link.peer is not None}
            for item in executor.pending:
                link, message, _ = item
                if link is None or message.function_id == function_id:
                    keep.append(item)
                else:
                    back.setdefault(link, []).append(message.task_id)
            executor.pending.clear()
            executor.pending.extend(keep)
            for each, task_ids in back.items():
                each.send(TasksReturned(tuple(task_ids), owns=True))

    def look(self) -> bool:
        """Periodic check. Returns whether to check again soon."""
        executor = self.executor
        if executor.actor is not None or executor.exiting:
            return False
        if executor.running is not None and not self.said:
            return False  # its children may release what they borrow before it ends
        if self.owns() or self.unfinished():
            self._owned_ms = self.core.runtime.reactor.now_ms()
            if not self.said:
                self.say()
                with executor.reactor.lock:
                    executor.reactor.flush_dirty()
            return False
        if not self.said:
            return False
        if self.core.runtime.reactor.now_ms() - self._owned_ms < QUIET_MS:
            return True
        self.said = False
        self.core.raylet.send(WorkerOwns(False))
        return False

    def unfinished(self) -> bool:
        """Whether tasks or calls that were submitted here have not ended."""
        submitter = self.core.submitter
        return (
            any(lease.inflight for lease in submitter.dispatcher.leases.values())
            or any(len(cls.queue) > cls.cancelled for cls in submitter.dispatcher.by_id.values())
            or bool(submitter.unfinished or submitter.parked)
            or any(not calls.idle for calls in self.core.actors.calls.values())
        )

    # --- at the end --------------------------------------------------------------------------------------------------

    def await_lent(self) -> None:
        """Before an actor exits, waits for its submitted tasks' results that others hold, which would otherwise be
        lost. Not under the lock."""
        core = self.core
        with core.runtime.lock:
            pending = self.pending_lent()
            waiter = Waiter(len(pending))
            for object_id in pending:
                core.objects.hang(object_id, core.runtime.entries[object_id], waiter)
            core.runtime.flush()
        if pending:
            core.objects.block(waiter, None, pending)

    def pending_lent(self) -> list[bytes]:
        """Owned objects that others hold, directly or inside others, and that are not ready."""
        core = self.core
        core.runtime.process_releases()
        ahead = [
            x for ids in (*self.lent.values(), *(ids for _, ids in core.runtime.table._handoffs.values())) for x in ids
        ]
        seen, pending = set(ahead), list[bytes]()
        while ahead:
            object_id = ahead.pop()
            entry = core.runtime.entries[object_id]
            inside = [x for x in entry.contains or () if x not in seen]
            seen.update(inside)
            ahead += inside
            handle = object_id[: -len(INDEX0)] in core.actors.calls  # of an actor, which may never be created
            if entry.owner is None and entry.state is PENDING and not handle:
                pending.append(object_id)
        return pending

    def _needed(self) -> bool:
        """Whether others still need this process."""
        core = self.core
        core.runtime.process_releases()
        creation = core.actors.creation
        return (
            bool(
                self.lent or self.executor.replies.deferred or core.runtime.table._handoffs or core.gcs.client._commands
            )
            or self.unfinished()
            or bool(creation.waiting)
            or creation.may_repeat()
        )

    def stay(self) -> None:
        """After the last reply, waits until this process is not needed or is told to exit. In the main thread, not
        under the lock."""
        executor, core = self.executor, self.core
        said: WorkerKeeps | None = None
        while True:
            with core.runtime.lock:
                needed = self._needed()
                if not needed and not any(
                    entry.pinned and entry.owner is None for entry in core.runtime.entries.values()
                ):
                    return
                keeps = WorkerKeeps(spare=not needed)
                if keeps != said:
                    core.raylet.send(keeps)
                core.runtime.flush()
            if said is None:
                core.runtime.on_effects_run = executor.wake
                executor.functions.clear()
                system.collect_garbage()  # what the functions kept may be large
            said = keeps
            executor.reactor.poll(LOOK_AGAIN_S)
            if executor.dead_callers:
                executor._bury_callers()
            while (item := executor._next()) is not None:
                if isinstance(item[1], ExitWorker):
                    return
                # Any other item was pushed before its owner knew, and the owner has requeued it.
