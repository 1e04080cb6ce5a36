"""Finds the function whose results are spilled only because the program keeps their references.

Role: pure, in the owner. A result counts if it goes to disk after it was read, while no task needs it and a variable
still refers to it. Results that wait for a barrier go to disk before they are read, so they never count.

A store that is full of results which were just read spills them once, whatever the program does next. So the hint needs
more than one store's capacity.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from ftray.owner.references.objects import IN_STORE
from ftray.owner.references.table import Entry
from ftray.owner.tasks.stored_results import StoredResult

FUNCTIONS_SHOWN = 3


class KeptResults:
    def __init__(self, entries: Mapping[bytes, Entry], stored: Mapping[bytes, StoredResult]) -> None:
        self._entries = entries
        self.stored = stored
        """The results of this owner's tasks that are in a store."""
        self._spilled: dict[bytes, list[bytes]] = {}
        """The results that count as spilled, by node."""
        self._has_hinted = False

    def on_read(self, object_ids: Iterable[bytes]) -> None:
        for object_id in object_ids:
            if (result := self.stored.get(object_id)) is not None:
                result.was_read = True

    def on_spilled(
        self,
        object_ids: Iterable[bytes],
        node_id: bytes,
        capacity_bytes: int,
        awaited: Iterable[bytes],
        sites: Mapping[bytes, str],
    ) -> str:
        """Returns the hint, at most once. A thread is about to read `awaited`. `sites` has the recorded call sites."""
        if self._has_hinted:
            return ""
        candidates = [*self._spilled.pop(node_id, ()), *object_ids]
        kept = {each: self._entries[each].value.size for each in candidates if self._is_only_kept(each)}
        if sum(kept.values()) > capacity_bytes:
            for object_id in awaited:
                kept.pop(object_id, None)
        if kept:
            self._spilled[node_id] = list(kept)
        if sum(kept.values()) <= capacity_bytes:
            return ""
        sizes: Counter[str] = Counter()
        for object_id, size_bytes in kept.items():
            sizes[self._origin(object_id, sites)] += size_bytes
        self._has_hinted = True
        self._spilled.clear()
        origins = " and of ".join(origin for origin, _ in sizes.most_common(FUNCTIONS_SHOWN))
        return (
            f"The object store is spilling results of {origins} to disk, because the program keeps their references "
            f"after they were read ({sizes.total() / (1 << 20):,.0f} MiB so far). If it does not need them again, "
            "delete the list or variable that holds them once their readers are submitted, or pass each reference "
            "directly to the next call."
        )

    def _is_only_kept(self, object_id: bytes) -> bool:
        result = self.stored.get(object_id)
        entry = self._entries.get(object_id)
        if result is None or entry is None or entry.state is not IN_STORE:
            return False
        return result.was_read and entry.local > 0 and not entry.submitted and not entry.borrowers

    def _origin(self, object_id: bytes, sites: Mapping[bytes, str]) -> str:
        result = self.stored[object_id]
        if object_id in sites:
            return f"{result.name} (called at {sites[object_id]})"
        return f"{result.name} (first called at {result.site})" if result.site else result.name
