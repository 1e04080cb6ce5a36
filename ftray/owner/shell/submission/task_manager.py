"""Handles the outcomes of tasks and actor calls: results, failures and yielded items.

Role: shell, in the owner, under the runtime's lock. Replies to tasks and actor calls arrive here. Results go
into the reference table, and the task's lineage is kept (`recovery.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from ftray.base.ids import INDEX0, return_id, return_ids
from ftray.base.serialization.errors import argument_error, with_origin, with_remark
from ftray.base.serialization.pointers import head_of, pointer, slice_in
from ftray.base.wire import values as kinds
from ftray.base.wire.messages import TaskReturns, TaskYield, Value
from ftray.base.wire.task_messages import MAY_SLICE, NOT_SLICED, SLICED
from ftray.exceptions import TaskCancelledError
from ftray.owner.lineage.comparison import Digests, digests_in
from ftray.owner.lineage.containers import Containers
from ftray.owner.lineage.envelopes import keep_envelope
from ftray.owner.lineage.table import ALL_RETURNS, Yielded
from ftray.owner.references.objects import IN_STORE, PENDING, Location, resolution_of
from ftray.owner.references.table import Entry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.borrowing import Borrowing
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_errors import is_intended
from ftray.owner.shell.submission.history import OwnerHistory
from ftray.owner.shell.submission.recovery import Recovery
from ftray.owner.shell.submission.streams import StreamManager
from ftray.owner.shell.submission.task_log import TaskLog
from ftray.owner.tasks.delivered_items import DeliveredItems
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.held_results import HeldResults, Holds
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.retries import USED_GET
from ftray.owner.tasks.states import ENDED, PAUSED, RETURNED, SETTLING
from ftray.owner.tasks.streams import item_id
from ftray.owner.tasks.unread_errors import Failure

AWAITS_NODE = "has returned other values than before, and waits for the unreachable node that has the first ones"

RECORDED_DIGESTS_MAX = 1024
"""Each of a task's first yielded returns renews its record for a successor. A record has all digests so far."""


