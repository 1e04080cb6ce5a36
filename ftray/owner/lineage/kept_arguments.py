"""Measures the objects that only the lineage keeps alive: its tasks' arguments, and the objects inside these.

Role: pure. An object's *holders* are the tasks of the lineage that hold it, and the counted objects that contain it.

Rules
- An object counts once, from the moment when only its holders hold it, until they have all gone. Before that it is in
  `ReferenceTable.watched`, and costs nothing.
- A borrower cannot know whether the owner's program still holds an object. So a borrowed one counts, but for no more
  than a share of the limit: a large table that all tasks read then leaves room for them, and past batches still go.

Rejected: scanning the kept objects for those that the program has dropped (there may be a million).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from msgspec import Struct

from ftray.owner.references.objects import IN_STORE, PENDING
from ftray.owner.references.table import Entry, ReferenceTable

OBJECT_BYTES = 500
"""The size of a kept object without its value."""
BORROWED_SHARE = 0.25


class _Kept(Struct, gc=False):
    holders: dict[bytes, int] = {}
    """The ids of tasks and objects, with the number of holds of each."""
    holds: int = 0
    size_bytes: int = 0
    """The object's size once it counts towards the lineage's limit, and 0 before that."""
    contains: tuple[bytes, ...] = ()


def value_bytes(entry: Entry) -> int:
    if entry.state is IN_STORE:
        return int(entry.value.size)
    return len(entry.value) if isinstance(entry.value, bytes | bytearray | memoryview) else 0


class KeptArguments:
    __slots__ = ("_by_size", "_kept", "_table", "size_bytes")

    def __init__(self, table: ReferenceTable) -> None:
        self._table = table
        self._kept: dict[bytes, _Kept] = {}
        self._by_size: dict[int, OrderedDict[bytes, None]] = {}
        """The counted objects, oldest first, by the bit length of their size."""
        self.size_bytes = 0

    def add(self, holder: bytes, object_ids: Iterable[bytes]) -> None:
        """Records that the task `holder` keeps these objects. The reference table must count its holds already."""
        for object_id in object_ids:
            if (kept := self._kept.get(object_id)) is None:
                kept = self._kept[object_id] = _Kept()
                self._table.watched.add(object_id)
            kept.holders[holder] = kept.holders.get(holder, 0) + 1
            kept.holds += 1

    def remove(self, holder: bytes, object_ids: Iterable[bytes]) -> None:
        """Undoes `add`."""
        left = [(holder, x) for x in object_ids]
        while left:
            holder, object_id = left.pop()
            kept = self._kept[object_id]
            kept.holds -= 1
            if holds := kept.holders.pop(holder) - 1:
                kept.holders[holder] = holds
            if kept.holds:
                continue
            del self._kept[object_id]
            self._table.watched.discard(object_id)
            if kept.size_bytes:
                self.size_bytes -= kept.size_bytes
                similar = self._by_size[rank := kept.size_bytes.bit_length()]
                del similar[object_id]
                if not similar:
                    del self._by_size[rank]
                left += [(object_id, x) for x in kept.contains]

    def review(self, object_id: bytes, bytes_max: int) -> None:
        """Counts an object if only its holders hold it, and likewise its contents."""
        table = self._table
        left = [object_id]
        while left:
            object_id = left.pop()
            if object_id not in table.watched or (entry := table.entries.get(object_id)) is None:
                continue
            kept = self._kept[object_id]
            if entry.local or entry.handoffs or entry.covering or entry.borrowers or entry.pinned:
                continue
            if entry.submitted + entry.contained > kept.holds or (entry.state is PENDING and entry.owner is None):
                continue
            table.watched.remove(object_id)
            size = value_bytes(entry)
            kept.size_bytes = OBJECT_BYTES + (
                size if entry.owner is None else min(size, int(bytes_max * BORROWED_SHARE))
            )
            self.size_bytes += kept.size_bytes
            self._by_size.setdefault(kept.size_bytes.bit_length(), OrderedDict())[object_id] = None
            kept.contains = entry.contains or ()
            self.add(object_id, kept.contains)
            left += kept.contains

    def holders_of_largest(self) -> list[bytes]:
        """The tasks that keep the largest counted object, or the oldest of those that are about as large."""
        largest = next(iter(self._by_size[max(self._by_size)]))
        tasks = []
        left = [largest]
        seen = {largest}
        while left:
            holder = left.pop()
            if (kept := self._kept.get(holder)) is None:
                tasks.append(holder)
            else:
                left += [x for x in kept.holders if x not in seen]
                seen.update(kept.holders)
        return tasks
