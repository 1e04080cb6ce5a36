"""Keeps large results in the object store too, so that the job that made them does not need a URL to read them.

Role: shell. The worker stores a *store copy* as a further return of its task, and the owner holds it for as long as the
result. It takes the space that the result would take without a checkpoint. A store copy has no lineage: if it is lost,
the file is read.

Rejected: the result itself in the store (a node's death would run its task again); store copies for folders (which do
not have outages, and are as fast as spilled objects).
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from msgspec.structs import replace
from xxhash import xxh3_128_digest

from ftray.base.ids import return_id
from ftray.base.serialization.codec import Serialized
from ftray.base.wire import values as kinds
from ftray.base.wire.messages import PushTask, TaskReturns, Value
from ftray.base.wire.reactor import Link
from ftray.exceptions import FtrayError
from ftray.features.checkpoints.class_ids import replace_ids
from ftray.features.checkpoints.stubs import Stub, stub_in
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.store_client import UnreadableError
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Waiter
from ftray.owner.tasks.records import TaskRecord

READ_S, BYTES_PER_S_MIN = 10.0, 10 << 20
"""After this time for a store copy, whose node may be unreachable, the file is read."""
STORE_SHARE = 0.1


class StoreCopies:
    def __init__(self, runtime: Runtime, objects: ObjectAccess) -> None:
        self._runtime = runtime
        self._objects = objects
        self.held: dict[bytes, list[bytes]] = {}
        """By result: the objects that stand in for its file. The first is its store copy, if it has one."""

    # --- in the worker that ran the task ------------------------------------------------------------------------------

    def write(self, link: Link, task: PushTask, index: int, stub: Stub, value: Serialized) -> None:
        """Stores a store copy if there is space, and names it in the stub. Not under the lock."""
        copy_id = return_id(task.task_id, task.num_returns + index)
        with suppress(FtrayError):
            self._objects.write_result(copy_id, value, link.peer, task.attempt)
            stub.copy_id = copy_id
            stub.copy_node = self._runtime.node_id

    # --- in the owner, under the lock ---------------------------------------------------------------------------------

    def adopt(self, task: TaskRecord, message: TaskReturns | None, payload: bytes) -> None:
        """Takes over the store copies that the stubs in a task's reply name."""
        if message is None:
            sizes = [len(payload)]
        else:
            sizes = list(message.sizes) or [0 if each.kind == kinds.IN_STORE else each.size for each in message.returns]
        offset = 0
        for index, size in enumerate(sizes):
            stub = stub_in(payload[offset : (offset := offset + size)])
            if stub is None or not stub.copy_node or stub.copy_id in self._runtime.entries:
                continue
            self._runtime.table.add_owned(stub.copy_id)
            value = Value(kinds.IN_STORE, stub.large.size, stub.copy_node, attempt=task.attempt)
            self._objects.take_value(stub.copy_id, value, b"")
            if task.last_attempt:  # Other attempts may have stored it on other nodes.
                self._objects.reconstruction.moved.add(stub.copy_id)
            self.hold(return_id(task.task_id, index), stub.copy_id)

    def hold(self, object_id: bytes, other: bytes) -> None:
        """Takes over a local reference to `other`, until the object is freed."""
        self.held.setdefault(object_id, []).append(other)
        if object_id not in self._runtime.entries:
            self.release(object_id)

    def release(self, object_id: bytes) -> None:
        for other in self.held.pop(object_id, ()):
            self._runtime.released.append(other)
            self._runtime.tick_soon()

    def named_in(self, object_id: bytes, payload: bytes) -> bytes:
        """A new result's stub, with its store copy if it has one."""
        stub = stub_in(payload) if object_id in self.held else None
        return payload if stub is None else replace(stub, copy_id=self.held[object_id][0]).payload()

    def room_bytes(self) -> float:
        """How much of the object store may be held only to recompute results."""
        arena = self._objects.arena
        return 0.0 if arena is None else STORE_SHARE * arena.size_bytes

    # --- in a reader, not under the lock ------------------------------------------------------------------------------

    def read(self, stub: Stub) -> memoryview | None:
        """The serialized value, if its store copy can be read."""
        if not stub.copy_id or stub.owner is None:
            return None
        timeout_s = READ_S + stub.large.size / BYTES_PER_S_MIN
        try:
            ref = self._objects.ref_loader(None)(stub.copy_id, *stub.owner)
            if self._objects.wait_ready([ref], timeout_s) is not None:
                return None
            (view,) = self._objects.views_of([stub.copy_id], timeout_s)
        except FtrayError, UnreadableError:
            return None
        if xxh3_128_digest(view) != stub.large.digest:  # It is from another attempt.
            return None
        if any(old != new for old, new in stub.class_ids.items()):
            replace_ids(changed := bytearray(view), stub.class_ids)
            return memoryview(changed).toreadonly()
        return view

    def load_substitute(self, stub: Stub) -> Any:
        assert stub.owner is not None
        return self._objects.get_one(self._objects.ref_loader(None)(stub.substitute, *stub.owner), None)

    def sleep(self, seconds: float) -> None:
        """Sleeps like a wait for an object: it can be interrupted, and a worker lends its CPU."""
        self._objects.block(Waiter(1), seconds)
        self._runtime.check_open()
