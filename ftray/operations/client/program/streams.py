"""A client's generators.

Role: shell, under the runtime's lock. The reader's side is that of any driver. The proxy takes the worker's place: it
announces items, and hears how many were read. So a generator runs no further ahead of a client than of a driver.
"""

from __future__ import annotations

from ftray.base.ids import return_id
from ftray.operations.client.program.runtime import ClientRuntime
from ftray.operations.client.transport import messages as m
from ftray.owner.shell.submission.streams import StreamManager
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.streams import StreamRecord


class ClientStreams(StreamManager):
    _runtime: ClientRuntime

    def open(self, task: TaskRecord) -> None:
        """The completion is an ordinary object here. A wait for it lifts the backpressure in the proxy."""
        super().open(task)
        completion = self._runtime.entries[self.records[task.task_id].completion_id]
        completion.waiters = None
        completion.task = task.function

    def on_items(self, message: m.Items, payload: m.Payload) -> None:
        """Each item becomes ready with a report of its own, which follows."""
        record = self.records.get(message.task_id)
        if record is None:  # The program has dropped the generator.
            indexes = range(message.first, message.first + len(message.sizes))
            self._runtime.proxy.send(m.Release([return_id(message.task_id, index) for index in indexes]))
            return
        for index, size in enumerate(message.sizes, message.first):
            record.state.item(0, index, size)
            self._new_head(record)
        if message.is_over:
            record.state.end(record.state.arrived)
            record.task = None
            self._drop_head(record)

    def report_progress(self, record: StreamRecord, reader_waits: bool) -> None:
        if (count := record.state.next_report(reader_waits)) is not None:
            self._runtime.proxy.send(m.ItemsRead(record.task_id, count))

    def on_freed(self, object_id: bytes, record: StreamRecord) -> None:
        """The program has dropped the generator."""
        del self.records[record.task_id]
        unread = record.state.leave()
        self._drop_head(record)
        self._release_items(record, unread)
