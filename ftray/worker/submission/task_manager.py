"""Handles the outcomes of tasks and actor calls: results, failures, retries and yielded items.

Role: shell, in the owner, under the core's lock. Replies to tasks (`submit.py`) and actor calls (`actors.py`) arrive
here. Results go into the reference table, and the task's lineage is kept (`recovery.py`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from ftray.ids import RETURN_INDEX, return_id, return_ids
from ftray.ownership.dispatch import Lease
from ftray.ownership.lineage import ALL_RETURNS
from ftray.ownership.objects import IN_STORE, PENDING, Location
from ftray.ownership.retries import is_retriable
from ftray.ownership.streams import item_id
from ftray.ownership.tasks import TaskRecord
from ftray.wire import values as kinds
from ftray.wire.messages import TaskFailed, TaskReturns, TaskYield

if TYPE_CHECKING:
    from ftray.worker.core import Core

INDEX0 = RETURN_INDEX[0]


class Outcomes:
    """Records task results and errors, and releases task arguments."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.partial: dict[bytes, tuple[int, int]] = {}
        """Running tasks that have delivered some returns -> the latest attempt, and its latest return."""

    def done(self, task: TaskRecord, payload: Any) -> None:
        """A task has returned one small value, without references: the common case."""
        object_id = task.task_id + INDEX0
        core = self.core
        entry = core.runtime.entries.get(object_id)
        if entry is not None and entry.state is PENDING:
            core.runtime.states.resolve(object_id, entry, payload)
        if task.holds or task.attempt:
            if task.attempt:
                core.recovery.on_ended(task)
            self.release(task)

    def yielded(
        self, task: TaskRecord | None, message: TaskYield, payload: Any, worker_id: bytes, endpoint: str
    ) -> None:
        """Handles a yielded stream item, or one of a fixed number of returns, which is final even if the task fails."""
        core = self.core
        if task is not None and task.rerun and task.num_returns < 0:
            self._replay_item(task, message, payload, worker_id, endpoint)
            return
        if message.attempt and task is not None and message.attempt == task.attempt and not task.cancelled:
            core.reconstruction.on_made_again(task, message.index)
        if task is None or task.num_returns < 0:
            core.streams.item(message, payload, worker_id, endpoint)
            return
        object_id = item_id(task.task_id, task.num_returns, message.index)
        current = not task.cancelled and message.attempt == task.attempt
        if current:
            self.partial[task.task_id] = (message.attempt, message.index)
        if current and core.runtime.states.is_pending(object_id):
            self._take_item(object_id, message, payload, worker_id, endpoint)
        else:  # unwanted, or delivered by an earlier attempt
            self._refuse_item(object_id, message, worker_id, endpoint)
        core.runtime.run_effects()

    def _replay_item(self, task: TaskRecord, message: TaskYield, payload: Any, worker_id: bytes, endpoint: str) -> None:
        """Handles an item of a stream that has no reader and is rerun to reconstruct lost items."""
        core, value = self.core, message.value
        object_id = item_id(task.task_id, task.num_returns, message.index)
        current = not task.cancelled and message.attempt == task.attempt
        if current and core.reconstruction.wants_item(task, message.index):
            self._hold_contained(object_id, message, worker_id, endpoint)
        else:
            self._refuse_item(object_id, message, worker_id, endpoint)
        item = Location(value.node_id, value.size) if value.kind == kinds.IN_STORE else payload
        goes_on = current and core.recovery.on_replayed(task, message.index, item)
        core.streams.read_all(message, worker_id, endpoint, close=not goes_on)
        core.runtime.run_effects()

    def _take_item(self, object_id: bytes, message: TaskYield, payload: Any, worker_id: bytes, endpoint: str) -> None:
        self._hold_contained(object_id, message, worker_id, endpoint)
        self.core.objects.take_value(object_id, message.value, payload)

    def _hold_contained(self, object_id: bytes, message: TaskYield, worker_id: bytes, endpoint: str) -> None:
        if message.value.refs:
            inner = [(ref.object_id, ref.owner, ref.endpoint) for ref in message.value.refs]
            token = (worker_id, endpoint, message.task_id, message.attempt, message.index)
            self.core.runtime.table.receive_contained(object_id, inner, token, extend=True)

    def _refuse_item(self, object_id: bytes, message: TaskYield, worker_id: bytes, endpoint: str) -> None:
        if message.value.refs:
            self.core.borrowing.ack_returns((worker_id, endpoint, message.task_id, message.attempt, message.index))
        self.core.objects.unwanted(object_id, message.value)

    def yields(self, task: TaskRecord) -> bool:
        """Whether the task delivers its results one by one."""
        return task.num_returns < 0 or task.task_id in self.partial

    def replayed(self, lease: Lease, attempt: TaskRecord, message: TaskYield, payload: Any) -> None:
        """An item from a stale attempt, or from a backup that has not caught up. It may replace an unreachable one."""
        core = self.core
        object_id = item_id(attempt.task_id, attempt.num_returns, message.index)
        if not attempt.cancelled:
            core.reconstruction.on_made_again(attempt, message.index)
        core.streams.read_all(message, lease.worker_id, lease.endpoint, close=attempt.cancelled)
        entry = core.runtime.entries.get(object_id)
        if not attempt.cancelled and entry is not None and entry.state is PENDING:
            self._take_item(object_id, message, payload, lease.worker_id, lease.endpoint)
        else:
            if message.value.refs:
                token = (lease.worker_id, lease.endpoint, attempt.task_id, attempt.attempt, message.index)
                core.borrowing.ack_returns(token)
            if message.value.kind == kinds.IN_STORE:
                for number in {0, attempt.attempt}:  # replayed items are stored as attempt 0
                    self._free_unused((object_id,), lease.node_id, number)
        core.runtime.run_effects()

    def discard(self, lease: Lease, attempt: TaskRecord, message: TaskReturns | None = None) -> None:
        """Releases what an attempt that lost its race has stored or returned."""
        for index, value in enumerate(message.returns if message is not None else ()):
            if value.refs:
                self.core.borrowing.ack_returns(
                    (lease.worker_id, lease.endpoint, attempt.task_id, attempt.attempt, index)
                )
        self._free_unused(return_ids(attempt.task_id, max(attempt.num_returns, 0)), lease.node_id, attempt.attempt)

    def _free_unused(self, object_ids: Iterable[bytes], node_id: bytes, attempt: int) -> None:
        unused = tuple(x for x in object_ids if not self.core.reconstruction.may_be_on(x, node_id))
        if unused:
            self.core.objects.free_run(unused, node_id, attempt)

    def is_to_come(self, task: TaskRecord, object_id: bytes) -> bool:
        """Whether one of our generator tasks is about to yield this object again, because it died with its items and is
        being retried."""
        if task.num_returns < 0:
            return self.core.streams.is_to_come(task, object_id)
        attempt, newest = self.partial.get(task.task_id, (-1, -1))
        return attempt >= 0 and (attempt < task.attempt or newest < int.from_bytes(object_id[16:], "little"))

    def finish(self, task: TaskRecord, message: TaskReturns, payload: Any, worker_id: bytes, endpoint: str) -> None:
        """Records a task's returns, takes over the references in them, and releases its arguments."""
        core = self.core
        if task.cancelled:
            core.canceller.discard(task, message, worker_id, endpoint)
            return
        offset = 0
        entries, resolve, task_id = core.runtime.entries, core.runtime.states.resolve, task.task_id
        payload = bytes(payload)
        if task.rerun:
            for index in range(len(message.sizes) + len(message.returns)):
                core.reconstruction.on_made_again(task, index)
        for object_id, size in zip(return_ids(task_id, len(message.sizes)), message.sizes):
            end = offset + size
            entry = entries.get(object_id)
            if entry is not None and entry.state is PENDING:
                resolve(object_id, entry, payload[offset:end])
            offset = end
        for index, (object_id, value) in enumerate(zip(return_ids(task_id, len(message.returns)), message.returns)):
            if value.refs:
                token = (worker_id, endpoint, task_id, task.attempt, index)
                inner = [(ref.object_id, ref.owner, ref.endpoint) for ref in value.refs]
                core.runtime.table.receive_contained(object_id, inner, token, extend=True)
            if value.kind == kinds.IN_STORE:
                core.objects.take_value(object_id, value, b"")
            else:
                core.objects.take_value(object_id, value, payload[offset : offset + value.size])
                offset += value.size
        yielded = ALL_RETURNS
        if task.num_returns < 0:
            yielded = core.streams.yielded(task, message.yielded)
            core.streams.ended(task, message.yielded)
        if core.reconstruction.enabled or core.reconstruction.awaited or core.reconstruction.early_moves:
            core.recovery.on_ended(task, yielded)
        self.release(task)

    def failed(self, task: TaskRecord, message: TaskFailed, payload: bytes | bytearray) -> None:
        """An actor's method raised: the call is retried if that is allowed."""
        if message.cancelled:
            task.cancelled = True
        if is_retriable(task, message) and task.spend_retry():
            task.actor.again(task)
            self.core.actors.pump(task.actor)
        else:
            self.fail(task, bytes(payload))

    def fail(self, task: TaskRecord, error: object) -> None:
        """Fails all returns of a task with `error` (packed bytes or an exception), and releases its arguments.

        A cancelled task always gets the cancellation error.
        """
        core = self.core
        if task.original is not None:  # a backup that never started
            core.submitter.backups.lose(task, final=True)
            return
        if task.cancelled:
            error = core.canceller.error(task)
        if task.deps:
            core.submitter.unfinished.pop(task.task_id, None)
        for index in range(0 if task.rerun else task.num_returns):
            object_id = return_id(task.task_id, index)
            entry = core.runtime.entries.get(object_id)
            if entry is not None and (entry.state is IN_STORE or core.reconstruction.is_lost(object_id)):
                continue  # yielded before
            if entry is not None and entry.state is PENDING:
                core.runtime.states.fail(object_id, entry, error)
            if isinstance(error, Exception) or task.num_returns > 1:
                core.objects.free_in_store(object_id)  # it may have been stored before the failure
        yielded = ALL_RETURNS
        if task.num_returns < 0:
            yielded = core.streams.yielded(task, None)
            core.streams.failed(task, error)
        if core.reconstruction.enabled or core.reconstruction.awaited or core.reconstruction.early_moves:
            core.recovery.on_ended(task, yielded, error)
        self.release(task)

    def release(self, task: TaskRecord) -> None:
        """Releases what a finished or failed task holds."""
        core = self.core
        if core.submitter.oom.spent:
            core.submitter.oom.ended(task.task_id)
        if self.partial:
            self.partial.pop(task.task_id, None)
        if task.attempt:
            core.objects.free_leftovers(task.task_id, task.num_returns)
        if task.holds:
            holds, task.holds = task.holds, ()
            core.runtime.table.remove_submitted(holds)
        if core.runtime.table.effects:
            core.runtime.run_effects()
