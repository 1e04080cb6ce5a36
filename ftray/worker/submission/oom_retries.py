"""Retries tasks whose worker the node killed, for lack of memory or for a drain.

Role: shell, under the core's lock. The node announces the kill (`WorkerDoomed`). After an OOM kill the running task
backs off exponentially, since memory is probably still short. It is then requeued, to run alone on its worker; these
retries are counted separately. After a drain the task runs elsewhere at once, without spending a retry.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from ftray.exceptions import OutOfMemoryError, WorkerCrashedError
from ftray.ownership.dispatch import Lease
from ftray.ownership.tasks import TaskRecord
from ftray.wire.messages import DoomedSeen, WorkerDoomed

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")

PAUSE_MAX_MS = 30_000


class Drained(str):
    """The kill reason for a worker on a draining node."""


class OomRetries:
    """Counts OOM kills per task, and schedules the retries."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.spent: dict[bytes, int] = {}
        """Task -> number of OOM kills."""

    def doomed(self, message: WorkerDoomed) -> None:
        """A worker leased here is about to be killed."""
        core = self.core
        for lease in core.submitter.dispatcher.leases.values():
            if lease.worker_id == message.worker_id:
                lease.doomed = Drained(message.reason) if message.drained else message.reason
        core.raylet.send(DoomedSeen(message.worker_id))
        core.runtime.reactor.flush_dirty()

    def take(self, lease: Lease, task: TaskRecord) -> None:
        """Retries or fails a task whose worker was killed."""
        core = self.core
        if isinstance(lease.doomed, Drained):
            self._elsewhere(lease, task)
            return
        config = core.runtime.config
        spent = self.spent.get(task.task_id, 0)
        allowed = config.task_oom_retries
        if task.cancelled or task.retries_left == 0 or 0 <= allowed <= spent:
            self.spent.pop(task.task_id, None)
            times = f" {spent + 1} times" if spent else ""
            core.outcomes.fail(task, OutOfMemoryError(f"{task.function.name} was ended{times}: {lease.doomed}"))
            return
        pause_ms = min(config.task_oom_pause_ms * 2**spent, PAUSE_MAX_MS)
        log.warning(
            "%s was ended for want of memory, and runs again in %.1f s (repetition %d of %s): %s",
            task.function.name, pause_ms / 1000.0, spent + 1, allowed if allowed >= 0 else "any number", lease.doomed,
        )  # fmt: skip
        self.spent[task.task_id] = spent + 1
        task.next_attempt()
        core.submitter.parked[task.task_id] = task, "rests after its worker was ended for want of memory"
        core.runtime.reactor.call_later(pause_ms, lambda: self._again(task))

    def _elsewhere(self, lease: Lease, task: TaskRecord) -> None:
        if lease.cls.retriable:
            task.next_attempt()
            self.core.submitter.dispatcher.requeue([task])
            return
        why = f"{task.function.name} was ended, and may not run again (max_retries=0): {lease.doomed}"
        self.core.outcomes.fail(task, WorkerCrashedError(why))

    def _again(self, task: TaskRecord) -> None:
        if not self.core.submitter.unpark(task) or self.core.runtime.closed:
            return
        submitter = self.core.submitter
        submitter.dispatcher.requeue([task])
        submitter.after()
        self.core.runtime.flush()

    def ended(self, task_id: bytes) -> None:
        """Forgets a retried task that has ended."""
        self.spent.pop(task_id, None)
