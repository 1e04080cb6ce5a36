"""Handles what leased workers send on their task channels, and the end of those channels.

Role: shell, in the owner, under the runtime's lock. A reply frees its place in the dispatcher, and then goes to the
`TaskManager` unless its attempt has lost a race or the task is retried. `task_sender.py` sends the tasks.
"""

from __future__ import annotations

import logging
from functools import partial

from ftray.base.wire.fence_messages import LeaseFenced
from ftray.base.wire.messages import Message, TaskDone, TaskFailed, TaskReturns, TasksReturned, TaskYield
from ftray.base.wire.reactor import Link
from ftray.base.wire.task_messages import AttemptReport, TaskClock
from ftray.owner.references.objects import IN_STORE
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.attempt_cancellation import AttemptCanceller
from ftray.owner.shell.submission.copied_results import CopiedResults
from ftray.owner.shell.submission.fences import Fences
from ftray.owner.shell.submission.streams import StreamManager
from ftray.owner.shell.submission.task_log import lease_site
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.shell.submission.timeouts import TaskTimeouts
from ftray.owner.shell.submission.worker_failures import WorkerFailures
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.retries import is_retriable

log = logging.getLogger("ftray.worker")


class TaskReplies:
    """The handler of all task channels to leased workers. A channel's `tag` is its current lease."""

    def __init__(
        self,
        runtime: Runtime,
        raylet: RayletClient,
        peers: Peers,
        objects: ObjectAccess,
        streams: StreamManager,
        tasks: TaskManager,
        copied: CopiedResults,
        attempts: AttemptCanceller,
        timeouts: TaskTimeouts,
        failures: WorkerFailures,
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._retries = runtime.state.retries
        self._watched = runtime.state.retries.nodes.watched
        self._streams = streams
        self._tasks = tasks
        self._backups = tasks.backups
        self._on_finished = tasks.log.on_finished
        self._copied = copied
        self._held_leases = copied.leases
        self._dispatcher = runtime.state.dispatcher
        self._effects = runtime.effects
        self._channels = peers.task_channels
        self._order = runtime.state.policy.order
        self._attempts = attempts
        self._timeouts = timeouts
        self._on_lease_lost = failures.on_lease_lost
        self.fences = Fences(runtime, raylet, peers, partial(self.on_message, was_held=True))

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray, was_held: bool = False) -> None:
        if self._runtime.close_reason:  # The session's end has failed all results.
            return
        lease: Lease = link.tag
        if type(message) is not TaskDone or self._held_leases:
            if not was_held and self._must_wait(lease, message):
                self._copied.hold(lease, message, partial(self.on_message, link, message, payload, True))
                return
            if type(message) is not TaskDone:
                self._on_other(link, lease, message, payload)
                return
        dispatcher = self._dispatcher
        task = dispatcher.done(lease, message.task_id, message.work_us)
        if task is not None and (task.original is not None or self._watched):
            task = self._on_returned(lease, task, message)
        if task is not None:
            if task.cancelled:
                self._tasks.discard_cancelled(task)
                self._runtime.dispatch()
                return
            self._on_finished(task, lease if task.cls is lease.cls else lease_site(lease, task), message.work_us)
            self._tasks.done(task, payload)
        if self._effects or self._order.lacking:
            self._runtime.dispatch()

    def _must_wait(self, lease: Lease, message: Message) -> bool:
        return (
            type(message) is not TaskClock if lease in self._held_leases else self._copied.needs_copies(lease, message)
        )

    def _on_other(self, link: Link, lease: Lease, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, TaskYield):
            self._on_item(lease, lease.inflight.get(message.task_id), message, payload)
        elif isinstance(message, TaskReturns):
            self._on_returns(lease, message, payload)
        elif isinstance(message, TaskFailed):
            self._on_failed(lease, message, payload)
        elif isinstance(message, TasksReturned):
            self._on_unstarted(lease, message)
        elif isinstance(message, LeaseFenced):
            self.fences.on_report(message, b"")
        elif isinstance(message, TaskClock):
            self._timeouts.on_clock(lease, message)
        elif isinstance(message, AttemptReport):
            self._tasks.costs.on_report(lease, message)
        else:
            self._runtime.reactor.drop(link, f"a worker answered with an unexpected {type(message).__name__}")

    def _on_item(self, lease: Lease, task: TaskRecord | None, message: TaskYield, payload: bytes | bytearray) -> None:
        if task is not None and task.original is not None:
            # A rerun wins with its first item, since none counts yet.
            is_repeated = not (task.cancelled or task.rerun) and message.index < self._streams.kept(task)
            if is_repeated and self._tasks.differs(task, message):
                self._backups.reject(lease, task)
                is_repeated = False
            if task.cancelled or is_repeated:
                self._tasks.replayed(lease, task, message, payload)
                return
            task = self._backups.win(task)  # the next tick cancels the others
        self._tasks.yielded(task, message, payload, lease.worker_id, lease.endpoint)

    def _on_returns(self, lease: Lease, message: TaskReturns, payload: bytes | bytearray) -> None:
        if message.exits:
            task = self._on_exiting(lease, message.task_id, message.work_us)
        else:
            task = self._dispatcher.done(lease, message.task_id, message.work_us, refills=False)
            self._dispatcher.prefer(lease)
            if message.store_bytes and len(lease.inflight) > 1:
                # Stored results come one by one, so every spin would succeed, and take a processor from the workers.
                self._runtime.reactor.busy_poller.skip_next()
        if task is not None and (task.original is not None or self._watched):
            task = self._on_returned(lease, task, message)
        if task is not None:
            if not task.cancelled:
                self._on_finished(task, lease if task.cls is lease.cls else lease_site(lease, task), message.work_us)
            self._tasks.finish(task, message, payload, lease.worker_id, lease.endpoint)
        if self._order.lacking:
            self._order.promote_lacking()
        self._dispatcher.refill(lease)  # only now, since its results decide which task is next
        self._runtime.dispatch()

    def _on_failed(self, lease: Lease, message: TaskFailed, payload: bytes | bytearray) -> None:
        if message.exits:
            task = self._on_exiting(lease, message.task_id)
        elif message.absent:
            task = None
        else:
            # Quick failures on a broken node must not make the function look short, or it would get whole batches.
            task = self._dispatcher.done(lease, message.task_id, -1 if self._retries.has_peers else message.work_us)
        if message.cancelled:
            self._attempts.on_not_running(lease, message.task_id)
        if task is not None:
            self._on_raised(lease, task, message, payload)
        self._runtime.dispatch()

    def _on_exiting(self, lease: Lease, task_id: bytes, work_us: int = -1) -> TaskRecord | None:
        """Ends a lease whose worker exits after its reply to this task. Returns the task."""
        self._channels.pop(lease.worker_id, None)
        return self._dispatcher.leaving(lease, task_id, work_us)

    def _on_unstarted(self, lease: Lease, message: TasksReturned) -> None:
        if message.owns:
            self._dispatcher.owns(lease)
        for object_id in message.lost:  # a borrower does not know yet
            entry = self._runtime.entries.get(object_id)
            if entry is not None and entry.owner is not None and entry.state is IN_STORE:
                self._objects.report_unreadable(object_id, entry, "a worker could not read it")
        self._dispatcher.on_tasks_returned(lease, message.task_ids, message.blocked)
        self._runtime.dispatch()

    def _on_returned(self, lease: Lease, attempt: TaskRecord, message: TaskDone | TaskReturns) -> TaskRecord | None:
        """Returns the task if this attempt's result counts."""
        task = attempt if attempt.original is None else self._backups.win(attempt)
        if task is None:
            self._tasks.costs.on_unused(lease, attempt, message.work_us)
            if isinstance(message, TaskReturns):
                self._tasks.discard(attempt, message, lease.worker_id, lease.endpoint)
        else:
            self._retries.nodes.on_success(task, lease.node_id)
        return task

    def _on_raised(self, lease: Lease, attempt: TaskRecord, message: TaskFailed, payload: bytes | bytearray) -> None:
        work = self._tasks.costs.ended(attempt, message.work_us)
        final = False
        number = attempt.attempt
        task = self._tasks.on_attempt_ended(lease, attempt, not is_retriable(attempt, message), message.work_us)
        if task is not None and message.cancelled and number and not task.cancelled:
            # The cancellation of an earlier attempt in the same worker has arrived late.
            task.next_attempt()
            self._dispatcher.requeue([task])
        elif task is not None:
            task.cancelled = task.cancelled or message.cancelled
            if final := not self._retries.on_exception(lease, task, message, self._runtime.reactor.now_ms()):
                self._tasks.fail(task, bytes(payload))
        if not (final or message.cancelled):
            self._tasks.costs.on_retried(lease, attempt, number, bytes(payload), message.work_us)
        self._tasks.costs.add(work, useful=final and not attempt.rerun)

    def on_closed(self, link: Link, reason: str) -> None:
        lease = link.tag
        if isinstance(lease, Lease):
            if link.handshake is not None:
                lease.ending = True  # it died before receiving anything: no task is blamed or spends a retry
            settle = partial(self.fences.on_channel_closed, lease, partial(self._on_lease_lost, lease, reason))
            if lease in self._held_leases:
                self._copied.on_closed(lease, settle)
            else:
                settle()
        if link.error is not None:
            log.error("a worker refused the task channel: %s", link.error)
