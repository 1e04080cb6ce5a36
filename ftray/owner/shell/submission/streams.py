"""The owner's side of generator tasks: turns items into objects, serves readers, and reports reads to the worker.

Role: shell around `tasks/streams.py`. Besides its items, a streaming task has two reference table entries:
- the *completion* (`completed()`), which is ready when the task has ended;
- the *handle*, held only by the `ObjectRefGenerator`. Once it is freed, there is no reader.
The next item to arrive (the *head*) also has an entry, so a reader waits for it as for any object: in `next`, in
`wait`, under asyncio and trio. If the stream ends without it, the head is freed, which also wakes the reader.

Rules: the stream holds an item from its arrival until it is read; then its reference takes over. When the handle and
completion are gone, the owner asks the worker to close the generator. For `num_returns="dynamic"` the completion is
return 0, whose value lists the other references. A callback thread pickles it, since nothing is serialised under the
lock.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from ftray.base.ids import HANDLE_INDEX, TASK_ID_BYTES, return_id
from ftray.base.serialization.codec import NONE_PICKLED, serialize
from ftray.base.wire import values as kinds
from ftray.base.wire.messages import StreamRead, TaskYield
from ftray.base.wire.values import UNCOMPARED
from ftray.exceptions import FtrayError
from ftray.owner.lineage.comparison import Digests
from ftray.owner.lineage.errors import difference_error, replay_error
from ftray.owner.lineage.table import Yielded
from ftray.owner.references.objects import FAILED, PENDING, Location, Resolution, resolution_of
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.borrowing import Borrowing
from ftray.owner.shell.objects.dynamic_results import DynamicObjectRefGenerator
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.recovery import Recovery
from ftray.owner.tasks.delivered_items import DeliveredItems
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.streams import DROPPED, GAP, SKIP, TAKE, Stream, StreamRecord

REPLACEABLE_MAX = 10_000
"""Until so many references were taken, each item keeps a digest of its own, and counts only once it is seen."""


class CompletionWaiters(list[Any]):
    """Waiters for a stream's end. The first lifts backpressure, because such a waiter reads no items."""

    def __init__(self, streams: StreamManager, record: StreamRecord) -> None:
        super().__init__()
        self.streams = streams
        self.record = record

    def append(self, waiter: Any) -> None:
        super().append(waiter)
        self.record.state.lift()
        self.streams.report_progress(self.record, False)


