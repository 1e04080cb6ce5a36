"""Local-mode generators: they run to their first item when called, and then advance as they are read.

Role: shell around `owner/shell/submission/streams.py`, supplying the items in place of a worker. An infinite generator
is therefore harmless, and its code runs between the steps of the consuming loop. Generators of async actors run in the
actor's loop and may suspend; the consumer then waits for the item as for any object.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from ftray.base.ids import TASK_ID_BYTES
from ftray.base.serialization.codec import serialize
from ftray.base.serialization.digests import digest_of
from ftray.base.wire.messages import DYNAMIC, INLINE, TaskYield, Value
from ftray.driver.local.core import LocalPart
from ftray.owner.shell.submission.streams import StreamManager
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.streams import DROPPED, FREE, StreamRecord
from ftray.worker.execution.generators import close_quietly

if TYPE_CHECKING:
    from ftray.driver.local.calls import Call
    from ftray.driver.local.loops import Loop


class Producer:
    """Runs an unfinished generator."""

    def __init__(self, call: Call, iterator: Any) -> None:
        self.call = call
        self.index = 0
        """Index of the next item."""
        self.over = False
        self._iterator = iterator
        self._lock = threading.RLock()
        self._running = False

    def advance(self) -> None:
        """Runs the generator to its next item or its end. Call without the runtime's lock."""
        with self._lock:
            if self._running or self.over:
                return  # the generator is reading itself
            self._running = True
            try:
                self._store(self.call.scope.run(next, self._iterator))
            except StopIteration:
                self._end()
            except BaseException as error:
                self._fail()
                close_quietly(self._iterator)
                if self.call.failed(error):
                    self.call.run()
            finally:
                self._running = False

    def close(self) -> None:
        """Closes the generator after its consumer has dropped it."""
        with self._lock:
            if not self.over and not self._running:
                self.call.scope.run(close_quietly, self._iterator)
                self._end()

    def _store(self, item: Any) -> None:
        """Stores a yielded item. Raises SerializationError."""
        core = self.call.core
        task = self.call.task
        value = serialize(item, f"item {self.index}")
        data = value.to_bytes()
        digest = digest_of(item, value)
        with core.runtime.lock:
            record = core.streams.records.get(task.task_id)
            if record is not None:
                object_id = record.head_id if record.head is not None else record.item_id(self.index)
                sent = Value(INLINE, len(data), digest=digest)
                message = TaskYield(task.task_id, task.attempt, self.index, sent)
                core.streams.item(message, data, b"", "")
                if value.refs and object_id in core.runtime.entries:
                    core.runtime.table.set_contains(object_id, [ref.binary() for ref in value.refs])
            core.runtime.flush()
        self.index += 1

    def _fail(self) -> None:
        self.over = True
        self.call.core.streams.producers.pop(self.call.task.task_id, None)

    def _end(self) -> None:
        self._fail()
        core = self.call.core
        task = self.call.task
        with core.runtime.lock:
            core.streams.ended(task, self.index)
        self.call.done()


class LoopProducer(Producer):
    """Runs a generator of an async actor. `retry` calls its method again."""

    def __init__(self, call: Call, iterator: Any, loop: Loop, retry: Callable[[], Any]) -> None:
        super().__init__(call, iterator)
        self._loop = loop
        self._retry = retry

    def advance(self) -> None:
        """Schedules the generator to run to its next item, which arrives later if it suspends."""
        with self._lock:
            if self._running or self.over:
                return
            self._running = True
        self._loop.begin(self._run)

    async def _run(self) -> None:
        iterator = self._iterator
        streams = self.call.core.streams
        again = True
        while again and not self.over:
            try:
                self._store(await anext(iterator) if hasattr(iterator, "__anext__") else next(iterator))
            except StopIteration, StopAsyncIteration:
                self._end()
            except BaseException as error:
                self._fail()
                if self.call.task.cancelled:
                    raise
                if self.call.failed(error):
                    self._loop.begin(self._retry)
            record = streams.records.get(self.call.task.task_id)
            again = record is not None and record.state.free  # a caller is waiting for completion
        self._running = False

    def close(self) -> None:
        async def end() -> None:
            iterator = self._iterator
            try:
                await iterator.aclose() if hasattr(iterator, "aclose") else iterator.close()
            except Exception:
                pass  # no consumer is left to notify
            if not self.over:
                self._end()

        if not self.over:
            self._loop.begin(end)


class LocalStreams(LocalPart, StreamManager):
    """Advances local generators when their items are requested."""

    def __init__(self, *collaborators: Any) -> None:
        super().__init__(*collaborators)
        self.producers: dict[bytes, Producer] = {}

    def begin(self, task: TaskRecord) -> None:
        """Runs a generator to its first item, or a "dynamic" one to its end. Call without the lock."""
        if task.num_returns == DYNAMIC:
            self._run_to_end(task, math.inf, lambda: False)
        elif (producer := self.producers.get(task.task_id)) is not None:
            producer.advance()

    def finish(self, task: TaskRecord, deadline: float) -> bool:
        """Runs a generator until it ends, or is dropped or cancelled. Returns False if the deadline passes first. Call
        without the lock."""

        def is_unwanted() -> bool:
            record = self.records.get(task.task_id)
            return task.cancelled or record is None or record.state.dropped

        return self._run_to_end(task, deadline, is_unwanted)

    def _run_to_end(self, task: TaskRecord, deadline: float, is_unwanted: Callable[[], bool]) -> bool:
        index = -1
        while (producer := self.producers.get(task.task_id)) is not None and producer.index > index:
            if time.monotonic() > deadline:
                return False
            index = producer.index
            if is_unwanted():
                producer.close()
            else:
                producer.advance()
        return True

    def drive(self, object_ids: Iterable[bytes]) -> None:
        """Advances generators until they have produced these objects. Call without the lock."""
        if not self.producers:
            return
        for object_id in object_ids:
            while self.core.objects.is_pending(object_id):
                producer = self.producers.get(object_id[:TASK_ID_BYTES])
                if producer is None or producer.call.is_in_other_thread():
                    break
                before = producer.index
                producer.advance()
                if producer.index == before and not producer.over:
                    break

    def step[W](self, record: StreamRecord, make_waiter: Callable[[], W]) -> tuple[Any, bytes, W | None]:
        state = record.state
        if state.read == state.arrived and not state.over:
            self.drive([record.head_id])
        return super().step(record, make_waiter)

    def report_progress(self, record: StreamRecord, reader_waits: bool) -> None:
        while (read := record.state.next_report(reader_waits)) is not None:
            producer = self.producers.get(record.task_id)
            if producer is not None and read in (DROPPED, FREE):
                # Use another thread, because this runs user code.
                self.core.callbacks.submit(producer.close if read == DROPPED else producer.advance)
