"""Whether a failed task runs again, which budget pays for it, and where it goes.

Role: pure, in the owner. A retry limit exists to stop a task that causes failures, so the failures of a node are paid
from the task's node budget (`TaskRecord.spend_node_retry`).

| failure | pays | the retry |
| --- | --- | --- |
| an exception that `retry_exceptions` allows | `max_retries` | prefers another node |
| its worker crashed | `max_retries`, of the oldest task in flight | prefers another node |
| it ran for longer than `timeout_s` | `max_retries` | prefers another node |
| its node was lost | the node budget, of each task in flight | runs anywhere, unless the task kills its nodes |
| its node's store and disk are full | the node budget, once for each node | waits for another node |
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ftray.tasks.dispatch import Lease, TaskDispatcher
from ftray.tasks.node_failures import NodeFailures
from ftray.tasks.records import TaskRecord
from ftray.wire.messages import TaskFailed

_ENDS = frozenset(("builtins.SystemExit", "ftray.exceptions.ActorExit"))
"""Exceptions that end the worker, which are never retried."""
_KILLS_NODES = frozenset(("ftray.exceptions.WorkerCrashedError", "ftray.exceptions.NodeDiedError"))
"""The two types that only the error of a task that kills its nodes has together. A retry of its parent would kill as
many again."""
_NODE_FULL = frozenset(("ftray.exceptions.OutOfDiskError", "ftray.exceptions.ObjectStoreFullError"))
FULL_NODES_MAX = 5
"""An object that did not fit on so many nodes is too large, and must not get the whole cluster avoided."""
_PASSED_ON = "ftray.exceptions.TaskError"
"""A base class of errors that came from another task, and so say nothing about this node."""


def is_retriable(task: TaskRecord, failure: TaskFailed) -> bool:
    """Whether `retry_exceptions` covers the exception."""
    allowed = task.options.retry_exceptions
    if _KILLS_NODES.issubset(failure.mro):
        return False
    if allowed is not True and allowed:
        allowed = any(name in allowed for name in failure.mro)
    return bool(allowed) and not (failure.exits and _ENDS.intersection(failure.mro))


class Retries:
    """Queues failed tasks again. `avoids_nodes()` says whether the settings allow avoiding nodes."""

    __slots__ = ("_avoids_nodes", "_dispatcher", "has_peers", "nodes")

    def __init__(self, dispatcher: TaskDispatcher, avoids_nodes: Callable[[], bool]) -> None:
        self._dispatcher = dispatcher
        self.nodes = NodeFailures(dispatcher)
        self.has_peers = False
        """The cluster has other nodes."""
        self._avoids_nodes = avoids_nodes

    def on_exception(self, lease: Lease, task: TaskRecord, failure: TaskFailed, now_ms: float) -> bool:
        """Returns False if the task has to fail."""
        if task.cancelled:
            return False
        raised_here = _PASSED_ON not in failure.mro
        retried = False
        if raised_here and self.has_peers and _NODE_FULL.intersection(failure.mro):
            if lease.node_id not in task.full_nodes and len(task.full_nodes) < FULL_NODES_MAX:
                retried = task.spend_node_retry()
                task.full_nodes += (lease.node_id,)
        retried = retried or (is_retriable(task, failure) and task.spend_retry())
        if raised_here and self.has_peers and self._avoids_nodes():
            self.nodes.on_failure(task, lease, now_ms, False, retried and not task.retries_left)
        if retried:
            self._requeue(lease, task)
        return retried

    def on_crash(self, lease: Lease, task: TaskRecord, now_ms: float) -> bool:
        """The worker died while it ran this task. Returns False if the task has to fail."""
        retried = task.spend_retry()
        if self.has_peers and self._avoids_nodes():
            self.nodes.on_failure(task, lease, now_ms, True, retried and not task.retries_left)
        if retried:
            self._requeue(lease, task)
        return retried

    def on_node_lost(self, tasks: Sequence[TaskRecord]) -> list[TaskRecord]:
        """Returns the tasks that have to fail."""
        retried: list[TaskRecord] = []
        failed: list[TaskRecord] = []
        for task in tasks:
            (retried if task.spend_node_retry() else failed).append(task)
        self._dispatcher.requeue(retried)
        return failed

    def requeue_unstarted(self, tasks: Sequence[TaskRecord]) -> None:
        """Queues the tasks that were behind the one whose worker died. They pay nothing."""
        for task in tasks:
            task.next_attempt()
            task.unstarted += 1
        self._dispatcher.requeue(tasks)

    def _requeue(self, lease: Lease, task: TaskRecord) -> None:
        if self.has_peers:
            task.cls = self._dispatcher.after_failure(task.cls, lease.node_id, task.full_nodes)
            if task.cls is not lease.cls:
                self._dispatcher.trim(lease.cls)
            elif task.cls.failed_on and lease.lease_id in self._dispatcher.leases:
                self._dispatcher.close(lease)  # Another node may be free by now.
        self._dispatcher.requeue([task])
