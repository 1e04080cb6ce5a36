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

A task that uses a queue's `get` has no budget, unless its user has set `max_retries` (`TaskRecord.on_uses_get`).

Only the first three are delayed by `retry_delay_s`, since the others say nothing about the task.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from zlib import crc32

from ftray.base.backoff import Backoff
from ftray.base.wire.messages import TaskFailed
from ftray.owner.tasks.dispatch import Lease, TaskDispatcher
from ftray.owner.tasks.effects import (
    RetryLater,
)
from ftray.owner.tasks.node_failures import NodeFailures
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import PAUSED

_ENDS = frozenset(("builtins.SystemExit", "ftray.exceptions.ActorExit"))
"""Exceptions that end the worker, which are never retried."""
_KILLS_NODES = frozenset(("ftray.exceptions.WorkerCrashedError", "ftray.exceptions.NodeDiedError"))
"""The two types that only the error of a task that kills its nodes has together. A retry of its parent would kill as
many again."""
_NODE_FULL = frozenset(("ftray.exceptions.OutOfDiskError", "ftray.exceptions.ObjectStoreFullError"))
FULL_NODES_MAX = 5
"""An object that did not fit on so many nodes is too large, and must not get the whole cluster avoided."""
_STRAYED = "ftray.exceptions.RepeatedCallError"
"""A further attempt would only add further effects."""
_PASSED_ON = "ftray.exceptions.TaskError"
"""A base class of errors that came from another task, and so say nothing about this node."""
DELAY_FACTORS = Backoff(1, 64)
JITTER_SHARE = 0.25
"""A delay is longer by up to this share, so that tasks which have failed together do not retry together."""
USED_GET = (
    "The task does not run again, because it or a task that it has submitted has called `get` on a queue, and a retry "
    "would hide that those items are lost. Use `with queue.take() as item`, which delivers an item again, or set "
    "max_retries to accept the loss."
)
USED_TAKE = (
    "The task does not run again, because it or a task that it has submitted has finished items of a queue, and would "
    "now take others. Pass results to a durable actor inside the block, or protect them with copies=2."
)
LACKS_ITEMS = (
    "An earlier attempt of this task, or a task that it has submitted, had finished items of a queue. The retry has "
    "handled the other items, so its return value would be incomplete. Store each result inside its block, for example "
    "in a durable actor, and return None. Or set max_retries to accept the value of the last attempt"
)
AWAITS_RETRY = "has failed, and waits for its next attempt (retry_delay_s)"


def is_retriable(task: TaskRecord, failure: TaskFailed) -> bool:
    """Whether the task may be retried for this exception."""
    ends_worker = failure.exits and not _ENDS.isdisjoint(failure.mro)
    return not ends_worker and covers(task.options.retry_exceptions, failure.mro)


def covers(retry_exceptions: bool | tuple[str, ...], mro: Sequence[str]) -> bool:
    """Whether the option `retry_exceptions` covers an exception whose classes have these names."""
    if _KILLS_NODES.issubset(mro) or _STRAYED in mro:
        return False
    if retry_exceptions is not True and retry_exceptions:
        return any(name in retry_exceptions for name in mro)
    return bool(retry_exceptions)


def class_names(error: BaseException) -> tuple[str, ...]:
    return tuple(f"{cls.__module__}.{cls.__qualname__}" for cls in type(error).__mro__)


def next_delay_s(task: TaskRecord) -> float:
    """Counts a delayed retry, and returns its delay."""
    factor = DELAY_FACTORS.pause(task.delays)
    task.delays += 1
    jitter = JITTER_SHARE * crc32(task.task_id) / 2**32
    return task.options.retry_delay_s * factor * (1 + jitter)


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
        needs_space = False
        if raised_here and self.has_peers and _NODE_FULL.intersection(failure.mro):
            if lease.node_id not in task.full_nodes and len(task.full_nodes) < FULL_NODES_MAX:
                needs_space = task.spend_node_retry()
                task.full_nodes += (lease.node_id,)
        retried = needs_space or (is_retriable(task, failure) and task.spend_retry())
        if raised_here and self.has_peers and self._avoids_nodes():
            self.nodes.on_failure(task, lease, now_ms, False, retried and not task.retries_left)
        if retried:
            self._requeue(lease, task, may_delay=not needs_space)
        return retried

    def on_crash(self, lease: Lease, task: TaskRecord, now_ms: float) -> bool:
        """The worker died while it ran this task. Returns False if the task has to fail."""
        retried = task.spend_retry()
        if self.has_peers and self._avoids_nodes():
            self.nodes.on_failure(task, lease, now_ms, True, retried and not task.retries_left)
        if retried:
            self._requeue(lease, task, may_delay=True)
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

    def retry_later(self, lease: Lease, task: TaskRecord, pause_ms: float, reason: str) -> None:
        """Queues a task that has failed on this lease after a pause, in which it needs no lease."""
        self._dispatcher.lower_demand(lease.cls)  # The node would replace a lost lease.
        self.pause(task, pause_ms, reason)

    def pause(self, task: TaskRecord, pause_ms: float, reason: str) -> None:
        """Makes a task or call wait for its retry."""
        self._dispatcher.tasks.park(task, PAUSED, reason)
        self._dispatcher.backpressure.on_ended(task)  # Other tasks would be held back for its sake.
        self._dispatcher.effects.append(RetryLater(task.task_id, task.attempt, pause_ms))

    def _requeue(self, lease: Lease, task: TaskRecord, may_delay: bool) -> None:
        if self.has_peers:
            task.cls = self._dispatcher.after_failure(task.cls, lease.node_id, task.full_nodes)
            if task.cls is not lease.cls:
                self._dispatcher.trim(lease.cls)
            elif task.cls.failed_on and lease.lease_id in self._dispatcher.leases:
                self._dispatcher.close(lease)  # Another node may be free by now.
        if may_delay and task.options.retry_delay_s:
            self.retry_later(lease, task, next_delay_s(task) * 1000.0, AWAITS_RETRY)
        else:
            self._dispatcher.requeue([task])
