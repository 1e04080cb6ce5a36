"""Saves the entries of a state's `DurableDict`s as separate pickles, the *rows*, and loads them again.

Role: shell, a part of the state's pickler. In the state's own pickle a dict is only its number. A row's id is that
number and the entry's position. Only touched entries (`entries.py`) are pickled, and only changed rows are committed.

Rules
- An entry has a row only while it can be changed through its key alone (`sharing.py`). Otherwise it is in the state's
  own pickle, like an item of a plain dict. So a write through an alias is saved, and the alias outlasts a restart.
- The same holds for an entry that cannot be pickled alone: the state's pickler then reports the error.
- Rows therefore form a tree. A dict inside a row lasts as long as that row. Any other is a *root*, and is dropped when
  a pickle of the state no longer has it.
- A class that is pickled by value has one row, which entries refer to. Unused ones are dropped at a restart.
- Changes add up until they are taken, so a state that fails to be saved needs no undoing.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping
from hashlib import blake2b
from struct import Struct as Layout
from typing import Any

from msgspec import Struct

from ftray.base.pickled_names import stable_name
from ftray.base.serialization.pickler import context
from ftray.base.serialization.reductions import PROTOCOL, Call
from ftray.exceptions import SerializationError
from ftray.features.durable.pickling.entries import Entries, Entry, Item
from ftray.features.durable.pickling.sharing import SharingCheck, Unshared
from ftray.features.durable.pickling.state_pickler import NEW_SET, StatePickler

_ROW_ID = Layout(">QQ")
_CLASSES = 0
"""The number under which the rows of classes are listed, with a digest in place of the position."""
_PLAIN = b"p"
"""The suffix of a row that names no class or function, and so needs no unpickler of its own."""
EAGER_CHECKS = 4
CHECK_EVERY = 16
"""A shared entry is checked again in its first `EAGER_CHECKS` commits, and then in one of this many."""


@stable_name
def load_entries(number: int) -> Entries:
    """Stands for `RowLoader.entries` in pickles. Do not rename or move it."""
    raise SerializationError("the state of a durable actor can be loaded only by that actor")


@stable_name
def load_class(digest: int) -> type:
    """Stands for `RowLoader.cls` in pickles. Do not rename or move it."""
    raise SerializationError("the state of a durable actor can be loaded only by that actor")


class RowChanges(Struct):
    rows: dict[bytes, bytes | None] = {}
    """By id: the new row, or None if it is removed."""
    refs: dict[bytes, list[Any]] = {}
    """By id: the references in each row that was pickled, even if it has not changed."""


class SavedDict(Struct, eq=False):
    number: int
    rows: dict[int, bytes] = {}
    """By position."""
    nested: dict[int, list[SavedDict]] = {}
    """By position: the dicts that were inside a row when it was written."""
    parent_id: bytes = b""
    """The id of the row that has this dict; empty for a root."""


class Rows:
    """The rows of one instance, and their changes."""

    def __init__(self) -> None:
        self.classes = SavedDict(_CLASSES)
        self.dicts: dict[int, SavedDict] = {}
        self.roots: dict[int, SavedDict] = {}
        self.size_bytes = 0
        self.changes = RowChanges()
        self._last_number = _CLASSES

    def take_changes(self) -> RowChanges | None:
        if not (self.changes.rows or self.changes.refs):
            return None
        changes, self.changes = self.changes, RowChanges()
        return changes

    def add_dict(self, number: int = 0) -> SavedDict:
        """Adds an empty root, by default with a new number."""
        saved = SavedDict(number or self._last_number + 1)
        self._last_number = max(self._last_number, saved.number)
        self.dicts[saved.number] = self.roots[saved.number] = saved
        return saved

    def make_root(self, saved: SavedDict) -> None:
        saved.parent_id = b""
        self.roots[saved.number] = saved

    def write(self, saved: SavedDict, position: int, row: bytes | None, refs: list[Any] | None = None) -> None:
        """Replaces or removes a row. The dicts that were inside it become roots."""
        row_id = _ROW_ID.pack(saved.number, position)
        for inner in saved.nested.pop(position, ()):
            if inner.parent_id == row_id:
                self.make_root(inner)
        if refs:
            self.changes.refs[row_id] = refs
        else:
            self.changes.refs.pop(row_id, None)
        former = saved.rows.get(position)
        if row == former:
            return
        self.size_bytes += _size_of(row) - _size_of(former)
        if row is None:
            del saved.rows[position]
        else:
            saved.rows[position] = row
        self.changes.rows[row_id] = row

    def nest(self, saved: SavedDict, position: int, nested: list[SavedDict]) -> None:
        """Records that a row has these roots inside."""
        saved.nested[position] = nested
        for inner in nested:
            inner.parent_id = _ROW_ID.pack(saved.number, position)
            del self.roots[inner.number]

    def drop_roots(self, kept: Mapping[int, object]) -> None:
        """Drops all roots but those with these numbers, and the dicts inside them."""
        while unused := [saved for number, saved in self.roots.items() if number not in kept]:
            for saved in unused:
                del self.roots[saved.number], self.dicts[saved.number]
                for position in list(saved.rows):
                    self.write(saved, position, None)


def _size_of(row: bytes | None) -> int:
    return 0 if row is None else _ROW_ID.size + len(row)


class RowWriter:
    """Writes the rows of the dicts that the state's pickler meets. `pickler` is a second one, for single entries.
    `replays`: sets must keep their order."""

    def __init__(self, rows: Rows, pickler: StatePickler, sharing: SharingCheck, bytes_max: int, replays: bool) -> None:
        self._replays = replays
        self._rows = rows
        self._pickler = pickler
        self._sharing = sharing
        self._bytes_max = bytes_max
        self._written_bytes = 0
        self._shared: dict[int, list[Item]] = {}
        """By number: the dicts that this commit has met, and their entries without a row."""
        self._nested_ids: set[int] = set()
        """The `Entries` inside the entry that is being pickled."""
        self.shared_count = 0
        """The number of entries in the last pickle of the state itself."""
        pickler.set_reducer(Entries, self._reduce_nested)
        pickler.reduce_class = self._reduce_class

    def end_commit(self, is_complete: bool) -> None:
        if is_complete:
            self._rows.drop_roots(self._shared)
        self.shared_count = sum(map(len, self._shared.values()))
        self._shared = {}
        self._written_bytes = 0
        self._sharing.end_commit()

    def reduce(self, entries: Entries) -> tuple[Any, ...]:
        """Reduces a dict for the state's own pickle."""
        shared = self._save(entries)
        return load_entries, (entries.saved.number,), shared or None

    def _save(self, entries: Entries) -> list[Item]:
        """Brings a dict's rows up to date, and returns the entries that have none. These stay touched."""
        saved = entries.saved
        if saved is None or self._rows.dicts.get(saved.number) is not saved:
            saved = entries.saved = self._rows.add_dict()
            entries.touched.update({entry.position: entry for entry in list(entries.by_key.values())})
        self._rows.make_root(saved)
        if saved.number in self._shared:
            return self._shared[saved.number]
        shared = []
        touched, entries.touched = entries.touched, {}
        try:
            for position, entry in touched.items():
                if entry is None:
                    self._rows.write(saved, position, None)
                elif not self._write_row(saved, entry):
                    if position in saved.rows:
                        self._rows.write(saved, position, None)
                    entry.shared_commits += 1
                    entries.touched.setdefault(position, entry)
                    shared.append((position, entry.key, entry.value))
        except BaseException:
            entries.touched = touched | entries.touched
            raise
        self._shared[saved.number] = shared
        return shared

    def _write_row(self, saved: SavedDict, entry: Entry) -> bool:
        """Returns False if the entry must be in the state's own pickle."""
        if entry.shared_commits >= EAGER_CHECKS and entry.shared_commits % CHECK_EVERY:
            return False
        if self._written_bytes > self._bytes_max:  # The state's pickler stops at the limit.
            return False
        found = self._sharing.unshared(entry)
        if found is None or any(map(self._save, found.nested)):
            return False
        if (pickled := self._pickle(entry, found)) is None:
            return False
        self._written_bytes += len(pickled[0])
        self._rows.write(saved, entry.position, *pickled)
        if found.nested:
            self._rows.nest(saved, entry.position, [inner.saved for inner in found.nested])
        entry.shared_commits = 0
        return True

    def _pickle(self, entry: Entry, found: Unshared) -> tuple[bytes, list[Any]] | None:
        """The row and its references. None if that fails or would lose something, of which the audit must warn."""
        if found.is_plain:
            row = pickle.dumps((entry.key, entry.value), PROTOCOL)
            if not (self._replays and NEW_SET in row):
                return row + _PLAIN, []
        pickler = self._pickler
        outer = context.refs
        self._nested_ids = set(map(id, found.nested))
        try:
            parts, refs = pickler.dump_state((entry.key, entry.value), self._bytes_max)
            if self._replays:
                parts += pickler.dump_set_layouts(parts)
            return None if pickler.losses else (b"".join(parts), refs)
        except Exception:
            return None
        finally:
            context.refs = outer
            pickler.release()

    def _reduce_nested(self, entries: Entries) -> Any:
        """A dict that the search has not found, such as a copy that `__getstate__` makes, is pickled whole."""
        return (load_entries, (entries.saved.number,)) if id(entries) in self._nested_ids else NotImplemented

    def _reduce_class(self, pickled: bytes) -> tuple[Any, ...]:
        digest = int.from_bytes(blake2b(pickled, digest_size=8).digest())
        self._rows.write(self._rows.classes, digest, pickle.dumps(Call(pickle.loads, pickled), PROTOCOL))
        return load_class, (digest,)


