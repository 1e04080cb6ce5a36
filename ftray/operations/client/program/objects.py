"""A client's objects: `put`, and where `get` and `wait` find their values.

Role: shell. The waiting is that of any driver. A small value arrives in its entry. A stored one is fetched for each
read and is not kept, so a client can hold references to more data than it has memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, cast

from ftray.base import system
from ftray.base.serialization.arrays import aligned
from ftray.base.serialization.codec import Serialized
from ftray.base.serialization.errors import load_task_error
from ftray.exceptions import GetTimeoutError, TaskError, UsageValueError
from ftray.operations.client.program import operations
from ftray.operations.client.program.runtime import ClientRuntime
from ftray.operations.client.transport import messages as m
from ftray.owner.references.objects import FAILED, PENDING, Location
from ftray.owner.references.table import Entry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.copies import ObjectCopies
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.objects.value_cache import ValueCache
from ftray.owner.shell.objects.wait_watch import OBJECTS_SHOWN, WaitWatch
from ftray.owner.shell.runtime.waiting import Answer, Listeners
from ftray.owner.tasks.records import FunctionInfo
from ftray.owner.tasks.unread_errors import Failure

COPIED_BYTES_MAX = 8 << 20
"""`put` copies a value up to this size and returns. A larger one is sent from the program's memory, so `put` waits."""
NOT_REPORTED = "not yet reported as ready by the cluster"


def check_size(runtime: ClientRuntime, size_bytes: int) -> None:
    """Raises ValueError for more than the proxy would take."""
    if size_bytes > (limit := m.value_bytes_max(runtime.config)):
        raise UsageValueError(
            f"a client can send values of up to {limit:,} bytes, which is half of the cluster's "
            f"client_memory_bytes_max, and this one has {size_bytes:,}: send it in parts, or let a task load it"
        )


class _ClientCache(ValueCache):
    """Keeps a cached value while the program has a reference to it."""

    def _watch(self, object_id: bytes) -> bool:
        return object_id in self._runtime.entries


class _ClientCopies(ObjectCopies):
    """Leaves the option `copies` to the proxy."""

    _runtime: ClientRuntime

    @property
    def is_supported(self) -> bool:
        return True

    def count_nodes(self) -> int:
        self.nodes = int(self._runtime.proxy.call(operations.count_nodes, self._runtime.shell))
        return self.nodes

    def keep_put(self, object_id: bytes, count: int) -> None:
        self._runtime.proxy.call(operations.keep_put, self._runtime.shell, object_id, count)


