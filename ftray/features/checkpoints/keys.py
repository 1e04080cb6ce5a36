"""Names calls so that another run of the program gives them the same names.

Role: shell only in that its counts may spill to disk. A call's *name* is a hash of its submitter's scope, its function,
its arguments, and the number of equal calls before it in that scope. It is also the scope of the calls that it submits,
so a retried task finds its children's checkpoints, and two tasks never share one. The *key* of a checkpoint adds the
code to the name: changing a task keeps the checkpoints of its children.

A worker gets the name as a *ticket*, an extra last argument. A negative ticket means that the result is not stored. A
call is named only when its inputs are known, after its arguments were pickled. So it is pickled with a random
placeholder of the same size, whose place is then overwritten.

Rejected: pickling the arguments after the call is named (the program may have changed them by then); a ticket outside
of the pickle (stored calls have it among the arguments).
"""

from __future__ import annotations

import marshal
import pickle
from collections.abc import Iterator, Mapping
from itertools import count
from typing import Any

from ftray.base.serialization.reductions import MARSHAL_VERSION, SCALARS
from ftray.features.checkpoints.fingerprint import combine
from ftray.features.checkpoints.spilling_map import SpillingMap

NO_SCOPE = 0
"""The ticket of a task whose submitter has no name."""
SKETCH_ITEMS_MAX = 16
_NAME_BITS = 128
_TICKET_BYTES = 17
_TICKET_OPCODE = pickle.LONG1 + bytes((_TICKET_BYTES,))
_LEADING_BIT = 1 << (_NAME_BITS + 1)


class Scope:
    """Numbers the equal calls of one driver, task or actor. `actor` is the name that an actor's incarnations share.
    The driver numbers their checkpointed calls under it, because their own counts end with their processes."""

    __slots__ = ("_counts", "actor", "name")

    def __init__(self, name: bytes, actor: bytes = b"") -> None:
        self.name = name
        self.actor = actor
        self._counts = SpillingMap()

    def name_call(self, *parts: bytes) -> bytes:
        """Raises OSError if the counts cannot be read."""
        return self.number_call(*parts)[0]

    def number_call(self, *parts: bytes) -> tuple[bytes, bytes]:
        """Returns a call's name, and how many equal calls there were before it."""
        return self.number_in(self.name, *parts)

    def number_in(self, scope: bytes, *parts: bytes) -> tuple[bytes, bytes]:
        """Like `number_call`, for the scope with that name."""
        call = combine(scope, *parts)
        number = self._counts.get(call) or b"0"
        self._counts.set(call, b"%d" % (int(number) + 1))
        return combine(call, number), number


def sketch(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
    """A summary of arguments that takes bounded time, for tasks that need a name only as a scope. Calls with equal
    sketches are told apart by their order."""
    return marshal.dumps((_sketch(args, 3), _sketch(kwargs, 3)), MARSHAL_VERSION)


def _sketch(value: Any, depth: int) -> Any:
    kind = type(value)
    if kind is str or kind is bytes:
        return value[:256]
    if kind in SCALARS:
        return value
    if depth and kind is dict and len(value) <= SKETCH_ITEMS_MAX:
        return [(_sketch(name, 0), _sketch(item, depth - 1)) for name, item in value.items()]
    if depth and (kind is tuple or kind is list):
        return [_sketch(item, depth - 1) for item in value[:SKETCH_ITEMS_MAX]]
    return None


def ticket_of(name: bytes, stores: bool) -> int:
    ticket = _LEADING_BIT | int.from_bytes(name, "little")
    return ticket if stores else -ticket


def placeholders(unique: bytes) -> Iterator[int]:
    """Tickets that no other call has, for calls that are not named yet. `unique` is random."""
    return count(ticket_of(bytes(8) + unique[:8], stores=False) - (int.from_bytes(unique[8:], "little") >> 1), -1)


def name_in(ticket: int) -> bytes:
    return (abs(ticket) ^ _LEADING_BIT).to_bytes(_NAME_BITS // 8, "little")


def ticket_offset(payload: bytes, placeholder: int) -> int | None:
    """Where the ticket is in arguments that were pickled with this placeholder.

    The ticket is certainly among them, so a sole match is the ticket and none of the user's data. With several matches
    that is unknown, and the result is None.
    """
    pickled = _pickled(placeholder)
    offset = payload.find(pickled)
    return offset if offset >= 0 and payload.find(pickled, offset + 1) < 0 else None


def with_ticket(payload: bytes, offset: int, ticket: int) -> bytes:
    """The pickled arguments with another ticket at its `ticket_offset`."""
    pickled = _pickled(ticket)
    return b"".join((payload[:offset], pickled, payload[offset + len(pickled) :]))


def _pickled(ticket: int) -> bytes:
    return _TICKET_OPCODE + ticket.to_bytes(_TICKET_BYTES, "little", signed=True)
