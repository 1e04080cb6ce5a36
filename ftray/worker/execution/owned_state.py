"""Tracks what others would lose if this worker exited: its objects, actors and submitted tasks.

Role: shell, in workers. The node is notified (`WorkerOwnsState`) so that it runs other work elsewhere. So is the
running task's owner (`TasksReturned.owns`), before the reply that makes it true. A retiring worker lingers while
it is needed, and takes no tasks meanwhile (`WorkerOwnerOnly`).

Rules:
- Only what *others* hold counts. References in this process's globals do not, once it runs nothing.
- Ownership is reported at once, and its end only after `QUIET_MS`. Otherwise a program whose every task returns a
  short-lived reference would toggle it with each task.
- An object pickled out of band may or may not be held. Workers linger for these too, but the node asks the oldest to
  exit when there are many.
- A retiring worker leaves its objects and actors to a successor, which has none of its leaks. That costs a process, so
  it first waits `TRANSFER_AFTER_MS` for their release. It stays for unfinished tasks, which a successor would not take
  over. It stays for objects pickled out of band too, unless other work waits for its accelerators.

Rejected: a message per change (as costly as the task).
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Sized

from ftray.base import system
from ftray.base.ids import INDEX0
from ftray.base.wire.messages import ExitWorker, TasksReturned, WorkerOwnerOnly, WorkerOwnsState
from ftray.base.wire.reactor import Link
from ftray.owner.features import Feature
from ftray.owner.references.objects import PENDING
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Waiter
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.state import WorkerState

QUIET_MS = 200.0
TRANSFER_AFTER_MS = 1_000.0
LINGER_POLL_S = 0.5
"""How often a retiring worker checks whether it is needed, besides on each release."""


class _WakeAfterEffects(Feature):
    """Wakes a lingering worker when objects may have been freed or forgotten."""

    watches_all = True

    def __init__(self, receiver: TaskReceiver) -> None:
        self._receiver = receiver

    def on_effects_run(self) -> None:
        self._receiver.wake()


class OwnedState:
    """Reports whether others need this worker. Methods run under the runtime's lock unless noted."""

    def __init__(
        self,
        runtime: Runtime,
        state: WorkerState,
        receiver: TaskReceiver,
        raylet: RayletClient,
        gcs: GcsAccess,
        objects: ObjectAccess,
        submitter: TaskSubmitter,
        actors: ActorSubmitter,
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._receiver = receiver
        self._raylet = raylet
        self._gcs = gcs
        self._objects = objects
        self._submitter = submitter
        self._actors = actors
        self.borrowed = runtime.table.borrowed_by
        """The objects owned here that other processes hold, by borrower."""
        self._handoffs = runtime.table.handoffs
        self.reported = False
        """The node has been notified that this worker owns something."""
        self._owned_ms = 0.0
        """When that was last true."""
        self.are_devices_wanted = False
        """Other work waits for the accelerators of this process."""

    def is_borrowed(self) -> bool:
        """Whether others would lose an object now, not counting what the running task may still return."""
        if self.borrowed:
            return True
        entries = self._runtime.entries
        handoffs = self._handoffs
        return bool(handoffs) and any(entries[x].owner is None for _, ids in handoffs.values() for x in ids)

    def report(self) -> None:
        """Reports ownership, and returns the queued tasks of other functions."""
        runtime = self._runtime
        receiver = self._receiver
        self.reported = True
        self._owned_ms = runtime.reactor.now_ms()
        self._raylet.send(WorkerOwnsState(True))
        runtime.flush()
        if self._state.actor is not None:
            return  # an actor only ever serves its own callers
        runtime.tick_soon()
        running = self._state.running
        function_id = b"" if running is None else running.function_id
        with receiver.reactor.lock:
            removed = receiver.remove(lambda _, push: push.function_id != function_id)
            returned: dict[Link, list[bytes]] = {x: [] for x in receiver.reactor.links.values() if x.peer is not None}
            for link, push in removed:
                returned.setdefault(link, []).append(push.task_id)
            for link, task_ids in returned.items():
                link.send(TasksReturned(tuple(task_ids), owns=True))

    def tick(self) -> bool:
        """Periodic check. Returns whether to check again soon."""
        state = self._state
        if state.actor is not None or state.exit_reason:
            return False
        if state.running is not None and not self.reported:
            return False  # its children may release what they borrow before it ends
        if self.is_borrowed() or self.has_unfinished_tasks():
            self._owned_ms = self._runtime.reactor.now_ms()
            if not self.reported:
                self.report()
                self._receiver.flush_channels()
            return False
        if not self.reported:
            return False
        if self._runtime.reactor.now_ms() - self._owned_ms < QUIET_MS:
            return True
        self.reported = False
        self._raylet.send(WorkerOwnsState(False))
        return False

    def has_unfinished_tasks(self) -> bool:
        """Whether tasks or calls that were submitted here have not ended."""
        return bool(self._submitter.table.by_id)

    # --- at exit -----------------------------------------------------------------------------------------------------

    def wait_for_borrowed(self) -> None:
        """Before an actor exits, waits for its submitted tasks' results that others hold, which would otherwise be
        lost. Not under the lock."""
        runtime = self._runtime
        while True:
            with runtime.lock:
                pending = self.pending_borrowed()
                waiter = Waiter(len(pending))
                for object_id in pending:
                    self._objects.add_waiter(object_id, runtime.entries[object_id], waiter)
                runtime.flush()
            # The wait holds no reference, and an object that is freed while pending wakes no waiter.
            if not pending or self._objects.block(waiter, LINGER_POLL_S, pending):
                return
            self._objects.remove_waiter(pending, waiter)

    def pending_borrowed(self) -> list[bytes]:
        """Owned objects that others hold, directly or inside others, and that are not ready."""
        self._runtime.process_releases()
        features = self._runtime.features
        stack: list[bytes] = []
        for borrower, object_ids in self.borrowed.items():
            stack += [x for x in object_ids if not features.outlives_exit(borrower, x)]
        stack += [x for _, object_ids in self._handoffs.values() for x in object_ids]
        seen = set(stack)
        pending = list[bytes]()
        while stack:
            object_id = stack.pop()
            entry = self._runtime.entries[object_id]
            nested = [x for x in entry.contains or () if x not in seen]
            seen.update(nested)
            stack += nested
            handle = object_id[: -len(INDEX0)] in self._actors.calls  # of an actor, which may never be created
            if entry.owner is None and entry.state is PENDING and not handle:
                pending.append(object_id)
        return pending

    def leaves_pins(self) -> bool:
        """Whether a successor must keep the objects that were pickled out of band."""
        return self.are_devices_wanted and self._runtime.table.has_unknown_holders

    def needs_successor(self) -> bool:
        if self.leaves_pins() or self._runtime.features.is_rebuilding():
            return True
        creation = self._actors.creation
        if creation.adopted or (creation.last_child_ended is not None and self._gcs.client.has_commands()):
            return True  # The hand-over ends the children that nobody else holds.
        return bool(self._runtime.table.borrowers()) or creation.may_restart_detached()

    def _has_work(self) -> bool:
        """Whether something is under way that a successor would not continue."""
        return (
            bool(self._actors.creation.waiting)
            or self._gcs.client.has_commands()
            or (not self._runtime.generation and self.has_unfinished_tasks())  # else they are only reruns
        )

    def may_exit_idle(self) -> bool:
        """Whether an idle worker loses nothing by exiting. Its globals may hold references for later tasks."""
        entries = self._runtime.entries
        if not entries:
            return True
        return self.reported and not self._has_work() and not any(x.local or x.pinned for x in entries.values())

    def linger(self, deferred_replies: Sized, free_memory: Callable[[], None]) -> None:
        """After the last reply, waits until this process is not needed, can be replaced, or is asked to exit. In the
        main thread, not under the lock."""
        runtime = self._runtime
        self._receiver.stop_claiming()
        reported: WorkerOwnerOnly | None = None
        started_ms = runtime.reactor.now_ms()
        while True:
            with runtime.lock:
                runtime.process_releases()
                busy = bool(deferred_replies) or self._has_work()
                needed = busy or self.needs_successor()
                transfer_ms = started_ms + (0.0 if self.are_devices_wanted else TRANSFER_AFTER_MS)
                transfers = not busy and not runtime.is_successor and runtime.reactor.now_ms() >= transfer_ms
                pins = (entry.pinned and entry.owner is None for entry in runtime.entries.values())
                if (transfers or not needed) and (self.are_devices_wanted or not any(pins)):
                    return
                keeps = WorkerOwnerOnly(spare=not needed)
                if keeps != reported:
                    self._raylet.send(keeps)
                runtime.flush()
            if reported is None:
                with runtime.lock:
                    runtime.features.attach(_WakeAfterEffects(self._receiver))
                free_memory()
                if runtime.config.collect_garbage and gc.isenabled():
                    system.collect_garbage()
            reported = keeps
            self._receiver.poll(LINGER_POLL_S)
            while (item := self._receiver.next()) is not None:
                if isinstance(item[1], ExitWorker):
                    return
                # Any other item was pushed before its owner knew, and the owner has requeued it.
