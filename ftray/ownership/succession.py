"""What an owner that ends in good order leaves to its heir: a process that goes on under its name.

Role: pure. References name their owner, and are in hands and values that nobody can list. So the owner does not change:
another process takes its name, its place and its table, and to all others it looks as if their connections had broken
for a moment. What they do then (`outbox.py`: say again what may be lost, ask again what was not answered) is all that
is needed.

    owner: the program's own references go ──► `estate_of` ──► no word more to anybody, ends
    heir:  `inherit` ──► answers at the owner's place, until nobody holds anything of it

Rules: an owner leaves when it runs nothing, has submitted nothing that is unfinished, and all its replies have left.
From `estate_of` on it hears nobody: what reached it later would be known to neither.

Rejected: new owners for objects one by one (each holder would have to be found and told, also those of references that
are on their way or in somebody's value); an heir that has a name of its own and answers for several (each of them is a
borrower, too, and known as such to other owners).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from ftray.ownership.reference_types import REGISTERING, AckReturns, Entry, Wait
from ftray.ownership.references import ReferenceTable

NOTHING: Mapping[bytes, int] = {}


class Need(enum.IntEnum):
    """Whether a process is there to hold something, and so whether somebody needs the heir of another one."""

    NONE = 0
    """It is gone."""
    OPEN = 1
    """It is about to end, or has ended and may have an heir."""
    SURE = 2


def is_needed(worker_id: bytes, wills: Mapping[bytes, Collection[bytes]], fate: Callable[[bytes], Need]) -> Need:
    """Whether anybody needs the heir of a process. `wills` has the holders of each one that has ended and has no heir
    yet, `fate` tells of all others. Those who hold each other's objects alone are needed by nobody."""
    found, seen, ahead = Need.NONE, {worker_id}, [worker_id]
    while ahead:
        for holder in wills[ahead.pop()]:
            if holder not in wills:
                found = max(found, fate(holder))
                if found is Need.SURE:
                    return found
            elif holder not in seen:
                seen.add(holder)
                ahead.append(holder)
    return found


class Left(NamedTuple):
    """An entry that others hold, or that is in one."""

    object_id: bytes
    owner: bytes | None
    owner_endpoint: str
    registration: int
    submitted: int
    """Constructors of actors that may run again have it as an argument."""
    borrowers: tuple[bytes, ...]
    contains: tuple[bytes, ...]
    acks: tuple[Any, ...]
    """While it registers: replies whose senders are to hear of it."""
    covers: tuple[bytes, ...]
    """And outer objects that are held until then."""


class Estate(NamedTuple):
    """What is left of a reference table."""

    entries: tuple[Left, ...]
    handoffs: tuple[tuple[Any, bytes, tuple[bytes, ...]], ...]
    """Replies that are not acknowledged: token, receiver, objects."""

    def __bool__(self) -> bool:
        return bool(self.entries)


def let_go(table: ReferenceTable, constructors: Mapping[bytes, int] = NOTHING) -> None:
    """The program is over: what it alone holds goes, but for arguments of constructors that may run again. What was
    pickled out of band counts no more: who has read it has registered."""
    for object_id, entry in list(table.entries.items()):
        if entry.local or entry.submitted or entry.pinned:
            entry.local, entry.submitted, entry.pinned = 0, constructors.get(object_id, 0), False
            if table.entries.get(object_id) is entry:
                table.release(object_id, entry)


def estate_of(table: ReferenceTable) -> Estate:
    """What others need of it. All effects must have been carried out."""
    left = []
    for object_id, entry in table.entries.items():
        covers = entry.covers or ()
        acks = tuple(x.effect.token for x in covers if isinstance(x, Wait) and isinstance(x.effect, AckReturns))
        outer = tuple(x for x in covers if not isinstance(x, Wait))
        left.append(
            Left(
                object_id, entry.owner, entry.owner_endpoint, entry.registration, entry.submitted,
                tuple(sorted(entry.borrowers or ())), entry.contains or (), acks, outer,
            )
        )  # fmt: skip
    handoffs = tuple((token, receiver, ids) for token, (receiver, ids) in table._handoffs.items())
    return Estate(tuple(left), handoffs)


def inherit(table: ReferenceTable, estate: Estate) -> None:
    """Fills the empty table of the heir, who has the owner's id."""
    entries = table.entries
    for left in estate.entries:
        entry = entries[left.object_id] = Entry(left.owner, left.owner_endpoint)
        entry.registration, entry.submitted, entry.contains = left.registration, left.submitted, left.contains or None
        if left.owner is not None:
            table._borrowed_from.setdefault(left.owner, set()).add(left.object_id)
        if left.borrowers:
            entry.borrowers = set(left.borrowers)
            for borrower in left.borrowers:
                table._borrowed_by.setdefault(borrower, set()).add(left.object_id)
    waits: dict[Any, Wait] = {}
    for left in estate.entries:
        entry = entries[left.object_id]
        for object_id in left.contains:
            entries[object_id].contained += 1
        for outer in left.covers:
            entries[outer].covering += 1
        for token in left.acks:
            waits.setdefault(token, Wait(AckReturns(token))).remaining += 1
        if entry.registration == REGISTERING and (left.covers or left.acks):
            entry.covers = [*(waits[token] for token in left.acks), *left.covers]
    for token, receiver, object_ids in estate.handoffs:
        table._handoffs[token] = (receiver, object_ids)
        table._handoffs_to.setdefault(receiver, set()).add(token)
        for object_id in object_ids:
            entries[object_id].handoffs += 1
