"""Task cancellation: the owner locates the task, and its worker stops it.

Role: shell. `Canceller` is the owner's side, in every driver and worker. `WorkerCancels` is the executing side.

A cancelled task always ends in `TaskCancelledError`: the owner marks its record and accepts no value from it. A task
that was not pushed fails at once. Otherwise its worker drops it if it has not started, interrupts it if it is running
(`interrupts.py`), or, with `force`, dies with it.

Rules:
- Everything runs under the core's lock. The push must precede the cancellation, so the owner flushes the task channel
  before it sends `CancelTask` on the peer link, and the worker reads its task channels before it acts. If the push is
  still late (another node), the worker remembers the id for `FORGET_MS`.
- A worker kills itself for a forced cancellation only while it runs that task, after it has cancelled the task's
  children and sent its raylet the reason. Until it dies or reports that it is not running the task, the lease is
  `ending`: nothing is pushed, and the exit is not a crash. The owner kills an unresponsive worker (native code holding
  the GIL) after `FORCE_MS`.
- A worker that owns objects held by others is interrupted first, and notifies the owner, which then waits longer. The
  worker dies only if the task has not ended within `GRACE_MS`.
- Children are found by id prefix, in the tables of the worker that submitted them.

Rejected: an immediate kill by the owner (the worker may have started another task, and the children would not be
cancelled); a set of children per task (every task would pay for a rare operation).
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from ftray.exceptions import TaskCancelledError
from ftray.ids import PUT_INDEX, RETURN_INDEX, children_prefix
from ftray.ownership.objects import PENDING
from ftray.ownership.task_index import QueueIndex
from ftray.wire.messages import (
    CancelObject,
    CancelTask,
    KillWorker,
    TaskReturns,
)

if TYPE_CHECKING:
    from ftray.ownership.calls import ActorCalls
    from ftray.ownership.dispatch import Lease
    from ftray.ownership.references import Entry
    from ftray.ownership.tasks import TaskRecord
    from ftray.worker.core import Core

FORCE_MS = 250.0
"""How long a worker may take to react to a forced cancellation before its owner has it killed."""
PATIENT_MS = 2_000.0
"""How long the owner waits for a worker that owns objects held by others."""
INDEX_MS = 1_000.0
"""How long the indexes of queued tasks are kept."""


class Canceller:
    """The owner's side: finds a submitted task and cancels it."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.forced: dict[int, set[bytes]] = {}
        """Leases that are ending -> tasks that were cancelled there with force."""
        self._indexes: dict[int, tuple[deque[TaskRecord], QueueIndex]] = {}
        self._forgetting = False

    # --- entry points ------------------------------------------------------------------------------------------------

    def cancel_object(self, object_id: bytes, force: bool, recursive: bool) -> None:
        """Cancels the task that produces an object known here, if it has not ended.

        Raises TypeError for an actor's handle object, ValueError for a `put` and for force on an actor call owned here.
        """
        core = self.core
        if object_id[16:] == PUT_INDEX:
            raise ValueError("the object was made by ftray.put: there is no task that could be cancelled")
        if object_id[16:] == RETURN_INDEX[0] and object_id[:16] in core.actors.calls:
            raise TypeError("the creation of an actor cannot be cancelled: end the actor with ftray.kill")
        entry = core.runtime.entries.get(object_id)
        if entry is None or not self._unfinished(object_id, entry):
            return
        if entry.owner is not None:
            link = core.peers.link_to(entry.owner, entry.owner_endpoint)
            if link is not None:
                link.send(CancelObject(object_id, force, recursive))
            return
        self.cancel_task(object_id[:16], force, recursive)

    def _unfinished(self, object_id: bytes, entry: Entry) -> bool:
        """Whether an object's task may still run: a generator may already have yielded the object."""
        return entry.state is PENDING or object_id[:16] in self.core.outcomes.partial

    def cancel_task(self, task_id: bytes, force: bool, recursive: bool) -> None:
        """Cancels a task submitted here, if it has not ended. Raises ValueError for force on an actor call."""
        found = self.find(task_id)
        if found is None:
            return
        task, lease = found
        if force and task.actor is not None:
            raise ValueError(
                f"force=True is not for calls of actors ({task.function.name}): it would end the actor with all its "
                "state; use ftray.kill for that, or force=False"
            )
        self._cancel(task, lease, force, recursive)
        self.core.submitter.after()

    def asked(self, message: CancelObject) -> None:
        """Handles a borrower's request to cancel the task of an object owned here."""
        entry = self.core.runtime.entries.get(message.object_id)
        if entry is None or entry.owner is not None or message.object_id[16:] == PUT_INDEX:
            return
        found = self.find(message.object_id[:16]) if self._unfinished(message.object_id, entry) else None
        if found is not None:
            task, lease = found
            # Only the owner knows whether it is an actor call, which cannot be forced.
            self._cancel(task, lease, message.force and task.actor is None, message.recursive)
            self.core.submitter.after()
            self.core.runtime.flush()

    def cancel_children(self, parent_id: bytes, attempt: int, force: bool) -> None:
        """Recursively cancels the tasks that a task submitted here, in attempts up to `attempt`."""
        self._cancel_under(tuple(children_prefix(parent_id, run) for run in range(attempt + 1)), force)

    def cancel_all(self, force: bool) -> None:
        """Recursively cancels the tasks submitted by the caller: the driver or the running task."""
        self._cancel_under((self.core.runtime.context().prefix,), force)

    def _cancel_under(self, prefixes: tuple[bytes, ...], force: bool) -> None:
        found = self._find_under(prefixes)
        for task, lease in found:
            self._cancel(task, lease, force and task.actor is None, True)
        if found:
            self.core.submitter.after()

    def _find_under(self, prefixes: tuple[bytes, ...]) -> list[tuple[TaskRecord, Lease | None]]:
        """Unfinished tasks with one of these id prefixes, and the leases they were pushed to."""
        core = self.core
        submitter = core.submitter
        found: dict[bytes, tuple[TaskRecord, Lease | None]] = {}
        for lease in submitter.dispatcher.leases.values():
            for task_id, task in lease.inflight.items():
                if task_id.startswith(prefixes) and task.original is None:
                    found[task_id] = (task, lease)
        waiting_tasks = [*submitter.unfinished.values(), *(task for task, _ in submitter.parked.values())]
        waiting_tasks += [race.task for race in submitter.backups.races.values()]
        for cls in submitter.dispatcher.by_id.values():
            waiting_tasks += [task for task in cls.queue if not task.cancelled]
        for calls in core.actors.calls.values():
            waiting_tasks += [*calls.inflight.values(), *calls.queued()]
        for task in waiting_tasks:
            if task.task_id.startswith(prefixes) and task.original is None:
                found[task.task_id] = (task, None)
        return list(found.values())

    def error(self, task: TaskRecord) -> TaskCancelledError:
        """The error of a cancelled task."""
        return TaskCancelledError(task.task_id.hex(), task.function.name)

    def discard(
        self, task: TaskRecord, message: TaskReturns | None = None, worker_id: bytes = b"", endpoint: str = ""
    ) -> None:
        """Releases the values, and the references in them, that a cancelled task returned anyway."""
        core = self.core
        if message is not None:
            for index, value in enumerate(message.returns):
                if value.refs:
                    core.borrowing.ack_returns((worker_id, endpoint, task.task_id, task.attempt, index))
        core.outcomes.fail(task, None)

    # --- one task ----------------------------------------------------------------------------------------------------

    def _cancel(self, task: TaskRecord, lease: Lease | None, force: bool, recursive: bool) -> None:
        core = self.core
        submitter = core.submitter
        calls: ActorCalls | None = task.actor
        if lease is not None and task.task_id not in lease.inflight:
            # The previous cancellation's write found the worker dead.
            found = self.find(task.task_id)
            if found is None:
                return
            task, lease = found
        if task.task_id in submitter.backups.races:
            lease = submitter.backups.keep_one(task, force, recursive)
        if lease is not None:
            self.cancel_run(lease, task, force, recursive)
            return
        if calls is not None and task.task_id in calls.inflight:
            task.cancelled = True
            if calls.link is not None:
                calls.link.flush()
                self._tell(calls.worker_id, calls.endpoint, CancelTask(task.task_id, False, recursive, task.attempt))
            return
        submitter.unfinished.pop(task.task_id, None)
        parked = submitter.unpark(task)
        if calls is not None:
            task.cancelled = True
            if any(task is each for each in core.actors.doomed.get(calls.actor_id, ())):
                return  # its actor's death, found the same way, is about to fail it
            calls.take_out(task)
        elif not task.deps_left and not parked:
            submitter.dispatcher.cancel_queued(task)
        task.cancelled = True
        core.outcomes.fail(task, None)
        if calls is not None:
            core.actors.pump(calls)

    def cancel_run(self, lease: Lease, task: TaskRecord, force: bool, recursive: bool, stale: bool = False) -> None:
        """Cancels a task pushed to this lease. `stale`: another attempt is running or has returned."""
        task.cancelled = True
        if lease.link is not None:
            lease.link.flush()
        self._tell(lease.worker_id, lease.endpoint, CancelTask(task.task_id, force, recursive, task.attempt, stale))
        if force:
            self._end_worker(lease, task)

    def _tell(self, worker_id: bytes, endpoint: str, message: CancelTask) -> None:
        link = self.core.peers.link_to(worker_id, endpoint)
        if link is not None:
            link.send(message)

    # --- force -------------------------------------------------------------------------------------------------------

    def _end_worker(self, lease: Lease, task: TaskRecord) -> None:
        dispatcher = self.core.submitter.dispatcher
        if lease.lease_id not in dispatcher.leases:
            return  # the write found it already dead
        dispatcher.end_worker(lease)
        self.forced.setdefault(lease.lease_id, set()).add(task.task_id)
        reason = f"{task.function.name} was cancelled with force"
        patient = False

        def insist() -> None:
            nonlocal patient
            if lease.only is not None and not patient:
                patient = True
                self.core.runtime.reactor.call_later(PATIENT_MS, insist)
                return
            if lease.lease_id not in dispatcher.leases:
                self.forced.pop(lease.lease_id, None)
                return
            if task.task_id not in self.forced.get(lease.lease_id, ()):
                return
            if next(iter(lease.inflight), b"") == task.task_id:
                self.core.raylet.send(KillWorker(lease.worker_id, reason))
            self.core.runtime.reactor.call_later(FORCE_MS, insist)

        self.core.runtime.reactor.call_later(FORCE_MS, insist)

    def answered(self, lease: Lease, task_id: bytes) -> None:
        """The worker is not running this cancelled task, so it need not die."""
        tasks = self.forced.get(lease.lease_id)
        if tasks is not None:
            tasks.discard(task_id)
            if not tasks:
                del self.forced[lease.lease_id]
                self.core.submitter.dispatcher.spare_worker(lease)

    # --- lookup ------------------------------------------------------------------------------------------------------

    def find(self, task_id: bytes) -> tuple[TaskRecord, Lease | None] | None:
        """An unfinished task, and the lease that it was pushed to if it was."""
        submitter = self.core.submitter
        pushed = submitter.dispatcher.find_pushed(task_id)
        if pushed is not None:
            return pushed[1], pushed[0]
        if task_id in submitter.backups.races:
            return submitter.backups.races[task_id].task, None
        task = submitter.parked[task_id][0] if task_id in submitter.parked else submitter.unfinished.get(task_id)
        if task is None:
            task = submitter.dispatcher.find_queued(task_id) or self._find_call(task_id)
            if not self._forgetting:
                self._forgetting = True
                self.core.runtime.reactor.call_later(INDEX_MS, self._forget)
        return None if task is None or (task.cancelled and not self._in_flight(task)) else (task, None)

    def _in_flight(self, task: TaskRecord) -> bool:
        return task.actor is not None and task.task_id in task.actor.inflight

    def _find_call(self, task_id: bytes) -> TaskRecord | None:
        actors = self.core.actors
        queues: list[deque[TaskRecord]] = []
        for calls in actors.calls.values():
            task: TaskRecord | None = calls.inflight.get(task_id) or calls.waiting.get(task_id)
            if task is not None:
                return task
            if calls.queue:
                queues.append(calls.queue)
            queues += [lane.queue for lane in calls.lanes.values() if lane.queue]
        for doomed in actors.doomed.values():
            for task in doomed:
                if task.task_id == task_id:
                    return None  # its actor's death is about to fail it
        for queue in queues:
            held = self._indexes.get(id(queue))
            if held is None:
                held = self._indexes[id(queue)] = (queue, QueueIndex())
            task = held[1].find(queue, task_id)
            if task is not None:
                return task
        for queue in queues:  # an actor's death may have requeued it where the index misses it
            for task in queue:
                if task.task_id == task_id:
                    return task
        return None

    def _forget(self) -> None:
        self._forgetting = False
        self._indexes.clear()
        self.core.submitter.dispatcher.forget_index()
