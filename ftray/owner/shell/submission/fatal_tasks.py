"""Fails the tasks that kill their nodes, unless the user has set their retry limit.

Role: shell around `ftray/base/fatal_work.py`, under the runtime's lock. A task that has nearly lost enough nodes passes
through the phases of `TRANSITIONS`. The tasks that were lost with one node may have different owners, so a lock in the
GCS, named after that node, lets them have their trials one at a time.
"""

from __future__ import annotations

import enum
from functools import partial

from msgspec import Struct

from ftray.base import fatal_work
from ftray.base.fatal_work import Loss, Losses
from ftray.base.wire.node_messages import NodeRemoved
from ftray.exceptions import NodeDiedError, WorkerCrashedError, also
from ftray.owner.shell.rpc.cluster_lock import ClusterLock
from ftray.owner.shell.rpc.gcs_access import GcsAccess
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import ENDED, PAUSED

REVIEW_MS = 2 * fatal_work.TOGETHER_MS
START_WAIT_MS = 600_000.0
"""A task that finds no node for so long lets the next one have its trial."""
AWAITS_TRIAL = "has lost several nodes in a row, and waits to run apart from the other tasks of those nodes"


class Phase(enum.Enum):
    LOST = "waits to learn how its node ended"
    WAITING = "waits for its pause to end, and then for the lock"
    TRIAL = "is queued or runs, with the lock"
    TRIAL_LOST = "waits to learn how the node of its trial ended"


TRANSITIONS = {
    Phase.LOST: Phase.WAITING,
    Phase.WAITING: Phase.TRIAL,
    Phase.TRIAL: Phase.TRIAL_LOST,
    Phase.TRIAL_LOST: Phase.WAITING,
}
"""A task may also cease to be a candidate in any phase."""


class _Candidate(Struct, eq=False):
    """A task that may be fatal."""

    task: TaskRecord
    losses: Losses
    since_ms: float
    """The time at which the candidate entered its phase."""
    phase: Phase = Phase.LOST
    trial_ms: float = 0.0
    lock: ClusterLock | None = None