class RowLoader:
    """Loads the dicts that one state's pickle names. `unpickle` loads a row as it would that pickle."""

    def __init__(self, stored: Mapping[bytes, bytes], unpickle: Callable[[bytes], Any]) -> None:
        self._unpickle = unpickle
        self.rows = Rows()
        self._met: list[Entries] = []
        """The dicts in the row that is being loaded."""
        self._classes: dict[int, type] = {}
        self._sharing = SharingCheck(is_named=lambda value: False)
        for row_id, row in stored.items():
            number, position = _ROW_ID.unpack(row_id)
            self._saved(number).rows[position] = row
            self.rows.size_bytes += _size_of(row)
        self.stand_ins: dict[tuple[str, str], Callable[..., Any]] = {
            (load_entries.__module__, load_entries.__name__): self.entries,
            (load_class.__module__, load_class.__name__): self.cls,
        }

    def _saved(self, number: int) -> SavedDict:
        return self.rows.classes if number == _CLASSES else self.rows.dicts.get(number) or self.rows.add_dict(number)

    def cls(self, digest: int) -> type:
        if digest not in self._classes:
            self._classes[digest] = self._unpickle(self.rows.classes.rows[digest])
        return self._classes[digest]

    def entries(self, number: int) -> Entries:
        entries = Entries()
        entries.saved = self._saved(number)
        outer = self._met
        entries.insert([self._entry(entries, position, row) for position, row in sorted(entries.saved.rows.items())])
        self._met = outer
        self._met.append(entries)
        return entries

    def _entry(self, entries: Entries, position: int, row: bytes) -> Entry:
        if row.endswith(_PLAIN):
            return Entry(position, *pickle.loads(row))
        self._met = []
        entry = Entry(position, *self._unpickle(row))
        if self._met:
            self.rows.nest(entries.saved, position, [inner.saved for inner in self._met])
        has_touched = any(inner.touched for inner in self._met)
        self._met = []  # Its references would count as aliases.
        # The next commit must count a row's references, and they may have new ids.
        if b"load_ref" in row or has_touched or self._sharing.unshared(entry) is None:
            entries.touched[position] = entry
        return entry

    def finish(self) -> Rows:
        """Returns the rows without the unused classes, and drops all references to the state."""
        for digest in [x for x in self.rows.classes.rows if x not in self._classes]:
            self.rows.write(self.rows.classes, digest, None)
        self._met = []
        self.stand_ins = {}
        return self.rows
