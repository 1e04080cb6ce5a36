"""Finds an owner's containers that keep slices which nothing needs (`store/containers.py`).

Role: pure. It reads the reference table instead of following each release, so a shuffle pays nothing for each piece.

Rules:
- A slice is needed while its return has an entry, or a task that holds the container takes it as an argument.
- A container with any other hold is left alone, since that holder may read any slice.
- Trimming copies the needed slices. So it waits until a container is at rest, no task holds it, and at most half of it
  is needed. When a store is stuck, any gain is enough.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ftray.base.ids import TASK_ID_BYTES, return_ids
from ftray.owner.references.objects import IN_STORE
from ftray.owner.references.types import Entry
from ftray.owner.tasks.records import TaskRecord

Needed = dict[bytes, tuple[int, ...]]
"""The indexes of the needed slices, by container."""


class Containers:
    """`slice_bytes(value)` is the size of the slice that a pointer names."""

    def __init__(self, entries: Mapping[bytes, Entry], slice_bytes: Callable[[Any], int]) -> None:
        self._entries = entries
        self._slice_bytes = slice_bytes
        self.known: dict[bytes, tuple[int, bool]] = {}
        """Each container's number of pointers at the last review, and whether it was examined with that number."""

    def add(self, container_id: bytes) -> None:
        self.known[container_id] = (-1, False)

    def sparse(self) -> Needed:
        """Reviews all containers, and returns those that have become worth trimming."""
        found: Needed = {}
        for container_id, (pointers, is_examined) in list(self.known.items()):
            entry = self._entries.get(container_id)
            if entry is None:
                del self.known[container_id]
            elif entry.submitted or entry.contained != pointers or not _is_unshared(entry):
                self.known[container_id] = (entry.contained, False)
            elif not is_examined:
                self.known[container_id] = (pointers, True)
                if pointers < _count(container_id) and (sizes := self._returns(container_id)) is not None:
                    if 2 * sum(sizes.values()) <= entry.value.size:
                        found[container_id] = tuple(sizes)
        return found

    def incomplete(self, tasks: Iterable[TaskRecord]) -> Needed:
        """All containers that may have an unneeded slice. `tasks` are the unfinished ones and those of the lineage."""
        holds: Counter[bytes] = Counter()
        arguments: dict[bytes, set[int]] = {}
        for task in tasks:
            held = [x for x in task.pinned_ids if x in self.known]
            holds.update(held)
            wanted = set(held)
            for position, object_id in task.deps if held else ():
                if isinstance(position, tuple) and object_id in wanted:
                    arguments.setdefault(object_id, set()).add(position[1])
        found: Needed = {}
        for container_id in self.known:
            entry = self._entries.get(container_id)
            if entry is not None and _is_unshared(entry) and entry.submitted == holds[container_id]:
                if (sizes := self._returns(container_id)) is not None:
                    needed = {*sizes, *arguments.get(container_id, ())}
                    if len(needed) < _count(container_id):
                        found[container_id] = tuple(sorted(needed))
        return found

    def _returns(self, container_id: bytes) -> dict[int, int] | None:
        """The size in the container of each referenced return, by index. None if other objects contain it too."""
        sizes = {}
        for index, object_id in enumerate(return_ids(container_id[:TASK_ID_BYTES], _count(container_id))):
            if (entry := self._entries.get(object_id)) is not None:
                sizes[index] = self._slice_bytes(entry.value) if container_id in (entry.contains or ()) else 0
        return sizes if sum(map(bool, sizes.values())) == self._entries[container_id].contained else None


def _count(container_id: bytes) -> int:
    """The number of returns of a container's task. The container's index comes right after theirs."""
    return int.from_bytes(container_id[TASK_ID_BYTES:], "little")


def _is_unshared(entry: Entry) -> bool:
    """Whether a container is stored, and only outer objects and tasks hold it."""
    has_other_hold = entry.local or entry.handoffs or entry.covering or entry.borrowers or entry.pinned
    return entry.state is IN_STORE and not has_other_hold
