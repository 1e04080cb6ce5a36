"""The owner's side of task cancellation: cancels a task in whatever state it is.

Role: shell, under the runtime's lock. A cancelled task always ends in `TaskCancelledError`: the owner marks its record
and accepts no value from it. A task that was not pushed fails at once; for the others, see `attempt_cancellation.py`.
Children are found by id prefix, in the tables of the worker that submitted them.

Rejected: a set of children per task (every task would pay for a rare operation).
"""

from __future__ import annotations

from functools import partial

from ftray.base.ids import GROUP_READY_SUFFIX, PUT_INDEX, RETURN_INDEX, TASK_ID_BYTES, children_prefix
from ftray.base.wire.messages import CancelObject, CancelTask
from ftray.gcs.state.tables import ActorRecord, ActorState
from ftray.owner.references.objects import PENDING
from ftray.owner.references.table import Entry
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.attempt_cancellation import AttemptCanceller
from ftray.owner.shell.submission.recovery import Recovery
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import QUEUED, RACING, SENT, THROTTLED

_AT_WORKERS = (SENT, RACING)


def forced_call_error(name: str) -> ValueError:
    return ValueError(
        f"force=True is not supported for actor calls ({name}): it would kill the actor. Use force=False, or ftray.kill"
    )


class TaskCanceller:
    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        tasks: TaskManager,
        attempts: AttemptCanceller,
        actors: ActorSubmitter,
        recovery: Recovery,
        gcs: GcsAccess,
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._tasks = tasks
        self._attempts = attempts
        self._dispatcher = runtime.state.dispatcher
        self._actors = actors
        self._recovery = recovery
        self._gcs = gcs

    # --- entry points ------------------------------------------------------------------------------------------------

    def cancel_object(self, object_id: bytes, force: bool, recursive: bool) -> None:
        """Cancels the task that produces an object known here, if it has not ended.

        Raises TypeError for an actor's handle object, ValueError for a `put` and for force on an actor call owned here.
        """
        if object_id.endswith(GROUP_READY_SUFFIX):
            return  # no task runs for it
        if object_id[TASK_ID_BYTES:] == PUT_INDEX:
            raise ValueError("the object was created by ftray.put: there is no task to cancel")
        if object_id[TASK_ID_BYTES:] == RETURN_INDEX[0] and object_id[:TASK_ID_BYTES] in self._actors.calls:
            raise TypeError("the creation of an actor cannot be cancelled: use ftray.kill")
        self._cancel_producer(object_id, force, recursive)

    def _cancel_producer(self, object_id: bytes, force: bool, recursive: bool) -> None:
        entry = self._runtime.entries.get(object_id)
        if entry is not None:
            self._tasks.unread.on_read(entry)  # The program has given up the result, even if it has failed by now.
        if entry is None or not self._may_be_running(object_id, entry):
            return
        if entry.owner is not None:
            self._peers.send(entry.owner, entry.owner_endpoint, CancelObject(object_id, force, recursive))
            return
        self.cancel_task(object_id[:TASK_ID_BYTES], force, recursive)

    def _may_be_running(self, object_id: bytes, entry: Entry) -> bool:
        """Whether an object's task may still run: a generator may already have yielded the object."""
        return entry.state is PENDING or object_id[:TASK_ID_BYTES] in self._tasks.table.partial

    def cancel_task(self, task_id: bytes, force: bool, recursive: bool) -> None:
        """Cancels a task submitted here, if it has not ended. Raises ValueError for force on an actor call."""
        task = self.find(task_id)
        if task is None:
            return
        if force and task.actor is not None:
            raise forced_call_error(task.function.name)
        self._cancel(task, force, recursive)
        self._runtime.dispatch()

    def on_cancel_object(self, message: CancelObject) -> None:
        """Handles a borrower's request to cancel the task of an object owned here."""
        entry = self._runtime.entries.get(message.object_id)
        if entry is None or entry.owner is not None or message.object_id[TASK_ID_BYTES:] == PUT_INDEX:
            return
        task = self.find(message.object_id[:TASK_ID_BYTES]) if self._may_be_running(message.object_id, entry) else None
        if task is not None:
            is_orphaned = self._runtime.is_successor and task.state is not SENT
            # Only the owner knows whether it is an actor call, which cannot be forced.
            self._cancel(task, message.force and task.actor is None, message.recursive)
            self._runtime.dispatch()
        else:
            task = self._recovery.on_cancelled(message.object_id)
            is_orphaned = True
        if is_orphaned and task is not None and task.actor is not None:
            cancel = CancelTask(task.task_id, False, message.recursive, task.attempt)
            self._gcs.actor(task.actor.actor_id, partial(self._cancel_at_actor, cancel))
        self._runtime.flush()

    def _cancel_at_actor(self, message: CancelTask, record: ActorRecord | None) -> None:
        """Asks an actor to cancel a call that a crashed owner may have sent. Its successor may have no channel to the
        actor yet."""
        if record is not None and record.state == ActorState.ALIVE:
            self._peers.send(record.worker_id, record.endpoint, message)
            self._runtime.flush()

    def cancel_children(self, parent_id: bytes, attempt: int, force: bool) -> None:
        """Recursively cancels the tasks that a task submitted here, in attempts up to `attempt`."""
        self._cancel_under(tuple(children_prefix(parent_id, run) for run in range(attempt + 1)), force)

    def cancel_all(self, force: bool) -> None:
        """Recursively cancels the tasks submitted by the caller: the driver or the running task."""
        self._cancel_under((self._runtime.context().prefix,), force)

    def _cancel_under(self, prefixes: tuple[bytes, ...], force: bool) -> None:
        found = self._find_under(prefixes)
        for task in found:
            if self.find(task.task_id) is task:  # else the cancellation of another has ended it
                self._cancel(task, force and task.actor is None, True)
        if found:
            self._runtime.dispatch()

    def _find_under(self, prefixes: tuple[bytes, ...]) -> list[TaskRecord]:
        """Unfinished tasks with one of these id prefixes. Those that may be running come first. Of the others the
        newest do, so that no cancellation lets a later task start, or fails it for its argument. A rerun is left
        out: its task has finished, and keeps its value."""
        tasks = [task for x, task in self._tasks.table.by_id.items() if x.startswith(prefixes) and not task.rerun]
        running = [task for task in tasks if task.state in _AT_WORKERS]
        return running + [task for task in reversed(tasks) if task.state not in _AT_WORKERS]

    # --- one task ----------------------------------------------------------------------------------------------------

    def find(self, task_id: bytes) -> TaskRecord | None:
        return self._tasks.table.find(task_id)

    def _cancel(self, task: TaskRecord, force: bool, recursive: bool) -> None:
        features = self._runtime.features
        features.before_cancel(task)
        if task.state is RACING:
            self._runtime.state.backups.keep_one(task, force, recursive)
        if task.state is SENT:
            self._cancel_attempt(task, task.actor, force, recursive)
        else:
            self._cancel_unsent(task, task.actor)
        if any(features.interests):
            features.on_task_cancelled(task, self._tasks.cancellation_error(task, has_run=False))

    def _cancel_unsent(self, task: TaskRecord, calls: ActorCalls | None) -> None:
        if calls is not None:
            calls.take_out(task)
        elif task.state in (QUEUED, THROTTLED):
            self._dispatcher.cancel_queued(task)
        task.cancelled = True
        self._tasks.fail(task, None)
        if calls is not None:
            self._actors.pump(calls)

    def _cancel_attempt(self, task: TaskRecord, calls: ActorCalls | None, force: bool, recursive: bool) -> None:
        task.cancelled = True
        if calls is None:
            lease = self._dispatcher.lease_of(task)
            assert lease is not None
            self._attempts.cancel(lease, task, force, recursive)
        elif calls.link is not None:
            calls.link.flush()
            message = CancelTask(task.task_id, False, recursive, task.attempt)
            self._peers.send(calls.worker_id, calls.endpoint, message)
