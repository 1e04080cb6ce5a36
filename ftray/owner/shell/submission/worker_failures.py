"""Handles the death of a leased worker and the loss of a node: retries their tasks, or fails them with the cause.

Role: shell around `tasks/retries.py`, under the runtime's lock.
"""

from __future__ import annotations

import dataclasses
from functools import partial
from typing import Any

from ftray.base.fatal_work import Loss
from ftray.base.wire.messages import GetDeathCause, KillWorker
from ftray.base.wire.peer_messages import ALL_INDEXES
from ftray.exceptions import DeathCause, WorkerCrashedError
from ftray.gcs.history.events import worker_fault
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.attempt_cancellation import AttemptCanceller
from ftray.owner.shell.submission.copied_results import CopiedResults
from ftray.owner.shell.submission.fatal_tasks import FatalTasks
from ftray.owner.shell.submission.oom_retries import OomRetries
from ftray.owner.shell.submission.placement_groups import GroupWatcher
from ftray.owner.shell.submission.recovery import Recovery
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.shell.submission.timeouts import TaskTimeouts, TimedOut
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.records import TaskRecord

AWAITS_CAUSE = "waits for its worker's exit status"


class WorkerFailures:
    def __init__(
        self,
        runtime: Runtime,
        raylet: RayletClient,
        peers: Peers,
        tasks: TaskManager,
        recovery: Recovery,
        groups: GroupWatcher,
        attempts: AttemptCanceller,
        submitter: TaskSubmitter,
        copied: CopiedResults,
        timeouts: TaskTimeouts,
        oom: OomRetries,
        fatal: FatalTasks,
    ) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._peers = peers
        self._dispatcher = runtime.state.dispatcher
        self._retries = runtime.state.retries
        self._tasks = tasks
        self._reconstruction = runtime.state.reconstruction
        self._recovery = recovery
        self._groups = groups
        self._attempts = attempts
        self._submitter = submitter
        self._copied = copied
        self._timeouts = timeouts
        self._oom = oom
        self.fatal = fatal

    def revoke(self, lease_id: int, why: str) -> None:
        """Gives up a lease because of a lost node, whatever the state of its channel."""
        lease = self._dispatcher.leases.get(lease_id)
        if lease is None:
            return
        lease.node_lost = True
        self._copied.give_up(lease)
        if lease.link is not None and not lease.link.closed:
            self._runtime.reactor.drop(lease.link, why)
        else:
            self.on_lease_lost(lease, why)

    def on_suspects(self, suspects: frozenset[bytes]) -> None:
        """Applies the current set of suspect nodes. The report also shows that the cluster has other nodes."""
        self._retries.has_peers = True
        self._tasks.costs.on_suspects(suspects)
        self._runtime.state.record_lineage()
        self._runtime.state.backups.on_suspects(suspects)
        if self._recovery.on_suspects(suspects):
            self._submitter.wait_for_lost_arguments()
        self._runtime.dispatch()
        self._runtime.flush()

    def on_node_dead(self, node_id: bytes, why: str) -> None:
        """Treats all workers of a node as dead, even those whose channels are still open."""
        reactor = self._runtime.reactor
        leases = [lease for lease in self._dispatcher.leases.values() if lease.node_id == node_id]
        for lease in leases:
            self._dispatcher.close(lease)  # first: no retry may go to another worker of this node
        for lease in leases:
            self.revoke(lease.lease_id, why)
        for link in list(self._peers.task_channels.values()):
            if isinstance(link.tag, Lease) and link.tag.node_id == node_id:
                reactor.drop(link, why)
        self._runtime.state.backups.on_suspects(self._reconstruction.suspects)
        if self._reconstruction.enabled:
            self._submitter.wait_for_lost_arguments()
        self._runtime.dispatch()

    def on_lease_lost(self, lease: Lease, reason: str) -> None:
        """The worker died: its tasks are retried elsewhere, or fail with the cause of death."""
        if self._peers.task_channels.get(lease.worker_id) is lease.link:
            self._peers.task_channels.pop(lease.worker_id, None)
        if lease.lease_id not in self._dispatcher.leases:
            return
        self._tasks.costs.on_lease_lost(lease)
        loss = self.fatal.loss_of(lease)
        attempts = self._dispatcher.lost(lease)
        # If only the channel broke, the worker must not keep running tasks that are about to be retried.
        self._raylet.send(KillWorker(lease.worker_id, f"the channel to its owner broke: {reason}", not lease.node_lost))
        self._attempts.forced.pop(lease.lease_id, None)
        if lease.node_id != self._runtime.node_id:
            self._decline_replies(lease, attempts)
        tasks: list[TaskRecord] = []
        running: TaskRecord | None = None
        for index, attempt in enumerate(attempts):
            task = self._tasks.on_attempt_ended(lease, attempt)
            if task is None:
                if lease.node_lost and attempt.original is not None and not attempt.cancelled:
                    self.fatal.on_loss(attempt.original, loss)
            elif task.cancelled:
                self._tasks.fail(task, None)
            else:
                task.solo = attempt.solo
                tasks.append(task)
                running = task if index == 0 and (lease.kill_pending or not lease.ending) else running
        if lease.node_id == self._runtime.node_id:
            self._retry(lease, tasks, running, reason, loss)
            return

        # A dying node closes worker connections before it is known to be dead: ask whether worker or node died.
        def on_cause(message: Any, payload: Any) -> None:
            del self._oom.unexplained[lease.lease_id]
            left = [task for task in tasks if self._tasks.resume(task)]
            if message is not None:
                lease.node_lost = message.node_lost
                self._retry(lease, left, running if running in left else None, reason, loss)

        ask = partial(GetDeathCause, worker_id=lease.worker_id, lease_id=lease.lease_id)
        if running is None or lease.node_lost or lease.kill_pending:
            self._raylet.request(ask, lambda message, payload: None)  # so that the raylet replaces the lease
            self._retry(lease, tasks, running, reason, loss)
            return
        self._tasks.pause(tasks, AWAITS_CAUSE)
        self._oom.unexplained[lease.lease_id] = lease
        self._raylet.request(ask, on_cause)
        self._runtime.dispatch()
        self._runtime.flush()

    def _decline_replies(self, lease: Lease, attempts: list[TaskRecord]) -> None:
        """The network may have lost replies whose references the worker has since passed to a successor."""
        results = [(attempt.task_id, attempt.attempt, ALL_INDEXES) for attempt in attempts]

        def decline() -> None:
            self._peers.decline(lease.worker_id, lease.endpoint, results)
            self._runtime.flush()

        # The items of a generator that have arrived need their sender's hold until their references are registered.
        if not any(map(self._tasks.table.yields, attempts)) or self._runtime.table.await_all_registrations(decline):
            self._peers.decline(lease.worker_id, lease.endpoint, results)

    def _retry(
        self, lease: Lease, tasks: list[TaskRecord], running: TaskRecord | None, reason: str, loss: Loss
    ) -> None:
        """Retries or fails the tasks of a dead worker. Only this decides what `running` is charged for: an announced
        kill, the loss of its node, or a crash."""
        if running is not None and lease.kill_pending:
            killer = self._timeouts if isinstance(lease.kill_pending, TimedOut) else self._oom
            killer.on_killed(lease, running)
            tasks = [task for task in tasks if task is not running]
            running = None
        if lease.node_lost and not lease.ending and not lease.kill_pending:
            failing = self._retry_after_node_loss(lease, tasks, loss)
        else:
            failing = self._retry_after_crash(lease, tasks, running)
        if lease.cls.group_removed is not None:
            self._groups.fail_queued(lease.cls)
        self._tasks.pause(failing, AWAITS_CAUSE)
        if failing and lease.cls.group:
            self._groups.on_worker_died(failing, lambda left: self._fail_with_cause(left, lease.worker_id, reason))
        elif failing:
            self._fail_with_cause(failing, lease.worker_id, reason)
        self._runtime.dispatch()
        self._runtime.flush()

    def _retry_after_node_loss(self, lease: Lease, tasks: list[TaskRecord], loss: Loss) -> list[TaskRecord]:
        """Charges each task's node budget. Returns the tasks that have to fail."""
        history = self._tasks.history
        history.on_interrupted(tasks, history.fault_of(lease.node_id), lease.node_id)
        self._dispatcher.close_on(lease.cls.family, lease.node_id)
        for task in tasks:  # Replies are batched, so any of them may have been running.
            self.fatal.on_loss(task, loss)
        failing = self._retries.on_node_lost([task for task in tasks if not self.fatal.holds_back(task)])
        # Otherwise the autoscaler would replace the node for a lease that no task needs.
        self._dispatcher.lower_demand(lease.cls)
        return failing

    def _retry_after_crash(self, lease: Lease, tasks: list[TaskRecord], running: TaskRecord | None) -> list[TaskRecord]:
        """Charges only the running task. Returns the tasks that have to fail."""
        if running is not None:
            self._tasks.history.on_interrupted([running], worker_fault(lease.worker_id), lease.node_id)
        others = [task for task in tasks if task is not running]
        self._retries.requeue_unstarted([task for task in others if not task.options.has_used_get])
        failing = [task for task in others if task.options.has_used_get]  # These have started.
        if running is not None and not self._retries.on_crash(lease, running, self._runtime.reactor.now_ms()):
            failing.append(running)
        return failing

    def _fail_with_cause(self, tasks: list[TaskRecord], worker_id: bytes, reason: str) -> None:
        """Asks the raylet why a worker died, then fails the tasks with that."""

        def on_cause(message: Any, payload: Any) -> None:
            cause: DeathCause | str = f"the worker's connection closed: {reason}"
            if message is not None and message.cause is not None:
                cause = DeathCause(**message.cause)
            for task in tasks:
                text = cause
                if isinstance(cause, DeathCause):
                    text = dataclasses.replace(cause, what=task.function.name)
                self._tasks.fail(task, WorkerCrashedError(text))
            self._runtime.flush()

        self._raylet.request(lambda request: GetDeathCause(request, worker_id), on_cause)