class StreamManager:
    """Tracks the streams of tasks submitted here. Methods run under the runtime's lock unless noted."""

    def __init__(
        self, runtime: Runtime, objects: ObjectAccess, borrowing: Borrowing, peers: Peers, recovery: Recovery
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._borrowing = borrowing
        self._peers = peers
        self._reconstruction = runtime.state.reconstruction
        self._uses = self._reconstruction.uses
        self._recovery = recovery
        self.records = runtime.state.tasks.streams

    def open(self, task: TaskRecord) -> None:
        """Adds a streaming task's completion, handle and head before submission, each with a local reference."""
        config = self._runtime.config
        state = Stream(task.options.ahead_max, config.generator_ahead_max, config.generator_ahead_bytes_max)
        record = StreamRecord(task, state)
        if config.compare_attempts and task.retries_left and not task.options.accept_differences:
            record.delivered = DeliveredItems()
        self.records[task.task_id] = record
        completion = self._runtime.table.add_owned(record.completion_id)
        completion.task = record
        if record.offset:
            return
        completion.waiters = CompletionWaiters(self, record)
        handle = self._runtime.table.add_owned(return_id(task.task_id, HANDLE_INDEX))
        handle.task = record
        self._new_head(record)

    def _new_head(self, record: StreamRecord) -> None:
        record.head_id = head_id = record.item_id(record.state.arrived)
        record.head = self._runtime.table.add_owned(head_id)

    # --- items arrive ------------------------------------------------------------------------------------------------

    def item(self, message: TaskYield, payload: bytes | bytearray, worker_id: bytes, endpoint: str) -> None:
        record = self.records.get(message.task_id)
        value = message.value
        if record is None or record.task is None or message.attempt != record.task.attempt:
            self._reject(message, worker_id, endpoint)
            return
        state = record.state
        if state.attempt != message.attempt:
            record.worker_id = worker_id
            record.endpoint = endpoint
            record.newest = -1
            self._discard_staged(record)
        task = record.task
        if message.index < state.arrived and not self._admit_repeated(record, task, message):
            self._reject(message, worker_id, endpoint)
            self.ack_unread(message, worker_id, endpoint, close=True)
            self._recovery.refuse_pending(task, state.arrived)
            self._stop(record, difference_error(record.item_id(state.arrived), task))
            return
        verdict = state.item(message.attempt, message.index, value.size)
        record.newest = message.index
        if verdict is SKIP and message.index < state.arrived and not task.cancelled:
            self._on_repeated(record, task, message, bytes(payload))
        elif verdict is TAKE:
            self._track(record, task, message)
            if record.delivered is not None:
                record.delivered.add(message, self._final_count(record))
            head = record.head
            head_id = record.head_id
            if head is None:  # a dynamic task: single items have no waiters
                head_id = record.item_id(message.index)
                head = self._runtime.table.add_owned(head_id)
            else:
                self._new_head(record)
            if value.refs:
                self.hold_contained(head_id, message, worker_id, endpoint, extend=False)
                self._runtime.run_effects()
            if value.kind == kinds.INLINE:
                self._runtime.states.resolve(head_id, head, payload)
            else:
                self._objects.take_value(head_id, value, payload)
        else:
            self._reject(message, worker_id, endpoint)
            if verdict is GAP:
                why = f"item {state.arrived} did not arrive, but item {message.index} did"
                self._stop(record, FtrayError(f"{task.function.name} failed: {why}"))
                return
        if state.free or message.attempt or state.cut_at:
            self.report_progress(record, False)

    def _track(self, record: StreamRecord, task: TaskRecord, message: TaskYield) -> None:
        """Has the uses of a new item recorded, from the first item on."""
        state = record.state
        if (tracked := self._uses.tasks.get(record.task_id)) is not None:
            tracked.result_count = max(tracked.result_count, state.arrived)
            if state.read > REPLACEABLE_MAX:
                self._uses.forget(record.task_id)
        elif not state.read and max(message.value.digest, message.sample) > UNCOMPARED:
            if record.delivered is not None or message.value.kind == kinds.IN_STORE:
                self._uses.on_delivering(task, state.arrived)

    def final_digests(self, task: TaskRecord) -> Digests | None:
        """The digests of all items of a generator that is ending. Without them, no rerun may replace its items."""
        record = self.records.get(task.task_id)
        delivered = None if record is None or record.task is None else record.delivered
        digests = None if delivered is None else delivered.whole()
        if digests is None and not task.rerun and not task.options.accept_differences:
            self._uses.forget(task.task_id)
        return digests

    def differs(self, message: TaskYield) -> bool:
        """Whether a repeated item shows that a retry would not continue what the reader has."""
        record = self.records.get(message.task_id)
        if record is None or record.task is None or record.delivered is None:
            return False
        has_reader = not record.state.left or bool(record.withdrawn)
        return has_reader and record.delivered.differs(message, self._final_count(record))

    def _final_count(self, record: StreamRecord) -> int:
        """How many leading items can no longer be replaced. The number never falls."""
        if record.task_id in self._uses.tasks:
            return 0
        return min(record.withdrawn) if record.withdrawn else record.state.read

    def _admit_repeated(self, record: StreamRecord, task: TaskRecord, message: TaskYield) -> bool:
        """Takes back the unseen items from this one on if it differs. Returns False if that is impossible."""
        if record.delivered is None or not self.differs(message):
            return True
        index = message.index
        if self._uses.was_dropped_unread(record.item_id(index)):
            record.delivered.add(message, 0)
            return True
        taken = range(index, record.state.read)
        unseen = self._uses.unseen(record.task_id, taken)
        if index < self._final_count(record):
            return False
        if taken and not (index in unseen and self._recovery.withdraw_yielded(task, unseen)):
            return False
        if (first_unread := max(index, record.state.read)) < record.state.arrived:
            self._rewind(record, task, first_unread)
        for each in unseen:
            record.delivered.digests.pop(each, None)
        record.withdrawn.update(unseen)
        record.unproven = max(set(taken) - record.withdrawn, default=-1)
        return True

    def _on_repeated(self, record: StreamRecord, task: TaskRecord, message: TaskYield, payload: bytes) -> None:
        """Gives a repeated item to its object if that was lost or withdrawn."""
        index = message.index
        object_id = record.item_id(index)
        value = resolution_of(message.value, payload)
        if index in record.withdrawn or self._recovery.takes_repeated(task, index, value, message.value.digest):
            self.hold_contained(object_id, message, record.worker_id, record.endpoint)
            self._runtime.run_effects()
            if index in record.withdrawn:
                record.staged.append((message, payload))
            else:
                self._take_repeated(record, message, payload)
        else:
            self._reject(message, record.worker_id, record.endpoint)
        if index >= record.unproven and record.staged:
            staged, record.staged = record.staged, []
            for each in staged:
                assert record.delivered is not None
                record.delivered.add(each[0], self._final_count(record))
                record.withdrawn.discard(each[0].index)
                self._take_repeated(record, *each)

    def _take_repeated(self, record: StreamRecord, message: TaskYield, payload: bytes) -> None:
        object_id = record.item_id(message.index)
        self._objects.take_value(object_id, message.value, payload)
        if message.index < record.state.read:  # The copies that its readers had of the earlier value are freed.
            self._recovery.copy_here((object_id,))

    def _discard_staged(self, record: StreamRecord) -> None:
        staged, record.staged = record.staged, []
        for message, _ in staged:
            self._objects.free_unwanted(record.item_id(message.index), message.value)

    def _refuse_withdrawn(self, record: StreamRecord, task: TaskRecord) -> None:
        """The task has ended. A later run could not tell whether its values for these items fit the others."""
        withdrawn, record.withdrawn = record.withdrawn, set()
        self._discard_staged(record)
        if withdrawn:
            self._recovery.refuse_pending(task, max(withdrawn) + 1)

    def _rewind(self, record: StreamRecord, task: TaskRecord, count: int) -> None:
        """Releases the unread items after the first `count`, so that a retry's items take their places."""
        assert record.delivered is not None
        unread = range(count, record.state.arrived)
        self._recovery.on_items_taken_back(task, map(record.item_id, unread))
        self._release_items(record, unread)
        self._drop_head(record)
        self._runtime.run_effects()
        record.state.rewind(count)
        record.delivered.rewind(count)
        if not record.offset:
            self._new_head(record)

    def hold_contained(
        self, object_id: bytes, message: TaskYield, worker_id: bytes, endpoint: str, extend: bool = True
    ) -> None:
        """Takes over the references inside an item."""
        if message.value.refs:
            inner = [(ref.object_id, ref.owner, ref.endpoint) for ref in message.value.refs]
            token = (worker_id, endpoint, message.task_id, message.attempt, message.index)
            self._runtime.table.receive_contained(object_id, inner, token, extend=extend)
            self._runtime.features.on_references_received(message.value.refs)

    def lift(self, task: TaskRecord) -> None:
        """Lifts backpressure: the reader waits for something that comes only after the task ends."""
        record = self.records.get(task.task_id)
        if record is not None:
            record.state.lift()
            self.report_progress(record, False)

    def cut_off(self, task: TaskRecord, prefers_end: bool) -> None:
        """Closes a running generator so that it can be retried. With `prefers_end` it gets a chance to end first."""
        record = self.records.get(task.task_id)
        if record is not None and record.state.attempt == task.attempt:
            record.state.cut_off(self._runtime.config.generator_ahead_max if prefers_end else 0)
            self.report_progress(record, False)

    def is_cut_off(self, task: TaskRecord) -> bool:
        """Whether the current attempt was closed by `cut_off`."""
        record = self.records.get(task.task_id)
        return record is not None and record.state.attempt == task.attempt and record.state.is_cut_off

    def _reject(self, message: TaskYield, worker_id: bytes, endpoint: str) -> None:
        """Releases an unwanted item and the references in it."""
        value = message.value
        if value.refs:
            self._borrowing.ack_returns((worker_id, endpoint, message.task_id, message.attempt, message.index))
        if value.kind == kinds.IN_STORE:
            record = self.records.get(message.task_id)
            # For a forgotten stream the index offset is unknown, and neither candidate object is needed.
            for offset in (0, 1) if record is None else (record.offset,):
                self._objects.free_unwanted(return_id(message.task_id, message.index + offset), value)

    def _stop(self, record: StreamRecord, error: FtrayError) -> None:
        """Fails the task and closes its generator, whose items do not continue the stream."""
        record.state.drop()
        self.report_progress(record, False)
        task = record.task
        assert task is not None
        task.forbid_retries()
        task.is_error_handled = True  # The reader gets `error`, however the attempt ends.
        self.failed(task, error)

    def ack_unread(self, message: TaskYield, worker_id: bytes, endpoint: str, close: bool) -> None:
        """Acknowledges an item of an attempt that has no reader, so its generator continues or closes. A cancelled one
        must be closed, since the cancellation may have reached the worker before the task did."""
        read = DROPPED if close else message.index + 1
        self._peers.send(worker_id, endpoint, StreamRead(message.task_id, message.attempt, read))

    # --- the task ends -----------------------------------------------------------------------------------------------

    def yielded(self, task: TaskRecord, count: int | None) -> Yielded:
        """The progress of an ending task whose last attempt yielded `count` items (None if it failed). Unread
        items of an earlier attempt beyond that number are taken back."""
        record = self.records.get(task.task_id)
        if record is None or record.task is None:
            return Yielded(count or 0, False)
        state = record.state
        if count is not None and state.read <= count < state.arrived and record.delivered is not None:
            self._rewind(record, task, count)
        return Yielded(record.state.arrived, count == record.state.arrived and not record.state.dropped)

    def ended(self, task: TaskRecord, yielded: int) -> None:
        """The generator is exhausted."""
        record = self.records.get(task.task_id)
        if record is None or record.task is None:
            return
        state = record.state
        if not state.end(yielded):
            state.over = False
            error = f"{yielded} items were sent, but only {state.arrived} arrived"
            return self.failed(task, FtrayError(f"{task.function.name} failed: {error}"))
        if yielded < state.arrived and not state.left and not task.options.accept_differences:
            state.over = False
            return self.failed(task, replay_error(task, state.arrived, yielded))
        record.task = None
        if task.attempt:
            self._refuse_withdrawn(record, task)
            self._free_unreported(record)
        if record.offset and not state.left:
            self._start_list(record)
            return
        self._drop_head(record)
        self._complete(record, NONE_PICKLED)
        self._runtime.run_effects()

    def prepare_failure(self, task: TaskRecord, error: object) -> list[bytes]:
        """Returns the ids of the objects to which `failed` will give this error. Adds that of a dynamic task."""
        record = self.records.get(task.task_id)
        if record is None or record.task is None:
            return []
        last_id = record.item_id(record.state.arrived)
        if record.lists(error):
            self._runtime.table.add_owned(last_id)
            return [last_id]
        return [last_id, record.completion_id]

    def failed(self, task: TaskRecord, error: object) -> None:
        """The task has failed permanently, with packed bytes or an ftray exception."""
        record = self.records.get(task.task_id)
        if record is None or record.task is None:
            return
        state = record.state
        record.task = None
        self._refuse_withdrawn(record, task)
        last = state.arrived
        lost_id = record.item_id(last)
        if task.attempt or isinstance(error, BaseException):
            self._free_unreported(record)
        else:
            self._objects.free_everywhere(lost_id)  # it may have been stored before the failure
        if record.lists(error):
            state.fail()
            entry = self._runtime.entries.get(lost_id) or self._runtime.table.add_owned(lost_id)
            self._runtime.states.fail(lost_id, entry, error)
            self._start_list(record)
            return
        if record.offset:
            state.end(last)
            self._release_items(record, state.leave())
        else:
            state.fail()
            head = record.head
            head_id = record.head_id
            record.head = None
            if head is not None and head.state is PENDING:
                self._runtime.states.fail(head_id, head, error)
        self._complete(record, None, error)
        self._runtime.run_effects()

    def kept(self, task: TaskRecord) -> int:
        """How many leading values of a retried task were already yielded by earlier attempts."""
        if task.num_returns < 0 and task.rerun:
            return HANDLE_INDEX  # all
        if task.num_returns < 0:
            record = self.records.get(task.task_id)
            if record is None:
                return 0
            return min(record.withdrawn, default=record.state.arrived)
        for index in range(task.num_returns):
            entry = self._runtime.entries.get(return_id(task.task_id, index))
            if entry is not None and entry.state is PENDING:
                return index
        return task.num_returns

    def _free_unreported(self, record: StreamRecord) -> None:
        """Frees items that a dead worker may have stored without reporting them."""
        config = self._runtime.config
        count_max = config.generator_ahead_bytes_max // config.inline_bytes_max + 2 if config.inline_bytes_max else 2
        first = record.state.arrived
        for index in range(first, first + min(count_max, config.generator_ahead_max + 1)):
            self._objects.free_everywhere(record.item_id(index))

    def _complete(self, record: StreamRecord, value: Resolution | None, error: object = None) -> None:
        """Resolves the completion with `value`, or fails it with `error` if there is no value."""
        if record.state.left or record.offset:
            self.records.pop(record.task_id, None)
        completion_id = record.completion_id
        entry = self._runtime.entries.get(completion_id)
        if entry is not None:
            entry.task = None
            if entry.state is PENDING and value is not None:
                self._runtime.states.resolve(completion_id, entry, value)
            elif entry.state is PENDING:
                self._runtime.states.fail(completion_id, entry, error)

    def _drop_head(self, record: StreamRecord) -> None:
        """No more items will come: wakes the head's waiters, which find nothing."""
        head = record.head
        if head is not None:
            record.head = None
            if head.state is PENDING:
                self._runtime.states.resolve(record.head_id, head, NONE_PICKLED)
            self._runtime.table.remove_local(record.head_id)

    def _release_items(self, record: StreamRecord, indexes: range) -> None:
        for index in indexes:
            self._runtime.table.remove_local(record.item_id(index))

    # --- dynamic: the list of references -----------------------------------------------------------------------------

    def _start_list(self, record: StreamRecord) -> None:
        """Passes the items to a thread that builds the list of their references."""
        unread = record.state.leave()  # the thread takes over their holds
        ids = [record.item_id(index) for index in unread]
        self._objects.callbacks.submit(partial(self._make_list, record, ids))
        self._runtime.run_effects()

    def _make_list(self, record: StreamRecord, ids: list[bytes]) -> None:
        """Builds the list of references that a "dynamic" task returns. Call it without the lock."""
        refs: list[ObjectRef[Any]] = [ObjectRef(object_id, self._objects) for object_id in ids]
        object_id = record.completion_id
        value: Resolution | None = None
        failure: FtrayError | None = None
        try:
            serialized = serialize(DynamicObjectRefGenerator(refs))
            if serialized.size <= self._runtime.config.inline_bytes_max:
                value = serialized.to_bytes()
            else:
                self._objects.write(object_id, serialized, self._runtime.worker_id, keep=True)
                value = Location(self._runtime.node_id, serialized.size)
        except FtrayError as error:
            failure = error
        with self._runtime.lock:
            self._runtime.process_releases()
            entry = self._runtime.entries.get(object_id)
            if entry is None and isinstance(value, Location):
                self._objects.unhold(object_id)
                self._objects.free_in_store(object_id, value.node_id)
            elif entry is not None and value is not None:
                self._runtime.table.set_contains(object_id, ids)
            self._complete(record, value, failure)
            self._runtime.flush()

    # --- reading -----------------------------------------------------------------------------------------------------

    def take(self, record: StreamRecord) -> bytes | None:
        """The id of the next item, whose hold the caller takes over; None when it has not arrived."""
        state = record.state
        index = state.take()
        if index >= 0:
            if not state.free:
                self.report_progress(record, False)
            return record.item_id(index)
        head = record.head
        if head is not None and head.state is FAILED:
            # The session is over: everything that was pending has failed.
            record.head = None
            state.fail()
            return record.item_id(state.take())
        if not state.over:
            self.report_progress(record, True)
        return None

    def step[W](self, record: StreamRecord, make_waiter: Callable[[], W]) -> tuple[Any, bytes, W | None]:
        """The next item's reference. If it is pending: None, the awaited object's id, and the registered waiter. At the
        end of the stream, none of these. Not under the lock."""
        with self._runtime.lock:
            if self._runtime.released:
                self._runtime.process_releases()
            object_id = self.take(record)
            if object_id is not None:
                if self._runtime.reactor.dirty:
                    self._runtime.flush()
                return ObjectRef(object_id, self._objects), b"", None
            head = record.head
            if head is None or head.state is not PENDING:
                return None, b"", None
            waiter = make_waiter()
            self._objects.add_waiter(record.head_id, head, waiter)
            self._runtime.flush()
            return None, record.head_id, waiter

    def report_progress(self, record: StreamRecord, reader_waits: bool) -> None:
        """Sends the worker any due read progress."""
        keep_open = record.state.dropped and record.state.attempt > 0 and self._has_lost_items_ahead(record)
        while (read := record.state.next_report(reader_waits, keep_open)) is not None:
            self._peers.send(record.worker_id, record.endpoint, StreamRead(record.task_id, record.state.attempt, read))

    def _has_lost_items_ahead(self, record: StreamRecord) -> bool:
        """Whether a retry has yet to reach items that are lost. Closing it now would cost these another run."""
        if record.newest >= record.last_lost:
            lost = self._reconstruction.is_lost
            stranded = self._reconstruction.stranded
            ahead = reversed(range(record.newest + 1, record.state.arrived))
            record.last_lost = next((i for i in ahead if (x := record.item_id(i)) in stranded or lost(x)), -1)
        return record.newest < record.last_lost or bool(record.withdrawn)

    # --- no reader left ----------------------------------------------------------------------------------------------

    def on_freed(self, object_id: bytes, record: StreamRecord) -> None:
        """The handle has been freed, or the completion while it was pending."""
        state = record.state
        if object_id[TASK_ID_BYTES:] == HANDLE_INDEX.to_bytes(4, "little"):
            unread = state.leave()
            self._drop_head(record)
            self._release_items(record, unread)
            if record.task is None:
                self.records.pop(record.task_id, None)
                return
        elif not state.left and not record.offset:
            return  # it still has a reader
        if record.completion_id not in self._runtime.entries:
            if record.offset:
                self._release_items(record, state.leave())
            state.drop()
            if record.task is not None:
                record.task.forbid_retries()  # no reader needs a retry
        self.report_progress(record, False)
