"""Reads the slices that pointers name (`store/containers.py`).

Role: shell, not under the lock. A slice is copied, so nothing stays pinned. Local containers are pinned where they are,
in memory or on disk, and read here. The raylet reads those of other nodes. A lost container is recovered like any
stored object.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from ftray.base import system
from ftray.base.ids import OBJECT_ID_BYTES, object_id_of, value_id_of
from ftray.base.serialization.pointers import Slice
from ftray.base.wire import store_messages as m
from ftray.base.wire.values import Dependency
from ftray.exceptions import GetTimeoutError, ObjectLostError
from ftray.owner.references.objects import FAILED, location_of
from ftray.owner.shell.objects.store_client import UnreadableError
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.waiting import Answer, block, time_left
from ftray.store.containers import read_pinned

if TYPE_CHECKING:
    from ftray.owner.shell.objects.access import ObjectAccess

IN_FLIGHT_MAX = 4
"""Requests for remote slices."""
PINNED_MAX = 512
"""Containers that are pinned at once, and so cannot be spilled."""

Wanted = dict[bytes, tuple[int, ...]]


class SliceRead:
    """One read of several slices. The caller holds their containers, except those that it has `located`."""

    def __init__(
        self, objects: ObjectAccess, raylet: RayletClient, slices: Sequence[Slice], located: Mapping[bytes, Dependency]
    ) -> None:
        self._located = located
        self._objects = objects
        self._runtime = objects.runtime
        self._raylet = raylet
        self._slices = slices
        self._found: dict[tuple[bytes, int], bytes] = {}
        self._error: UnreadableError | None = None

    def attempt(self, timeout_s: float | None) -> list[bytes]:
        """Reads what is still missing, and returns all slices. Raises UnreadableError, or a container's error."""
        deadline_s = None if timeout_s is None else system.monotonic() + timeout_s
        runtime = self._runtime
        by_node = self._missing_by_node()
        local = by_node.pop(runtime.node_id, [])
        requests = deque((node_id, wanted) for node_id, slices in by_node.items() for wanted in _batches(slices))
        asked: deque[tuple[Wanted, Answer]] = deque()
        while local or requests or asked:
            with runtime.lock:
                runtime.check_open()
                while requests and len(asked) < IN_FLIGHT_MAX:
                    node_id, wanted = requests.popleft()
                    asked.append((wanted, answer := Answer()))
                    self._raylet.request(partial(m.ReadSlices, node_id=node_id, wanted=wanted), answer.give)
                runtime.reactor.flush_dirty()
            if local:  # while the other nodes work
                for wanted in _batches(local, PINNED_MAX):
                    self._read_here(wanted, deadline_s)
                local = []
            else:
                self._take_answer(*asked.popleft(), deadline_s)
        error, self._error = self._error, None
        if error is not None:
            raise error
        found, self._found = self._found, {}
        return [found[container_id, index] for container_id, index, _ in self._slices]

    def _missing_by_node(self) -> dict[bytes, list[Slice]]:
        """The slices that have not been read, each with the id of its container's current value."""
        entries = self._runtime.entries
        by_node = dict[bytes, list[Slice]]()
        for each in self._slices:
            if each[:2] in self._found:
                continue
            container_id = each.container_id
            dep = self._located.get(container_id)
            if (location := dep.container if dep else location_of(entries[container_id])) is not None:
                named = each._replace(container_id=value_id_of(container_id, n)) if (n := location.attempt) else each
                by_node.setdefault(location.node_id, []).append(named)
            elif entries[container_id].state is FAILED:
                raise self._objects.error_of(entries[container_id])
            else:
                self._on_lost({container_id: "it is being recovered"}, m.UNREACHABLE)
        return by_node

    def _read_here(self, wanted: Wanted, deadline_s: float | None) -> None:
        object_ids = tuple(wanted)
        arena = self._objects.arena
        runtime = self._runtime
        assert arena is not None
        ask = partial(m.PinObjects, object_ids=object_ids, in_place=True)
        pinned: m.ObjectsPinned = self._raylet.ask(ask, time_left(deadline_s))
        try:
            found = read_pinned(arena.fd, wanted, pinned.places, pinned.files, pinned.lost)
            runtime.check_open()  # Otherwise the node may have reused the memory during the read.
        finally:
            with runtime.lock:
                held = tuple(x for x, (offset, _) in zip(object_ids, pinned.places) if offset != -1)
                self._raylet.send(m.ReleaseObjects(held))
                runtime.reactor.flush_dirty()
        if found.damaged:
            with runtime.lock:
                for object_id, why in found.damaged.items():
                    self._raylet.send(m.FileDamaged(object_id, why))
                runtime.reactor.flush_dirty()
        if found.lost:
            self._on_lost(found.lost, m.NO_SLICE if found.lacks_slice else m.NO_COPY)
        else:
            self._keep(wanted, found.slices)

    def _take_answer(self, wanted: Wanted, answer: Answer, deadline_s: float | None) -> None:
        if not block(self._runtime.reactor, answer.waiter, time_left(deadline_s)):
            self._runtime.check_open()
            raise GetTimeoutError(f"{len(wanted)} of the objects are ready, but their node has not sent them in time")
        self._runtime.check_open()
        reply: m.SlicesRead = answer.message
        if reply.lost:
            self._on_lost(reply.lost, reply.code)
        else:
            data = memoryview(answer.payload)
            start = 0
            self._keep(wanted, [bytes(data[start : (start := start + size)]) for size in reply.sizes])

    def _keep(self, wanted: Wanted, slices: list[bytes]) -> None:
        keys = ((x[:OBJECT_ID_BYTES], index) for x, indexes in wanted.items() for index in indexes)
        self._found.update(zip(keys, slices, strict=True))

    def _on_lost(self, lost: dict[bytes, str], code: int) -> None:
        for value_id, why in lost.items():
            object_id = object_id_of(value_id)
            error = ObjectLostError(object_id.hex(), why, node_id=self._runtime.node_id.hex())
            if code == m.NO_SLICE:
                raise error
            self._error = self._error or UnreadableError(error)
            self._error.why[object_id] = why
            self._error.codes[object_id] = code


def _batches(slices: list[Slice], containers_max: int = m.SLICES_MAX) -> Iterator[Wanted]:
    batch = dict[bytes, list[int]]()
    count = 0
    size = 0
    for container_id, index, slice_bytes in slices:
        batch.setdefault(container_id, []).append(index)
        count = count + 1
        size = size + slice_bytes
        if count == m.SLICES_MAX or size >= m.SLICES_BYTES_MAX or len(batch) == containers_max:
            yield {x: tuple(indexes) for x, indexes in batch.items()}
            batch = {}
            count = 0
            size = 0
    if batch:
        yield {x: tuple(indexes) for x, indexes in batch.items()}