class TaskManager:
    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectAccess,
        borrowing: Borrowing,
        streams: StreamManager,
        recovery: Recovery,
        history: OwnerHistory,
        log: TaskLog,
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._borrowing = borrowing
        self._streams = streams
        self._reconstruction = runtime.state.reconstruction
        self._recovery = recovery
        self.history = history
        self.unread = objects.unread
        self._kept = objects.kept
        self.log = log
        self.costs = log.costs
        self._features = runtime.features
        self.table = runtime.state.dispatcher.tasks
        self._policy = runtime.state.policy
        self._backpressure = runtime.state.dispatcher.backpressure
        self.backups = runtime.state.backups
        self._held: HeldResults[TaskRecord, Callable[[], None]] = HeldResults(self._finish_held)
        self.containers = Containers(runtime.entries, lambda value: slice_in(value).size)
        self._failing: deque[tuple[TaskRecord, Entry]] = deque()
        """Tasks with a failed argument. The first one is being failed."""
        self.oom_kills: dict[bytes, int] = {}
        """How often each unfinished task was killed for lack of memory."""
        self._partial = self.table.partial
        self._delivered: dict[bytes, DeliveredItems] = {}
        """The digests of those returns, if retries are compared."""

    def done(self, task: TaskRecord, payload: Any) -> None:
        """A task has returned one small value, without references: the common case."""
        if task.rerun:
            self.finish(task, TaskReturns(task.task_id, task.work_us, (), (len(payload),)), payload, b"", "")
            return
        is_watched = any(self._features.interests)
        if is_watched and self._features.holds_back_results(task, None, payload):
            return
        self.table.move(task, ENDED)
        runtime = self._runtime
        if is_watched:
            self._features.on_task_finished(task, ())
        object_id = task.task_id + INDEX0
        entry = runtime.entries.get(object_id)
        if entry is not None and entry.state is PENDING:
            runtime.states.resolve(object_id, entry, payload)
        if task.function.output_bytes:
            self._policy.on_returned(task, 0)
        if self._backpressure.is_active:
            self._backpressure.on_ended(task)
        if task.last_attempt or is_watched:
            if task.attempt:
                self._recovery.on_ended(task)
            self.release(task)
        elif holds := task.pinned_ids:
            task.pinned_ids = ()
            if self._kept.stored:
                self._kept.on_read(holds)
            runtime.table.remove_submitted(holds)
            if runtime.effects:
                runtime.run_effects()

    def yielded(
        self, task: TaskRecord | None, message: TaskYield, payload: Any, worker_id: bytes, endpoint: str
    ) -> None:
        """Handles a yielded stream item, or one of a fixed number of returns, which is final even if the task fails."""
        if task is not None and message.store_bytes:
            self._policy.before_stored(task, message.value.node_id, message.store_bytes, message.store_used)
            self._policy.on_source_output(task, worker_id, endpoint)
            self._runtime.run_effects()
        if task is not None and message.value.envelope is not None:
            keep_envelope(task, message.value.envelope)
        if task is not None and task.rerun:
            self._replay_item(task, message, payload, worker_id, endpoint)
            return
        if task is None or task.num_returns < 0:
            self._streams.item(message, payload, worker_id, endpoint)
            return
        object_id = item_id(task.task_id, task.num_returns, message.index)
        current = not task.cancelled and message.attempt == task.attempt
        if current:
            self._compare_return(task, message)
            self._partial[task.task_id] = (message.attempt, message.index)
        if current and self._takes(task, message, payload):
            self._accept_item(object_id, message, payload, worker_id, endpoint)
        else:  # unwanted, or delivered by an earlier attempt
            self._reject_item(object_id, message, worker_id, endpoint)
        self._runtime.run_effects()

    def _compare_return(self, task: TaskRecord, message: TaskYield) -> None:
        """Records the digest of a yielded return, or compares it with that of an earlier attempt."""
        if task.task_id not in self._partial and self._is_compared(task) and not task.options.accept_differences:
            self._delivered[task.task_id] = DeliveredItems()
            self._reconstruction.uses.on_delivering(task, task.num_returns)
        if (delivered := self._delivered.get(task.task_id)) is None:
            return
        if message.index in delivered.digests and delivered.differs(message, 0):
            if self._reconstruction.uses.was_dropped_unread(return_id(task.task_id, message.index)):
                delivered.add(message, 0)
            elif self._recovery.withdraw_yielded(task, range(message.index, len(delivered.digests))):
                delivered.rewind(message.index)
            else:
                self._recovery.refuse_pending(task, task.num_returns)
                del self._delivered[task.task_id]
                return
        if message.index not in delivered.digests:
            delivered.add(message, 0)
            if message.index < RECORDED_DIGESTS_MAX:
                self._features.on_task_changed(task.task_id)

    def delivered_digests(self, task_id: bytes) -> Digests:
        """The digests of the returns that an unfinished task has yielded."""
        delivered = self._delivered.get(task_id)
        return {} if delivered is None or delivered.has_samples else delivered.digests

    def _is_compared(self, task: TaskRecord) -> bool:
        return bool(self._runtime.config.compare_attempts) and (task.has_node_retry or task.retries_left != 0)

    def differs(self, attempt: TaskRecord, message: TaskYield) -> bool:
        """Whether a backup's repeated item shows that it would not continue what was delivered."""
        delivered = self._delivered.get(attempt.task_id)
        return self._streams.differs(message) if delivered is None else delivered.differs(message, 0)

    def _takes(self, task: TaskRecord, message: TaskYield, payload: Any) -> bool:
        """Whether the object of a yielded value is to take it."""
        if not message.attempt:
            return self._runtime.states.is_pending(item_id(task.task_id, task.num_returns, message.index))
        value = resolution_of(message.value, payload)
        return self._recovery.takes_repeated(task, message.index, value, message.value.digest)

    def _replay_item(self, task: TaskRecord, message: TaskYield, payload: Any, worker_id: bytes, endpoint: str) -> None:
        """Handles an item of a generator that has no reader and is rerun to reconstruct lost items."""
        value = message.value
        object_id = item_id(task.task_id, task.num_returns, message.index)
        current = not task.cancelled and message.attempt == task.attempt
        digest = value.digest
        if current and self._recovery.wants_item(task, message.index, digest):
            self._streams.hold_contained(object_id, message, worker_id, endpoint)
        else:
            self._reject_item(object_id, message, worker_id, endpoint)
        item = resolution_of(value, payload)
        continues = current and self._recovery.on_replayed(task, message.index, item, digest, value.is_restored)
        if task.num_returns < 0:
            self._streams.ack_unread(message, worker_id, endpoint, close=not continues)
        self._runtime.run_effects()

    def _accept_item(self, object_id: bytes, message: TaskYield, payload: Any, worker_id: bytes, endpoint: str) -> None:
        self._streams.hold_contained(object_id, message, worker_id, endpoint)
        self._objects.take_value(object_id, message.value, payload)

    def _reject_item(self, object_id: bytes, message: TaskYield, worker_id: bytes, endpoint: str) -> None:
        if message.value.refs:
            self._borrowing.ack_returns((worker_id, endpoint, message.task_id, message.attempt, message.index))
        self._objects.free_unwanted(object_id, message.value)

    def replayed(self, lease: Lease, attempt: TaskRecord, message: TaskYield, payload: Any) -> None:
        """An item from a stale attempt, or from a backup that has not caught up. It may replace an unreachable one."""
        object_id = item_id(attempt.task_id, attempt.num_returns, message.index)
        self._streams.ack_unread(message, lease.worker_id, lease.endpoint, close=attempt.cancelled)
        if not attempt.cancelled and self._takes(attempt, message, payload):
            self._accept_item(object_id, message, payload, lease.worker_id, lease.endpoint)
        else:
            self._reject_item(object_id, message, lease.worker_id, lease.endpoint)
        self._runtime.run_effects()

    def discard(self, attempt: TaskRecord, message: TaskReturns, worker_id: bytes, endpoint: str) -> None:
        """Releases the values of a reply that does not count, and the references in them."""
        for index, value in enumerate(message.returns):
            if value.refs:
                self._borrowing.ack_returns((worker_id, endpoint, attempt.task_id, attempt.attempt, index))
            self._objects.free_unwanted(return_id(attempt.task_id, index), value)

    def discard_cancelled(
        self, task: TaskRecord, message: TaskReturns | None = None, worker_id: bytes = b"", endpoint: str = ""
    ) -> None:
        """Fails a cancelled task that returned anyway."""
        if message is not None:
            self.discard(task, message, worker_id, endpoint)
        self.fail(task, RETURNED)

    def on_attempt_ended(
        self, lease: Lease, attempt: TaskRecord, final: bool = False, work_us: int | None = None
    ) -> TaskRecord | None:
        """An attempt has ended without a result. Returns the task unless another attempt runs or has won."""
        task = attempt if attempt.original is None else self.backups.lose(attempt, final)
        if task is None:
            for object_id in return_ids(attempt.task_id, max(attempt.result_count, 0)):  # It may have stored some.
                self._objects.free_unused(object_id, Location(lease.node_id, 0, attempt.attempt))
        else:
            task.last_run = (lease, work_us)
        return task

    def finish(self, task: TaskRecord, message: TaskReturns, payload: Any, worker_id: bytes, endpoint: str) -> None:
        """Records a task's returns, takes over the references in them, and releases its arguments."""
        stored = [value for value in message.returns if value.kind == kinds.IN_STORE]
        task.work_us = max(0, message.work_us)
        self._policy.on_returned(task, sum([value.size for value in stored]))
        if stored:
            self._policy.before_stored(task, stored[0].node_id, message.store_bytes, message.store_used)
        if self._features.watches_all:
            if self._features.holds_back_results(task, message, payload):
                return
            self._features.on_task_finished(task, message.returns)
        if task.cancelled:
            self.discard_cancelled(task, message, worker_id, endpoint)
            return
        payload = bytes(payload)
        digests = None
        if task.rerun and not self._counts(task, message, payload):
            self.discard(task, message, worker_id, endpoint)
            self.pause([task], AWAITS_NODE)
            self._recovery.on_paused(task)
            return
        for value in stored:
            if value.envelope is not None:
                keep_envelope(task, value.envelope)
        if stored and stored[0].digest and not task.rerun and self._is_compared(task):
            digests = digests_in(message, payload, task.num_returns)
            self._reconstruction.uses.on_delivering(task, task.result_count)
        self.table.move(task, ENDED)
        container_id = self._take_returns(task, message, payload, worker_id, endpoint)
        yielded = ALL_RETURNS
        if task.num_returns < 0:
            yielded = self._streams.yielded(task, message.yielded)
            digests = self._streams.final_digests(task)
            self._streams.ended(task, message.yielded)
        self._after_end(task, yielded, None, digests)
        if container_id:
            self._runtime.table.remove_local(container_id)
            self._runtime.run_effects()
        if task.actor is not None and stored and message.store_bytes:
            self._policy.on_source_output(task, worker_id, endpoint)
            self._runtime.run_effects()

    def _counts(self, rerun: TaskRecord, message: TaskReturns, payload: bytes) -> bool:
        """Has a rerun's values compared with the earlier ones. Returns False if the rerun must wait."""
        values = [resolution_of(value, b"") for value in message.returns] or [b""] * len(message.sizes)
        digests = digests_in(message, payload, rerun.num_returns) if self._runtime.config.compare_attempts else {}
        restored = {index for index, value in enumerate(message.returns) if value.is_restored}
        return self._recovery.on_returned(rerun, values, digests, restored, message.yielded)

    def _take_returns(
        self, task: TaskRecord, message: TaskReturns, payload: bytes, worker_id: bytes, endpoint: str
    ) -> bytes:
        """Gives the pending returns their values. Returns the id of their container, if they have one."""
        offset = 0
        entries = self._runtime.entries
        resolve = self._runtime.states.resolve
        task_id = task.task_id
        for object_id, size in zip(return_ids(task_id, len(message.sizes)), message.sizes):
            end = offset + size
            entry = entries.get(object_id)
            if entry is not None and entry.state is PENDING:
                resolve(object_id, entry, payload[offset:end])
            offset = end
        container_id = b""
        head = b""
        if task.slices and len(message.returns) > task.num_returns:
            container_id = self._add_container(task, message.returns[-1])
            head = head_of(container_id, self._runtime.worker_id, self._runtime.endpoint)
        elif task.slices == MAY_SLICE:
            task.slices = NOT_SLICED
        returns = message.returns[: task.num_returns] if container_id else message.returns
        for index, (object_id, value) in enumerate(zip(return_ids(task_id, len(returns)), returns)):
            if value.kind == kinds.SLICE and container_id:
                entry = entries.get(object_id)
                if entry is not None and entry.state is PENDING:
                    self._runtime.table.set_contains(object_id, (container_id,))
                    resolve(object_id, entry, pointer(head, index, value.size))
                continue
            if value.refs:
                token = (worker_id, endpoint, task_id, task.attempt, index)
                inner = [(ref.object_id, ref.owner, ref.endpoint) for ref in value.refs]
                self._runtime.table.receive_contained(object_id, inner, token, extend=True)
                self._runtime.features.on_references_received(value.refs)
            if value.kind == kinds.IN_STORE:
                self._objects.take_value(object_id, value, b"")
            else:
                self._objects.take_value(object_id, value, payload[offset : offset + value.size])
                offset += value.size
        return container_id

    def _add_container(self, task: TaskRecord, value: Value) -> bytes:
        """Records a task's container, with a local reference."""
        container_id = return_id(task.task_id, task.num_returns)
        task.slices = SLICED
        self._runtime.table.add_owned(container_id)
        self._objects.take_value(container_id, value, b"")
        self.containers.add(container_id)
        return container_id

    def hold(self, task: TaskRecord, reason: str, resolve: Callable[[], None]) -> Holds:
        """Makes a task RETURNED until its holds are released. `resolve` then gives its results their values."""
        self.table.park(task, RETURNED, reason)
        return self._held.add(task, resolve)

    def _finish_held(self, task: TaskRecord, resolve: Callable[[], None]) -> None:
        if task.state is not RETURNED or self._runtime.closed:  # it was cancelled
            return
        self.table.move(task, ENDED)
        resolve()
        self._features.on_task_finished(task, ())
        self._after_end(task, ALL_RETURNS, None)

    def fail_for_argument(self, task: TaskRecord, failed: Entry) -> None:
        """Fails a task whose argument has failed. Its dependents follow in a loop, since a chain may be long."""
        self._failing.append((task, failed))
        if len(self._failing) > 1:
            return
        try:
            while self._failing:
                self._pass_on_failure(*self._failing[0])
                self._failing.popleft()
        finally:
            self._failing.clear()

    def _pass_on_failure(self, task: TaskRecord, failed: Entry) -> None:
        """Recovery words the error of a task that runs again."""
        if failed.owner is not None and is_intended(failed.value):
            task.is_error_handled = True
        self.fail(task, failed.value if task.rerun else argument_error(failed.value, task.function.name), failed)

    def fail(self, task: TaskRecord, error: object, argument: Entry | None = None) -> None:
        """Fails all returns of a task with `error` (packed bytes or an exception), and releases its arguments.

        A cancelled task always gets the cancellation error; `error` is RETURNED if it returned anyway.
        A PAUSED task may have ended while its error was worded.
        `argument` is the failed object that has caused the error, if any.
        """
        if task.state is ENDED:
            return
        if task.original is not None:  # a backup that never started
            self.backups.lose(task, final=True)
            return
        self.table.move(task, ENDED)
        if task.cancelled:
            # The reply for a task that had not started reports no run time.
            was_interrupted = isinstance(error, bytes) and bool(task.last_run and task.last_run[1])
            error = self.cancellation_error(task, has_run=was_interrupted or error is RETURNED)
        elif task.options.has_used_get and (isinstance(error, Exception) or task.options.retry_exceptions):
            error = with_remark(error, USED_GET)
        error = with_origin(error, task.task_id.hex())
        self._features.on_task_failed(task, error)
        self.log.on_failed(task, error)
        self.history.on_failed(task)
        if not task.rerun:
            self._await_reader(task, error, argument)
        for index in range(0 if task.rerun else task.result_count):
            object_id = return_id(task.task_id, index)
            entry = self._runtime.entries.get(object_id)
            if entry is not None and (entry.state is IN_STORE or self._reconstruction.is_lost(object_id)):
                continue  # yielded before
            if entry is not None and entry.state is PENDING:
                self._runtime.states.fail(object_id, entry, error)
            if isinstance(error, Exception) or task.num_returns > 1:
                self._objects.free_everywhere(object_id)  # it may have been stored before the failure
        yielded = ALL_RETURNS
        digests = None
        if task.num_returns < 0:
            yielded = self._streams.yielded(task, None)
            digests = self._streams.final_digests(task)
            self._streams.failed(task, error)
        self._after_end(task, yielded, error, digests)

    def _await_reader(self, task: TaskRecord, error: object, argument: Entry | None) -> None:
        """Has the error reported unless one of the results that are about to get it is read."""
        entries = self._runtime.entries
        inherited = None if argument is None else self.unread.held.get(argument)
        failure = inherited or Failure(task.function.name, error)
        if task.cancelled or task.is_error_handled:
            failure.is_handled = True
        if argument is None and isinstance(error, Exception):
            if is_intended(error):
                failure.is_handled = True
            if task.actor is not None and not task.cancelled and (handle := entries.get(task.actor.handle_id)):
                self.unread.on_read(handle)  # The call's error includes that of a failed constructor.
        if task.num_returns < 0:
            object_ids = self._streams.prepare_failure(task, error)
        else:
            object_ids = list(return_ids(task.task_id, task.num_returns))
        results = [entries[x] for x in object_ids if self._runtime.states.is_pending(x)]
        self._objects.error_reports.add(failure, results)

    def cancellation_error(self, task: TaskRecord, has_run: bool) -> Exception:
        """The alias replaces this. `has_run` says that the worker has reported the end of the task's code."""
        return TaskCancelledError(task.task_id.hex(), task.function.name)

    def _after_end(self, task: TaskRecord, yielded: Yielded, error: object, digests: Digests | None = None) -> None:
        logic = self._reconstruction
        if self._delivered:
            digests = self.delivered_digests(task.task_id) or digests
        if logic.enabled or logic.awaited or logic.early_moves or logic.uses.tasks:
            self._recovery.on_ended(task, yielded, error, digests)
        self.release(task)

    def pause(self, tasks: Iterable[TaskRecord], reason: str) -> None:
        """Sets tasks aside whose attempts have ended without results. `reason` says what they wait for."""
        for task in tasks:
            self.table.park(task, PAUSED, reason)

    def resume(self, task: TaskRecord) -> bool:
        """Resumes a paused task. Returns False if it has been cancelled or abandoned."""
        if task.state is not PAUSED:
            return False
        self.table.move(task, SETTLING)
        return True

    def release(self, task: TaskRecord) -> None:
        """Releases what a finished or failed task holds."""
        if self._backpressure.is_active:
            self._backpressure.on_ended(task)
        if any(self._features.interests):
            self._features.on_task_ended(task)
        if self.oom_kills or self._partial:
            self._forget_attempts(task)
        if task.last_attempt:
            self.history.on_ended(task)
            if task.attempt:
                self._objects.free_leftovers(task.task_id, task.result_count)
        if task.pinned_ids:
            holds, task.pinned_ids = task.pinned_ids, ()
            self._kept.on_read(holds)
            self._runtime.table.remove_submitted(holds)
        if self._runtime.effects:
            self._runtime.run_effects()

    def discard_attempts(self, task: TaskRecord) -> None:
        self._features.on_attempts_discarded(task)
        self._forget_attempts(task)

    def _forget_attempts(self, task: TaskRecord) -> None:
        """Drops what one attempt leaves for the next."""
        self.oom_kills.pop(task.task_id, None)
        self._partial.pop(task.task_id, None)
        self._delivered.pop(task.task_id, None)
