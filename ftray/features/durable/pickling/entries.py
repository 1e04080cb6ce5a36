"""The entries of a `DurableDict`, and which of them may have changed since they were last saved.

Role: pure. `util/durable_dict.py` is the mapping around them, and `entry_rows.py` saves them.

Rules
- An entry is *touched* when it is set or deleted, or when its value is handed out and is no scalar. The mark follows
  the change, so a commit that another thread makes in between misses nothing.
- The name of `Entries` and its module are in stored pickles.
"""

from __future__ import annotations

import itertools
from typing import Any

from msgspec import Struct

from ftray.base.pickled_names import stable_name

_SCALARS = frozenset((type(None), bool, int, float, complex, str, bytes))

Item = tuple[int, Any, Any]
"""An entry's position, key and value."""


class Entry(Struct, eq=False):
    position: int
    """A number that grows with the order of insertion. It identifies the entry, since equal keys may pickle
    differently."""
    key: Any
    value: Any
    shared_commits: int = 0
    """For how many commits in a row the entry has been saved in the state's own pickle."""


@stable_name
class Entries:
    __slots__ = ("_positions", "by_key", "saved", "touched")
    __ftray_internal__ = True
    """The paths in errors and warnings go from the `DurableDict` straight to a key."""

    def __init__(self) -> None:
        self.by_key: dict[Any, Entry] = {}
        self._positions = itertools.count()
        self.saved: Any = None
        """What `entry_rows.py` has saved of these entries. While that is None, nothing is marked."""
        self.touched: dict[int, Entry | None] = {}
        """By position: the touched entries, and None for the deleted ones."""

    def hand_out(self, entry: Entry) -> Any:
        """Returns an entry's value to code that may change it."""
        value = entry.value
        if self.saved is not None and type(value) not in _SCALARS:
            self.touched.setdefault(entry.position, entry)
        return value

    def __setitem__(self, key: Any, value: Any) -> None:
        if (entry := self.by_key.get(key)) is None:
            entry = self.by_key.setdefault(key, Entry(next(self._positions), key, value))
        entry.value = value
        entry.shared_commits = 0
        if self.saved is not None:
            self.touched[entry.position] = entry

    def on_removed(self, entry: Entry) -> None:
        if self.saved is not None:
            self.touched[entry.position] = None

    def insert(self, entries: list[Entry]) -> None:
        """Adds loaded entries at their positions."""
        ordered = sorted((*self.by_key.values(), *entries), key=lambda entry: entry.position)
        self.by_key = {entry.key: entry for entry in ordered}
        self._positions = itertools.count(ordered[-1].position + 1 if ordered else 0)

    def __setstate__(self, items: list[Item]) -> None:
        """Adds the entries that were saved in the state's own pickle."""
        entries = [Entry(*item) for item in items]
        self.insert(entries)
        self.touched.update((entry.position, entry) for entry in entries)

    def __reduce__(self) -> tuple[Any, ...]:
        """Any pickle but that of a durable actor's state has all entries."""
        return Entries, (), None, None, ((entry.key, entry.value) for entry in self.by_key.values())
