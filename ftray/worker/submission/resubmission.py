"""Runs tasks and actor calls again for the recovery logic.

Role: shell, under the core's lock. `Resubmitter` implements `ownership.recovery_effects.TaskResubmitter`.
"""

from __future__ import annotations

from ftray.ownership.tasks import TaskRecord
from ftray.wire.metrics import RECONSTRUCTIONS
from ftray.worker.runtime.metrics import recorder
from ftray.worker.submission.actor_submitter import ActorSubmitter
from ftray.worker.submission.cancellation import TaskCanceller
from ftray.worker.submission.streams import StreamManager
from ftray.worker.submission.task_manager import TaskManager
from ftray.worker.submission.task_submitter import TaskSubmitter
from ftray.worker.submission.worker_failures import WorkerFailures


class Resubmitter:
    """Hides from the recovery logic whether a task goes to a leased worker or to an actor."""

    def connect(
        self, streams: StreamManager, tasks: TaskManager, submitter: TaskSubmitter, failures: WorkerFailures,
        actors: ActorSubmitter, canceller: TaskCanceller,
    ) -> None:  # fmt: skip
        """Completes the construction: these components depend on the recovery logic, which needs this object."""
        self._streams = streams
        self._tasks = tasks
        self._submitter = submitter
        self._failures = failures
        self._actors = actors
        self._canceller = canceller

    def find(self, task_id: bytes) -> TaskRecord | None:
        found = self._canceller.find(task_id)
        return found[0] if found is not None else self._streams.unfinished(task_id)

    def will_yield(self, task: TaskRecord, object_id: bytes) -> bool:
        return self._tasks.will_yield(task, object_id)

    def resubmit(self, task: TaskRecord) -> None:
        recorder.count(RECONSTRUCTIONS)
        submitter = self._submitter
        if task.actor is not None:
            self._actors.resubmit(task)
        elif not (task.deps and submitter.waits(task)):
            submitter.dispatcher.enqueue(task)
            submitter.dispatch()

    def restart_generator(self, task: TaskRecord, attempt: int) -> None:
        running, lease = self._canceller.find(task.task_id) or (None, None)
        if running is not task or task.attempt != attempt:
            return
        if lease is not None and next(iter(lease.inflight)) == task.task_id:
            self._failures.revoke(lease.lease_id, "an item that its task had yielded is lost")
        else:
            self._streams.lift(task)

    def abandon(self, task: TaskRecord) -> None:
        if self.find(task.task_id) is not task:
            return
        self._tasks.partial.pop(task.task_id, None)
        self._tasks.history.on_ended(task, "tasks_cancelled")
        if task.actor is None:
            self._tasks.abandon(task)
        else:
            task.cancelled = True
            task.actor.take_out(task)
            self._submitter.unfinished.pop(task.task_id, None)