class FatalTasks:
    def __init__(self, runtime: Runtime, gcs: GcsAccess, tasks: TaskManager) -> None:
        self._runtime = runtime
        self._gcs = gcs
        self._dispatcher = runtime.state.dispatcher
        self._tasks = tasks
        self._deaths = runtime.state.node_deaths
        self._candidates: dict[TaskRecord, _Candidate] = {}

    def on_node_dead(self, message: NodeRemoved) -> None:
        now_ms = self._runtime.reactor.now_ms()
        self._deaths.on_death(message.node_id, now_ms, message.is_spot, message.routine or message.is_requested)

    def loss_of(self, lease: Lease) -> Loss:
        return Loss(lease.node_id, self._runtime.reactor.now_ms(), self._tasks.costs.ran_ms(lease))

    def on_loss(self, task: TaskRecord, loss: Loss) -> None:
        if task.node_retries_left is not None and self._runtime.config.fatal_node_losses:
            task.losses = task.losses or Losses()
            self._deaths.on_loss(task.losses, loss)

    def holds_back(self, task: TaskRecord) -> bool:
        """The task has just lost its node. Returns whether its retry is decided here."""
        losses = task.losses
        if losses is None or not task.has_node_retry:
            return False
        self._avoid_own_node(task, losses)
        if (candidate := self._candidates.get(task)) is not None:
            self._advance(candidate)
        elif self._runtime.state.may_be_fatal(
            task, 1 if self._deaths.time_of_death(losses.attempts[-1]) is None else 0
        ):
            candidate = self._candidates[task] = _Candidate(task, losses, self._runtime.reactor.now_ms())
            self._runtime.reactor.call_later(REVIEW_MS, partial(self._review, candidate))
        else:
            return False
        self._tasks.pause([task], AWAITS_TRIAL)
        return True

    def _avoid_own_node(self, task: TaskRecord, losses: Losses) -> None:
        """The count of losses would end with this node. A worker's is at risk at once, since it lends its CPU."""
        own = self._runtime.node_id
        if own not in task.cls.failed_on and (len(losses.attempts) > 1 or not self._runtime.is_driver):
            task.cls = self._dispatcher.after_failure(task.cls, own, task.full_nodes)

    def _review(self, candidate: _Candidate) -> None:
        if self._runtime.closed:
            return
        task = candidate.task
        waited_ms = self._runtime.reactor.now_ms() - candidate.since_ms
        if task.state is ENDED or task.cancelled:
            self._dismiss(candidate)
        elif candidate.phase is Phase.TRIAL:
            if self._is_trial_over(candidate, waited_ms):
                self._dismiss(candidate)
        elif candidate.phase is not Phase.WAITING and self._has_news(candidate, waited_ms):
            self._judge(candidate)
        if task in self._candidates:
            self._runtime.reactor.call_later(REVIEW_MS, partial(self._review, candidate))
        self._runtime.flush()

    def _is_trial_over(self, candidate: _Candidate, waited_ms: float) -> bool:
        task = candidate.task
        if (lease := self._dispatcher.lease_of(task)) is not None:
            return self._tasks.costs.ran_ms(lease) > candidate.trial_ms
        return task.state is not PAUSED and waited_ms > START_WAIT_MS

    def _has_news(self, candidate: _Candidate, waited_ms: float) -> bool:
        """Whether the death of the candidate's last node is known, with those of its group, or is no longer
        expected."""
        died_ms = self._deaths.time_of_death(candidate.losses.attempts[-1])
        if died_ms is None:
            return waited_ms > self._runtime.config.heartbeat_timeout_ms + fatal_work.NEWS_EARLY_MS
        return self._runtime.reactor.now_ms() - died_ms > fatal_work.TOGETHER_MS

    def _judge(self, candidate: _Candidate) -> None:
        task = candidate.task
        losses = candidate.losses
        limit = self._runtime.config.fatal_node_losses
        if candidate.phase is Phase.TRIAL_LOST and (verdict := self._deaths.verdict(losses, limit)):
            self._dismiss(candidate)
            text = fatal_work.describe(f"The task {task.function.name}, or work that it starts,", verdict)
            error = also(WorkerCrashedError, NodeDiedError)(text)
            error.args = (f"{text}.",)  # The type's own advice is to retry more often.
            self._tasks.fail(task, error)
        elif (evidence := self._deaths.evidence(losses, limit, 1)) is None:
            self._dismiss(candidate)
            self._retry(task)
        else:
            self._await_trial(candidate, evidence)

    def _await_trial(self, candidate: _Candidate, evidence: list[Loss]) -> None:
        task_id = candidate.task.task_id
        last = candidate.losses.attempts[-1]
        if candidate.lock is not None:
            candidate.lock.release()
        self._advance(candidate)
        candidate.trial_ms = fatal_work.trial_ms(evidence or [last])
        candidate.lock = ClusterLock(self._runtime, self._gcs, last.node_id, task_id, partial(self._start, candidate))
        self._runtime.reactor.call_later(fatal_work.pause_ms(last, task_id), candidate.lock.acquire)

    def _start(self, candidate: _Candidate) -> None:
        self._advance(candidate)
        self._retry(candidate.task)

    def _retry(self, task: TaskRecord) -> None:
        if self._runtime.closed or not self._tasks.resume(task):
            return
        if self._runtime.state.retries.on_node_lost([task]):  # It is a generator whose reader has left meanwhile.
            self._tasks.fail(task, WorkerCrashedError(f"the node that ran {task.function.name} was lost"))
        self._runtime.dispatch()
        self._runtime.tick_soon()

    def _advance(self, candidate: _Candidate) -> None:
        candidate.phase = TRANSITIONS[candidate.phase]
        candidate.since_ms = self._runtime.reactor.now_ms()

    def _dismiss(self, candidate: _Candidate) -> None:
        del self._candidates[candidate.task]
        if candidate.lock is not None:
            candidate.lock.release()
