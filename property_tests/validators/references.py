"""Recomputes the counts and indexes of a reference table. Tests and searches do that after each step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet

from ftray.owner.references.table import ReferenceTable
from ftray.owner.references.types import COVERED, REGISTERING, Entry, Token, Wait, is_held, reasons


def _require(condition: bool, object_id: bytes, problem: str) -> None:
    if not condition:
        raise AssertionError(f"object {object_id.hex()}: {problem}")


def check_references(table: ReferenceTable) -> None:
    """Raises AssertionError at the first difference. Takes linear time."""
    entries, handoffs = table.entries, table.handoffs
    borrowed_by, borrowed_from = table.borrowed_by, table._borrowed_from
    _audit_counts(entries, handoffs)
    _audit_handoff_index(handoffs, table._handoffs_to)
    for object_id, entry in entries.items():
        if entry.owner is None:
            _audit_owned(object_id, entry, borrowed_by)
        else:
            _audit_borrowed(object_id, entry, borrowed_from.get(entry.owner, frozenset()))
    _audit_borrowing_indexes(entries, borrowed_by, borrowed_from)
    _audit_guards(entries, table._tasks)


def _audit_counts(entries: Mapping[bytes, Entry], handoffs: Mapping[Token, tuple[bytes, Sequence[bytes]]]) -> None:
    contained: Counter[bytes] = Counter()
    covering: Counter[bytes] = Counter()
    waiting: Counter[int] = Counter()
    waits: dict[int, Wait] = {}
    for entry in entries.values():
        contained.update(entry.contains or ())
        for cover in entry.covers or ():
            if isinstance(cover, Wait):
                waiting[id(cover)] += 1
                waits[id(cover)] = cover
            else:
                covering[cover] += 1
    handed = Counter(object_id for _, object_ids in handoffs.values() for object_id in object_ids)
    for key, wait in waits.items():
        if wait.remaining != waiting[key]:
            raise AssertionError(f"{wait.effect!r} waits for {wait.remaining} answers, {waiting[key]} are in flight")
    for name, counts in (("contained", contained), ("covering", covering), ("handed off", handed)):
        for object_id in counts:
            _require(object_id in entries, object_id, f"counted as {name}, but not in the table")
    for object_id, entry in entries.items():
        counts_ok = entry.contained == contained[object_id] and entry.covering == covering[object_id]
        _require(counts_ok and entry.handoffs == handed[object_id], object_id, "a count differs from what is counted")
        _require(entry.local >= 0 and entry.submitted >= 0, object_id, "a count is negative")


def _audit_handoff_index(
    handoffs: Mapping[Token, tuple[bytes, Sequence[bytes]]], handoffs_to: Mapping[bytes, AbstractSet[Token]]
) -> None:
    for token, (receiver, _) in handoffs.items():
        if token not in handoffs_to.get(receiver, ()):
            raise AssertionError(f"reply {token!r}: missing in the index of its receiver")
    if sum(map(len, handoffs_to.values())) != len(handoffs):
        raise AssertionError("the index of receivers names replies that are not handed off")


def _audit_owned(object_id: bytes, entry: Entry, borrowed_by: Mapping[bytes, AbstractSet[bytes]]) -> None:
    _require(is_held(entry), object_id, "owned and held by nobody, but not freed")
    for borrower in entry.borrowers or ():
        _require(object_id in borrowed_by.get(borrower, ()), object_id, "missing in the index of borrowers")
    borrowing = entry.registration != COVERED or entry.guards is not None or entry.covers is not None
    _require(not borrowing, object_id, "owned here and borrowed as well")


def _audit_borrowed(object_id: bytes, entry: Entry, borrowed_from_owner: AbstractSet[bytes]) -> None:
    waits_for_end = entry.guards is not None or entry.registration == REGISTERING
    _require(is_held(entry) or waits_for_end, object_id, "borrowed and held by nobody, but not forgotten")
    _require(object_id in borrowed_from_owner, object_id, "missing in the index of owners")
    _require(entry.borrowers is None, object_id, "borrowers of an object that is not owned here")
    _require(entry.covers is None or entry.registration == REGISTERING, object_id, "covers kept needlessly")


def _audit_borrowing_indexes(
    entries: Mapping[bytes, Entry],
    borrowed_by: Mapping[bytes, AbstractSet[bytes]],
    borrowed_from: Mapping[bytes, AbstractSet[bytes]],
) -> None:
    for borrower, ids in borrowed_by.items():
        for object_id in ids:
            borrowers = entries[object_id].borrowers if object_id in entries else None
            _require(borrower in (borrowers or ()), object_id, "the index of borrowers names it wrongly")
    for owner, ids in borrowed_from.items():
        for object_id in ids:
            _require(object_id in entries and entries[object_id].owner == owner, object_id, "not of the indexed owner")


def _audit_guards(entries: Mapping[bytes, Entry], tasks: Mapping[Token, Mapping[bytes, Entry] | None]) -> None:
    for object_id, entry in entries.items():
        if entry.guards is not None:
            _require(bool(entry.guards), object_id, "an empty set of guards")
            for token in entry.guards:
                is_noted = (tasks.get(token) or {}).get(object_id) is entry
                _require(is_noted, object_id, f"not noted by its guard {token!r}")
    for token, notes in tasks.items():
        for object_id in notes or ():
            _require(object_id in entries, object_id, f"noted by task {token!r}, but not in the table")
            _require(token in (entries[object_id].guards or ()), object_id, f"lacks its guard {token!r}")


def held_entries(table: ReferenceTable) -> dict[str, tuple[str, ...]]:
    """Why each object is still in the table, by its id. Objects that were pickled out of band are pinned for good."""
    return {object_id.hex(): reasons(entry) for object_id, entry in table.entries.items() if not entry.pinned}
