"""The states of an object's value, and the only code that changes them.

Role: pure. `references.py` decides how long an entry lives; this module decides what its `state` and `value` are. Owned
and borrowed entries have the same states. A freed object has no entry, and a lost one is pending again.

Rules
- `TRANSITIONS` lists every legal change. Any other is a bug in ftray and raises `IllegalTransitionError`.
- An entry's waiters are woken once, when it stops being pending. If one of them finds the object lost, the others keep
  waiting, so no waiter is ever shown a pending entry.

Rejected: reading members from the enum class (`ObjectState.INLINE` is slower than a global). Use the module's
constants, and compare with `is`.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final, NamedTuple

from ftray.base.ids import value_id_of
from ftray.base.pickled_names import stable_name

if TYPE_CHECKING:
    from ftray.base.wire.messages import Value
    from ftray.owner.references.types import Entry


@stable_name
class ObjectState(enum.Enum):
    """What `Entry.value` holds. An exiting owner sends these numbers to its successor, so they must not change."""

    PENDING = 0
    """The value has not arrived, or is lost and being recovered."""
    INLINE = 1
    """The serialized value."""
    IN_STORE = 2
    """A `Location`."""
    FAILED = 3
    """The value is an exception, or a serialized one."""


PENDING: ObjectState = ObjectState.PENDING
INLINE: ObjectState = ObjectState.INLINE
IN_STORE: ObjectState = ObjectState.IN_STORE
FAILED: ObjectState = ObjectState.FAILED

TRANSITIONS: Final = {
    # operation: (from, to)
    "resolve": (PENDING, (INLINE, IN_STORE)),
    "fail": (PENDING, (FAILED,)),
    "mark_lost": (IN_STORE, (PENDING,)),
    "withdraw": (INLINE, (PENDING,)),
    "relocate": (IN_STORE, (IN_STORE,)),
    "revive": (FAILED, (INLINE,)),
    "substitute": (INLINE, (INLINE,)),
}
_RESOLVABLE: Final = TRANSITIONS["resolve"][0]


class Location(NamedTuple):
    """A stored value of an object: the node that has its primary copy, its size in bytes, and which value it is."""

    node_id: bytes
    size: int
    attempt: int = 0
    digest: int = 0

    @classmethod
    def of(cls, value: Value) -> Location:
        return cls(value.node_id, value.size, value.attempt, value.digest)

    def value_id(self, object_id: bytes) -> bytes:
        return value_id_of(object_id, self.attempt) if self.attempt else object_id


type Resolution = bytes | bytearray | memoryview | Location


class IllegalTransitionError(AssertionError):
    """ftray tried a state change that `TRANSITIONS` does not allow."""

    def __init__(self, operation: str, object_id: bytes, state: ObjectState) -> None:
        super().__init__(
            f"cannot {operation} object {object_id.hex()}: it is {state.name}, not {TRANSITIONS[operation][0].name}. "
            "This is a bug in ftray; please report it"
        )


def resolution_of(value: Value, data: bytes | bytearray | memoryview) -> Resolution:
    """What an object holds that takes this value of a message."""
    return Location.of(value) if value.node_id else data


def location_of(entry: Entry | None) -> Location | None:
    """The location of a stored object, else None. Reads one field, so it is safe without the runtime's lock."""
    value = entry.value if entry is not None else None
    return value if type(value) is Location else None


class ObjectTable:
    """Changes the states of the entries of a reference table.

    Waiters run arbitrary owner code. A caller that is not ready for that passes `wake=False` and calls `wake` later.
    """

    __slots__ = ("entries",)

    def __init__(self, entries: dict[bytes, Entry]) -> None:
        self.entries = entries

    def is_pending(self, object_id: bytes) -> bool:
        """Whether the object is known here and has neither a value nor an error."""
        entry = self.entries.get(object_id)
        return entry is not None and entry.state is PENDING

    def location(self, object_id: bytes) -> Location | None:
        return location_of(self.entries.get(object_id))

    def value_id(self, object_id: bytes) -> bytes:
        """The id of an object's value in the stores; empty unless the object is stored."""
        location = location_of(self.entries.get(object_id))
        return b"" if location is None else location.value_id(object_id)

    def resolve(self, object_id: bytes, entry: Entry, value: Resolution, wake: bool = True) -> None:
        """Gives a pending object its serialized value or its location."""
        if entry.state is not _RESOLVABLE:
            raise IllegalTransitionError("resolve", object_id, entry.state)
        entry.value = value
        entry.state = IN_STORE if type(value) is Location else INLINE
        waiters = entry.waiters
        if waiters is not None and wake:
            if len(waiters) == 1:  # the common case saves a call
                entry.waiters = None
                waiters[0].ready(object_id, entry)
            else:
                self.wake(object_id, entry)

    def fail(self, object_id: bytes, entry: Entry, error: object, wake: bool = True) -> None:
        """Makes an exception, or a serialized one, the value of a pending object."""
        _check("fail", object_id, entry)
        entry.value = error
        entry.state = FAILED
        if wake:
            self.wake(object_id, entry)

    def revive(self, object_id: bytes, entry: Entry, value: bytes) -> None:
        """Gives an object that has failed with its owner the small value that its new owner knows."""
        _check("revive", object_id, entry)
        entry.value = value
        entry.state = INLINE

    def mark_lost(self, object_id: bytes, entry: Entry) -> Location:
        """Makes a stored object pending again, and returns where it was."""
        _check("mark_lost", object_id, entry)
        location: Location = entry.value
        entry.state = PENDING
        entry.value = None
        return location

    def withdraw(self, object_id: bytes, entry: Entry) -> None:
        """Makes a small result pending again, because its task runs again with other arguments."""
        _check("withdraw", object_id, entry)
        entry.state = PENDING  # The value stays, for a thread without the lock that has just read the state.

    def relocate(self, object_id: bytes, entry: Entry, node_id: bytes, size: int = 0) -> None:
        """Records the node that has the primary copy of a stored object, and the new size of a trimmed container."""
        _check("relocate", object_id, entry)
        entry.value = entry.value._replace(node_id=node_id, size=size or entry.value.size)

    def substitute(self, object_id: bytes, entry: Entry, value: bytes) -> None:
        """Replaces an inline value that only says where the real one is."""
        _check("substitute", object_id, entry)
        entry.value = value

    def wake(self, object_id: bytes, entry: Entry) -> None:
        """Calls `ready(object_id, entry)` on each waiter, for as long as the object is not pending."""
        waiters, entry.waiters = entry.waiters, None
        for index, waiter in enumerate(waiters or ()):
            if entry.state is PENDING:
                entry.waiters = [*waiters[index:], *(entry.waiters or ())]
                return
            waiter.ready(object_id, entry)


def _check(operation: str, object_id: bytes, entry: Entry) -> None:
    if entry.state is not TRANSITIONS[operation][0]:
        raise IllegalTransitionError(operation, object_id, entry.state)
