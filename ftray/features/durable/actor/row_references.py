"""Counts the references in the rows of a state's `DurableDict`s (`pickling/entry_rows.py`).

Role: shell, in the actor's main thread. After a restart they count as the state's own, until it is first saved.
"""

from __future__ import annotations

from ftray.features.durable.actor.references import LogReferences, Refs
from ftray.features.durable.pickling.entry_rows import RowChanges


class RowReferences:
    def __init__(self, references: LogReferences) -> None:
        self._references = references
        self._by_row: dict[bytes, Refs] = {}

    def count(self, changes: RowChanges) -> None:
        """Counts the references in the rows that are about to be staged."""
        for refs in changes.refs.values():
            self._references.add(refs)

    def on_staged(self, changes: RowChanges) -> Refs:
        """Returns the references to release after the next commit. Under the lock."""
        replaced = (*changes.rows, *changes.refs) if self._by_row else ()
        unused = [ref for row_id in replaced for ref in self._by_row.pop(row_id, ())]
        self._by_row.update(changes.refs)
        return self._references.remove(unused)
