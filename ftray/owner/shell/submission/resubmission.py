"""Runs tasks and actor calls again for the recovery logic.

Role: shell, under the runtime's lock. `Resubmitter` implements `lineage.effects.TaskResubmitter`.
"""

from __future__ import annotations

from ftray.base.wire.metrics import RECONSTRUCTIONS
from ftray.owner.shell.runtime.metrics import recorder
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.streams import StreamManager
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.shell.submission.worker_failures import WorkerFailures
from ftray.owner.tasks.order import make_senior
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import ENDED, PAUSED, SENT


class Resubmitter:
    """Hides from the recovery logic whether a task goes to a leased worker or to an actor."""

    def connect(
        self,
        streams: StreamManager,
        tasks: TaskManager,
        submitter: TaskSubmitter,
        failures: WorkerFailures,
        actors: ActorSubmitter,
    ) -> None:
        """Completes the construction: these components depend on the recovery logic, which needs this object."""
        self._streams = streams
        self._tasks = tasks
        self._submitter = submitter
        self._failures = failures
        self._actors = actors

    def find(self, task_id: bytes) -> TaskRecord | None:
        return self._tasks.table.find(task_id) or self._streams.unfinished(task_id)

    def will_yield(self, task: TaskRecord, object_id: bytes) -> bool:
        return self._tasks.will_yield(task, object_id)

    def has_delivered(self, task_id: bytes) -> bool:
        return task_id in self._tasks.partial

    def resubmit(self, task: TaskRecord) -> None:
        recorder.count(RECONSTRUCTIONS)
        make_senior(task)
        submitter = self._submitter
        if task.actor is not None:
            self._actors.resubmit(task)
        elif not (task.deps and submitter.waits(task)):
            submitter.dispatcher.enqueue(task)
            submitter.dispatch()

    def restart_generator(self, task: TaskRecord, attempt: int) -> None:
        if self._tasks.table.find(task.task_id) is not task or task.attempt != attempt or task.state is PAUSED:
            return
        if (calls := task.actor) is not None and calls.durable is None:
            # Later calls that the actor already has would run before the retry.
            self._streams.cut_off(task, prefers_end=not calls.out_of_order and len(calls.inflight) > 1)
            return
        lease = self._submitter.dispatcher.lease_of(task) if task.state is SENT else None
        if lease is not None and next(iter(lease.inflight)) == task.task_id:
            self._failures.revoke(lease.lease_id, "an item that its task had yielded is lost")
        else:
            self._streams.lift(task)

    def abandon(self, task: TaskRecord) -> None:
        if self._tasks.table.find(task.task_id) is not task:
            return
        self._tasks.discard_attempts(task)
        self._tasks.history.on_ended(task, "tasks_cancelled")
        if task.actor is None:
            self._tasks.backups.abandon(task)
            return
        task.cancelled = True
        if task.state is not SENT:
            task.actor.take_out(task)
            self._tasks.table.move(task, ENDED)

    def restart(self, task: TaskRecord, ends_worker: bool) -> None:
        if self._tasks.table.find(task.task_id) is task:
            self._tasks.discard_attempts(task)
            self._tasks.backups.restart(task, force=ends_worker)
            self._submitter.dispatch()

    def resume(self, task: TaskRecord) -> None:
        if self._tasks.resume(task):
            task.next_attempt()
            self._submitter.dispatcher.requeue([task])
            self._submitter.dispatch()