class ClientObjects(ObjectAccess):
    """Methods run under the runtime's lock where those of the base class do."""

    runtime: ClientRuntime
    cache_type = _ClientCache
    copies_type = _ClientCopies

    def __init__(self, *collaborators: Any) -> None:
        super().__init__(*collaborators)
        self.watch = _ClientWaitWatch(self.runtime, self._raylet, self._describe)
        self.waits = self.watch.waits
        self._awaited: dict[bytes, bool] = {}
        """The pending objects that the proxy has been asked for, and whether they are read."""
        self._unsent: dict[bool, list[bytes]] = {False: [], True: []}
        self._fetches: dict[bytes, Answer] = {}
        """The stored values that are on their way, or have arrived and are unread."""

    def _describe(self, object_id: bytes) -> str:
        """A pending result has the `FunctionInfo` of its task or method in `Entry.task`."""
        function = getattr(self.runtime.entries.get(object_id), "task", None)
        return f"{function.name}, {NOT_REPORTED}" if isinstance(function, FunctionInfo) else NOT_REPORTED

    def put_as(self, object_id: bytes, serialized: Serialized) -> bytes:
        runtime = self.runtime
        proxy = runtime.proxy
        check_size(runtime, serialized.size)
        proxy.wait_for_room()
        inner_ids = [ref.binary() for ref in serialized.refs]
        value: bytes | Location = Location(runtime.node_id, serialized.size)
        if serialized.size > COPIED_BYTES_MAX:
            try:
                proxy.exchange(lambda number: proxy.send(m.Put(object_id, inner_ids, number), *serialized.chunks()))
            except BaseException:
                proxy.send(m.Release([object_id]))
                raise
        else:
            data = serialized.to_bytes()
            value = data if len(data) <= runtime.config.inline_bytes_max else value
            with runtime.lock:
                runtime.check_open()
                runtime.process_releases()
                proxy.send(m.Put(object_id, inner_ids, 0), data)
        with runtime.lock:
            runtime.states.resolve(object_id, runtime.table.add_owned(object_id), value)
            runtime.tick_soon()
        return object_id

    # --- references ---------------------------------------------------------------------------------------------------

    def ref_loader(self, outer_id: bytes | None) -> Callable[[bytes, bytes, str], Any]:
        runtime = self.runtime

        def load(object_id: bytes, owner: bytes, endpoint: str) -> Any:
            with runtime.lock:
                entry = runtime.entries.get(object_id)
                if entry is None:
                    entry = runtime.entries[object_id] = Entry(owner, endpoint)
                    runtime.proxy.send(m.Hold(object_id, owner, endpoint, outer_id))
                    runtime.tick_soon()
                entry.local += 1
            return ObjectRef(object_id, cast(ObjectAccess, self))

        return load

    def on_forgotten(self, entries: dict[bytes, Entry]) -> None:
        """Releases the proxy's references to objects that the program has dropped."""
        if self.unread.held:
            self.report_read_errors(entries)
        for object_id in entries:
            self._awaited.pop(object_id, None)
            self._fetches.pop(object_id, None)
            if object_id in self.cache.values:
                self.cache.drop(object_id)
            if object_id in self.waste.suspects:
                self.waste.on_freed(object_id)
        for part in _parts(list(entries)):
            self.runtime.proxy.send(m.Release(part))

    def report_read_errors(self, entries: dict[bytes, Entry]) -> None:
        """Tells the proxy which errors of these objects the program has read. The proxy reports the others."""
        failures = {object_id: self.unread.held.pop(entry, None) for object_id, entry in entries.items()}
        for part in _parts([object_id for object_id, failure in failures.items() if failure and failure.is_handled]):
            self.runtime.tell(operations.dismiss_errors, part)

    def runtime_error_of(self, entry: Entry) -> object:
        if entry.state is not FAILED or not isinstance(entry.value, bytes):
            return super().runtime_error_of(entry)
        error = load_task_error(entry.value)
        return None if isinstance(error, TaskError) else error

    def dismiss_errors(self, refs: Iterable[ObjectRef[Any]]) -> None:
        for part in _parts([ref._id for ref in refs]):
            self.runtime.tell(operations.dismiss_errors, part)

    # --- waiting ------------------------------------------------------------------------------------------------------

    def request(self, object_id: bytes, entry: Entry) -> None:
        if object_id not in self._awaited:
            self._awaited[object_id] = False
            self._unsent[False].append(object_id)

    def request_all(self, object_ids: list[bytes]) -> None:
        """Only a caller that will read the values uses this."""
        new = [object_id for object_id in object_ids if not self._awaited.get(object_id)]
        self._awaited.update(dict.fromkeys(new, True))
        self._unsent[True] += new

    def when_ready(self, object_id: bytes, fn: Callable[[], None]) -> Listeners | None:
        self.runtime.check_entry()
        with self.runtime.lock:
            if self.runtime.states.is_pending(object_id):
                self.request_all([object_id])
        return super().when_ready(object_id, fn)

    def send_requests(self) -> None:
        for reads, object_ids in self._unsent.items():
            if object_ids:
                for part in _parts(object_ids):
                    self.runtime.proxy.send(m.Await(part, reads))
                object_ids.clear()

    def on_report(self, message: m.Resolved | m.Stored, payload: m.Payload) -> None:
        runtime = self.runtime
        object_id = message.object_id
        entry = runtime.entries.get(object_id)
        if entry is None or entry.state is not PENDING:
            return
        self._awaited.pop(object_id, None)
        if isinstance(entry.task, FunctionInfo):
            entry.task.mean_us = message.mean_us
            entry.task = None
        if isinstance(message, m.Stored):
            if message.is_coming:
                self._fetches[object_id] = Answer()
            runtime.states.resolve(object_id, entry, Location(runtime.node_id, message.size_bytes))
        elif message.is_error:
            self.unread.held[entry] = Failure("", None)
            runtime.states.fail(object_id, entry, bytes(payload))
        else:
            runtime.states.resolve(object_id, entry, bytes(payload))

    # --- stored values ------------------------------------------------------------------------------------------------

    def views_of(
        self, object_ids: list[bytes], timeout_s: float | None = None, arguments: bool = False
    ) -> list[memoryview]:
        """Fetches values. After a timeout or an interrupt the transfer goes on, and the next read takes its result."""
        runtime = self.runtime
        deadline_s = None if timeout_s is None else system.monotonic() + timeout_s
        with runtime.lock:
            runtime.check_open()
            for object_id in object_ids:
                if object_id not in self._fetches:
                    self._fetches[object_id] = Answer()
                    runtime.proxy.send(m.Fetch(object_id))
            answers = {object_id: self._fetches[object_id] for object_id in object_ids}
        for answer in answers.values():
            if not self.block(answer.waiter, None if deadline_s is None else deadline_s - system.monotonic()):
                why = runtime.proxy.trouble() or "they are on their way, or are being restored on the cluster"
                raise GetTimeoutError(f"the objects are ready, but have not arrived within {timeout_s:.3g} s: {why}")
        with runtime.lock:
            runtime.check_open()
            for object_id, answer in answers.items():
                if self._fetches.get(object_id) is answer:
                    del self._fetches[object_id]
        for answer in answers.values():
            if answer.message.is_error:
                raise self.error_of(Entry(state=FAILED, value=answer.payload))
        payloads = [answers[object_id].payload for object_id in object_ids]
        return [aligned(payload) if isinstance(payload, bytes) else payload for payload in payloads]

    def on_fetched(self, message: m.Fetched, payload: m.Payload) -> None:
        answer = self._fetches.get(message.object_id)
        if answer is not None and answer.message is None:
            answer.give(message, payload)

    def fail_fetches(self) -> None:
        while self._fetches:
            self._fetches.popitem()[1].give(None)


def _parts(object_ids: list[bytes]) -> list[list[bytes]]:
    return [object_ids[start : start + m.IDS_MAX] for start in range(0, len(object_ids), m.IDS_MAX)]


class _ClientWaitWatch(WaitWatch):
    """Asks the proxy why a wait lasts."""

    _runtime: ClientRuntime

    def _is_supported(self) -> bool:
        return not self._runtime.closed and not self._runtime.proxy.trouble()

    def _ask(self, object_ids: Iterable[bytes], left_s: float, now_s: float) -> None:
        runtime = self._runtime
        pending = list(islice(filter(runtime.states.is_pending, object_ids), OBJECTS_SHOWN))

        def on_reply(reasons: list[str] | None) -> None:
            self._remember({object_id: self._describe(object_id) for object_id in pending}, reasons or (), now_s)

        if pending and left_s > 0:
            patience_ms = int(left_s * 1000 / 2)  # The other half is for the round trip.
            runtime.proxy.request(on_reply, operations.explain, runtime.shell, pending, patience_ms)
