"""Retries tasks whose worker the node killed, for lack of memory or for a drain.

Role: shell, under the runtime's lock. The node announces the kill (`WorkerKillNotice`). After an OOM kill the running
task backs off exponentially, since memory is probably still short. It is then requeued, to run alone on its worker;
these retries are counted separately. After a drain the task runs elsewhere at once, without spending a retry.

What the nodes measure of hungry tasks goes to `owner/tasks/heap_estimates.py`. So the retry, and the function's other
tasks, are admitted by their size. A retry prefers another node.
"""

from __future__ import annotations

import contextlib
import logging
from functools import cached_property
from typing import TYPE_CHECKING

from ftray.base.backoff import Backoff
from ftray.base.wire.messages import LeaseHeap, LeaseReclaim, WorkerKillAck, WorkerKillNotice
from ftray.exceptions import OutOfMemoryError, WorkerCrashedError
from ftray.gcs.history.events import worker_fault
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.records import TaskRecord

if TYPE_CHECKING:
    from ftray.owner.tasks.heap_estimates import HeapEstimates

log = logging.getLogger("ftray.worker")

PAUSE_MAX_MS = 30_000


class Drained(str):
    """The kill reason for a worker on a draining node."""


class OomRetries:
    def __init__(self, runtime: Runtime, raylet: RayletClient, tasks: TaskManager) -> None:
        self._retries = runtime.state.retries
        self._runtime = runtime
        self._raylet = raylet
        self._tasks = tasks
        self._dispatcher = runtime.state.dispatcher
        self.unexplained: dict[int, Lease] = {}
        """Lost leases whose nodes have yet to give the cause. A late notice precedes that answer."""

    @cached_property
    def _estimates(self) -> HeapEstimates:
        from ftray.owner.tasks.heap_estimates import HeapEstimates  # few programs need it

        return HeapEstimates(self._dispatcher)

    def on_reclaim(self, message: LeaseReclaim) -> None:
        if message.heap_bytes and (lease := self._dispatcher.leases.get(message.lease_id)) is not None:
            self._learn(lease, message.heap_bytes)
        self._dispatcher.reclaim(message.lease_id)
        self._runtime.dispatch()

    def on_measured(self, message: LeaseHeap) -> None:
        if message.ended:
            with contextlib.suppress(OSError):  # The import needs a descriptor.
                self._estimates.on_ended(message.lease_id, message.heap_bytes)
        elif (lease := self._dispatcher.leases.get(message.lease_id)) is not None:
            self._learn(lease, message.heap_bytes)
        self._runtime.dispatch()

    def _learn(self, lease: Lease, size_bytes: int, killed: bool = False) -> None:
        with contextlib.suppress(OSError):  # The import needs a descriptor.
            self._estimates.on_grown(lease, size_bytes, killed)

    def on_kill_announced(self, message: WorkerKillNotice) -> None:
        """A worker leased here is about to be killed."""
        for lease in [*self._dispatcher.leases.values(), *self.unexplained.values()]:
            if lease.worker_id == message.worker_id:
                lease.kill_pending = Drained(message.reason) if message.drained else message.reason
                if message.heap_bytes or lease.cls.heap_bytes:
                    self._learn(lease, message.heap_bytes, killed=True)
                if not lease.inflight and lease.lease_id in self._dispatcher.leases:
                    self._dispatcher.close(lease)  # It may have no channel yet, whose end would show the death.
        self._raylet.send(WorkerKillAck(message.worker_id))
        self._runtime.dispatch()
        self._runtime.reactor.flush_dirty()

    def on_killed(self, lease: Lease, task: TaskRecord) -> None:
        history = self._tasks.history
        drained = isinstance(lease.kill_pending, Drained)
        fault = history.fault_of(lease.node_id) if drained else worker_fault(lease.worker_id)
        history.on_interrupted([task], fault, lease.node_id)
        if drained:
            self._retry_after_drain(lease, task)
            return
        config = self._runtime.config
        kills = self._tasks.oom_kills.get(task.task_id, 0)
        allowed = config.task_oom_retries
        has_reader = task.saved_retries is None
        if not (task.is_retriable and has_reader) or 0 <= allowed <= kills:
            times = f" {kills + 1} times" if kills else ""
            self._tasks.fail(task, OutOfMemoryError(f"{task.function.name} was killed{times}: {lease.kill_pending}"))
            return
        pause_ms = Backoff(config.task_oom_pause_ms, PAUSE_MAX_MS).pause(kills)
        log.warning(
            "%s was killed for lack of memory, and is retried in %.1f s (retry %d of %s): %s",
            task.function.name,
            pause_ms / 1000.0,
            kills + 1,
            allowed if allowed >= 0 else "unlimited",
            lease.kill_pending,
        )
        self._tasks.oom_kills[task.task_id] = kills + 1
        task.next_attempt()
        if self._retries.has_peers:
            task.cls = self._dispatcher.after_failure(task.cls, lease.node_id, task.full_nodes)
        self._retries.retry_later(lease, task, pause_ms, "waits to be retried after an out-of-memory kill")

    def _retry_after_drain(self, lease: Lease, task: TaskRecord) -> None:
        if task.is_retriable:
            task.next_attempt()
            self._dispatcher.requeue([task])
            return
        limit = "" if task.options.has_used_get else ", and cannot be retried (max_retries=0)"
        why = f"{task.function.name} was killed{limit}: {lease.kill_pending}"
        self._tasks.fail(task, WorkerCrashedError(why))
