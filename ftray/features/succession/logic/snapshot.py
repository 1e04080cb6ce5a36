"""The snapshot from which a successor restores an owner. An exiting owner makes it; for a crashed one, the successor
makes it from the records (`escape_log.py`).

Role: pure. References name their owner, and their borrowers cannot be enumerated. So the owner does not change: another
process takes over its id and table. To other processes an exit looks like a briefly broken connection, and their usual
recovery is enough (`owner/references/outbox.py`: resend unacknowledged messages and unanswered requests).

Rules: an owner leaves when it runs nothing, has no unfinished submissions, and has sent all its replies. From
`export_references` on it receives nothing, since neither process would know of a later message.

Rejected: a new owner per object (every borrower would have to be found and notified, including references in flight or
inside values); one successor with its own id for several owners (each is also a borrower, known by its id to other
owners); a last batch of records instead of a snapshot (records omit what makes an exit cheap: borrowers, counts, and
messages in flight).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from ftray.owner.references.objects import ObjectTable, Resolution
from ftray.owner.references.table import ReferenceTable
from ftray.owner.references.types import COVERED, REGISTERING, AckReturns, Entry, Wait

NOTHING: Mapping[bytes, int] = {}


class EntrySnapshot(NamedTuple):
    """An entry that other processes hold, directly or inside another object."""

    object_id: bytes
    owner: bytes | None
    owner_endpoint: str
    registration: int = COVERED
    submitted: int = 0
    """How many restartable constructors and tasks of the lineage have it as an argument."""
    borrowers: tuple[bytes, ...] = ()
    contains: tuple[bytes, ...] = ()
    acks: tuple[Any, ...] = ()
    """The replies to acknowledge when the pending registration is answered."""
    covers: tuple[bytes, ...] = ()
    """The outer objects that are held until the pending registration is answered."""


class TableSnapshot(NamedTuple):
    """The transferable part of a reference table."""

    entries: tuple[EntrySnapshot, ...]
    handoffs: tuple[tuple[Any, bytes, tuple[bytes, ...]], ...]
    """Replies that are not acknowledged: token, receiver, objects."""


class OwnerSnapshot(NamedTuple):
    """The state of an owner, except for the lineage, which follows it (`succession/logic/lineage_transfer.py`)."""

    references: TableSnapshot
    values: dict[bytes, Resolution]
    """The value or location of each object that has one."""
    errors: dict[bytes, bytes]
    """The packed error of each object that has failed."""
    channels: dict[bytes, tuple[str, list[bytes]]]
    """The endpoint of each peer, and the messages that the peer may not have received."""
    borrowers: dict[bytes, tuple[str, bytes]]
    """The endpoint and node of each borrower."""
    actors: dict[bytes, tuple[str, bool, tuple[bytes, ...]]]
    """Each actor's class name, whether this owner owns the actor, and the objects that its constructor holds."""
    pinned: tuple[bytes, ...] = ()
    """The objects that stay pinned."""


def release_own_references(
    table: ReferenceTable, constructors: Mapping[bytes, int] = NOTHING, keeps_pins: bool = False
) -> None:
    """Releases the finished program's own references, except arguments of restartable constructors. Out-of-band pins
    are dropped too, unless `keeps_pins`: any process that has read such a reference has registered.

    Calls that still run in other threads end with the process, so their callers stop covering their arguments.
    """
    for object_id, entry in list(table.entries.items()):
        if entry.local or entry.submitted or entry.pinned:
            entry.local, entry.submitted = 0, constructors.get(object_id, 0)
            entry.pinned = entry.pinned and keeps_pins and entry.owner is None
            if table.entries.get(object_id) is entry:
                table.release(object_id, entry)
    for token in table.running_tasks():
        table.end_task(token)


def export_references(table: ReferenceTable) -> TableSnapshot:
    """The state that the successor needs. All effects must have been carried out."""
    snapshots = []
    for object_id, entry in table.entries.items():
        covers = entry.covers or ()
        acks = tuple(x.effect.token for x in covers if isinstance(x, Wait) and isinstance(x.effect, AckReturns))
        outer = tuple(x for x in covers if not isinstance(x, Wait))
        snapshots.append(
            EntrySnapshot(
                object_id,
                entry.owner,
                entry.owner_endpoint,
                entry.registration,
                entry.submitted,
                tuple(sorted(entry.borrowers or ())),
                entry.contains or (),
                acks,
                outer,
            )
        )
    return TableSnapshot(tuple(snapshots), table.pending_handoffs())


def import_references(table: ReferenceTable, snapshot: TableSnapshot) -> None:
    """Fills the empty table of the successor, which has the owner's id."""
    entries = table.entries
    for each in snapshot.entries:
        entry = Entry(each.owner, each.owner_endpoint)
        entry.registration = each.registration
        entry.submitted = each.submitted
        entry.contains = each.contains or None
        entry.borrowers = set(each.borrowers) or None
        table.adopt(each.object_id, entry)
    waits: dict[Any, Wait] = {}
    for each in snapshot.entries:
        entry = entries[each.object_id]
        for object_id in each.contains:
            entries[object_id].contained += 1
        for outer in each.covers:
            entries[outer].covering += 1
        for token in each.acks:
            waits.setdefault(token, Wait(AckReturns(token))).remaining += 1
        if entry.registration == REGISTERING and (each.covers or each.acks):
            entry.covers = [*(waits[token] for token in each.acks), *each.covers]
    for token, receiver, object_ids in snapshot.handoffs:
        table.hand_off(token, object_ids, receiver)


def restore_objects(table: ReferenceTable, states: ObjectTable, snapshot: OwnerSnapshot) -> None:
    """Imports the references and their values."""
    import_references(table, snapshot.references)
    for object_id, value in snapshot.values.items():
        states.resolve(object_id, table.entries[object_id], value)
    for object_id, error in snapshot.errors.items():
        states.fail(object_id, table.entries[object_id], error)
    for object_id in snapshot.pinned:
        table.pin_forever(object_id)
