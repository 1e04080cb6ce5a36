"""The types of a reference table: object entries, effects, and rows for reports.

`ftray.owner.references.table` has the rules and re-exports these names; import them from there.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, Final

import msgspec

from ftray.owner.effects import Effect
from ftray.owner.references.objects import PENDING, ObjectState

type Token = Hashable
"""Names a running task or a reply. Unique in this process while it is in use, a retry included."""

COVERED: Final = 0
REGISTERING: Final = 1
REGISTERED: Final = 2
LOST: Final = 3


class Entry(msgspec.Struct, gc=False, eq=False):
    """An object that this process owns or borrows: the holds on it, and what the rest of the worker keeps about it.

    Only `objects.ObjectTable` writes `state` and `value`. The reference table ignores these, `waiters` and `task`.
    Not tracked by the garbage collector: a million entries would make each of its full passes take a second.
    """

    owner: bytes | None = None
    """The owner's worker id; None if this process owns the object."""
    owner_endpoint: str = ""
    local: int = 0
    """Live ObjectRef instances in this process."""
    submitted: int = 0
    """The number of this process's unfinished tasks that have the object as an argument."""
    contained: int = 0
    """The number of live objects in this process whose values contain the object."""
    handoffs: int = 0
    """The number of unacknowledged replies that contain the object."""
    covering: int = 0
    """Pending registrations that rely on this object being held here."""
    registration: int = COVERED
    """The state of a borrowed entry's registration with its owner."""
    pinned: bool = False
    """Serialized out of band: never released."""
    borrowers: set[bytes] | None = None
    """The ids of the workers that are registered as borrowers of an owned entry."""
    contains: tuple[bytes, ...] | None = None
    """Inner objects held while this entry lives."""
    covers: list[Any] | None = None
    """The `Wait`s and outer object ids to release when the pending registration is answered."""
    guards: set[Any] | None = None
    """The tokens of the running tasks whose submitters cover a borrowed entry."""
    state: ObjectState = PENDING
    value: Any = None
    waiters: Any = None
    task: Any = None


class ToOwner(Effect, frozen=True):
    """A message about objects to the owner of all of them."""

    owner: bytes
    owner_endpoint: str
    object_ids: list[bytes]


class AddBorrower(ToOwner, frozen=True):
    """Tell `owner` that this process borrows the objects; its answer goes to `ReferenceTable.registered`."""


class RemoveBorrower(ToOwner, frozen=True):
    """Tell `owner` that this process does not borrow the objects any more. There is no answer."""


class PinAtOwner(ToOwner, frozen=True):
    """Tell `owner` to `pin_forever` the objects, which were serialized out of band here. There is no answer."""


class Freed(Effect, frozen=True):
    """An object owned here has no references left: delete its value everywhere."""

    object_id: bytes
    entry: Entry


class FreedValues(Effect, frozen=True):
    """`Freed` for several small values that contain no references."""

    entries: dict[bytes, Entry]


class Forgot(Effect, frozen=True):
    """A borrowed object is no longer held in this process: drop its cached data."""

    object_id: bytes
    entry: Entry


class BorrowLost(Effect, frozen=True):
    """The owner of a borrowed object that is still held here does not have it any more."""

    object_id: bytes
    entry: Entry


class AckReturns(Effect, frozen=True):
    """Tell the sender of the reply `token` that this process has taken over the references in it."""

    token: Token


class TaskMayReply(Effect, frozen=True):
    """The reply of the task `token`, for which `end_task` returned False, may be sent now."""

    token: Token


class AllRegistered(Effect, frozen=True):
    """The registrations that were given to `await_registration` are answered."""

    then: Callable[[], None]


class ReviewLineage(Effect, frozen=True):
    """The lineage may be over its limit: it has grown, or this object of `ReferenceTable.watched` has lost a hold."""

    object_id: bytes = b""


type Due = AckReturns | TaskMayReply | AllRegistered


class Wait(msgspec.Struct, eq=False):
    """An effect that is due when `remaining` registrations have been answered."""

    effect: Due
    remaining: int = 0


def reasons(entry: Entry) -> tuple[str, ...]:
    """The reasons that keep an entry alive, for display."""
    counted = (
        (entry.local, "local reference", "local references"),
        (entry.submitted, "argument of an unfinished task", "unfinished tasks have it as an argument"),
        (entry.contained, "contained in a live object", "live objects contain it"),
        (entry.handoffs, "in a reply not yet acknowledged", "replies with it are not yet acknowledged"),
        (entry.covering, "covers a registration under way", "registrations under way rely on it"),
        (len(entry.borrowers or ()), "borrowed by a process", "processes borrow it"),
        (len(entry.guards or ()), "argument of a running task", "running tasks have it as an argument"),
    )
    found = [one if count == 1 else f"{count} {many}" for count, one, many in counted if count]
    if entry.pinned:
        found.append("pinned for good: serialised out of band")
    if not found:
        found.append("waits for the answer of its owner")
    return tuple(found)


def is_held(entry: Entry) -> bool:
    """Whether anything in this process, or a borrower, keeps the object alive."""
    return bool(
        entry.local
        or entry.submitted
        or entry.contained
        or entry.handoffs
        or entry.covering
        or entry.borrowers
        or entry.pinned
    )
