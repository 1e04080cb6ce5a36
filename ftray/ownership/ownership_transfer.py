"""Ownership transfer: an owner that exits gracefully leaves its reference table to a successor with the same id.

Role: pure. References name their owner, and their holders cannot be enumerated. So the owner does not change: another
process takes over its id, endpoint and table. To other processes this looks like a briefly broken connection, and their
usual recovery is enough (`outbox.py`: resend unacknowledged messages and unanswered requests).

    owner:      releases the program's own references ──► `export_references` ──► sends nothing more, exits
    successor:  `import_references` ──► answers for the owner until none of its objects are held

Rules: an owner leaves when it runs nothing, has no unfinished submissions, and has sent all its replies. From
`export_references` on it receives nothing, since neither process would know of a later message.

Rejected: a new owner per object (every holder would have to be found and notified, including references in flight or
inside values); one successor with its own id for several owners (each is also a borrower, known by its id to other
owners).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from ftray.ownership.reference_types import REGISTERING, AckReturns, Entry, Wait
from ftray.ownership.references import ReferenceTable

NOTHING: Mapping[bytes, int] = {}


class Need(enum.IntEnum):
    """Whether a process exists to hold objects, and so whether it needs another process's successor."""

    NONE = 0
    """It is gone."""
    OPEN = 1
    """It is about to exit, or has exited and may get a successor."""
    SURE = 2


def is_needed(
    worker_id: bytes, holders_of: Mapping[bytes, Collection[bytes]], need_of: Callable[[bytes], Need]
) -> Need:
    """Whether a process needs a successor. `holders_of` has the holders of each exited process without one; `need_of`
    covers all other processes. Exited processes that hold only each other's objects need none.
    """
    found, seen, ahead = Need.NONE, {worker_id}, [worker_id]
    while ahead:
        for holder in holders_of[ahead.pop()]:
            if holder not in holders_of:
                found = max(found, need_of(holder))
                if found is Need.SURE:
                    return found
            elif holder not in seen:
                seen.add(holder)
                ahead.append(holder)
    return found


class Left(NamedTuple):
    """An entry that other processes hold, directly or inside another object."""

    object_id: bytes
    owner: bytes | None
    owner_endpoint: str
    registration: int
    submitted: int
    """How many restartable actor constructors have it as an argument."""
    borrowers: tuple[bytes, ...]
    contains: tuple[bytes, ...]
    acks: tuple[Any, ...]
    """While registering: the replies to acknowledge afterwards."""
    covers: tuple[bytes, ...]
    """While registering: the outer objects held until then."""


class Estate(NamedTuple):
    """The transferable part of a reference table."""

    entries: tuple[Left, ...]
    handoffs: tuple[tuple[Any, bytes, tuple[bytes, ...]], ...]
    """Replies that are not acknowledged: token, receiver, objects."""

    def __bool__(self) -> bool:
        return bool(self.entries)


def release_own_references(table: ReferenceTable, constructors: Mapping[bytes, int] = NOTHING) -> None:
    """Releases the finished program's own references, except arguments of restartable constructors. Out-of-band pins
    are dropped too: any process that has read such a reference has registered.

    Calls that still run in other threads end with the process, so their callers stop covering their arguments.
    """
    for object_id, entry in list(table.entries.items()):
        if entry.local or entry.submitted or entry.pinned:
            entry.local, entry.submitted, entry.pinned = 0, constructors.get(object_id, 0), False
            if table.entries.get(object_id) is entry:
                table.release(object_id, entry)
    for token in table.running_tasks():
        table.end_task(token)


def export_references(table: ReferenceTable) -> Estate:
    """The state that the successor needs. All effects must have been carried out."""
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
    return Estate(tuple(left), table.pending_handoffs())


def import_references(table: ReferenceTable, estate: Estate) -> None:
    """Fills the empty table of the successor, which has the owner's id."""
    entries = table.entries
    for left in estate.entries:
        entry = Entry(left.owner, left.owner_endpoint)
        entry.registration, entry.submitted, entry.contains = left.registration, left.submitted, left.contains or None
        entry.borrowers = set(left.borrowers) or None
        table.adopt(left.object_id, entry)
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
        table.hand_off(token, object_ids, receiver)
