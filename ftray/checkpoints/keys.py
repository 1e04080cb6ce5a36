"""Names calls so that another run of the program gives them the same names.

Role: shell only in that its counts may spill to disk. A call's *name* is a hash of its submitter's scope, its function,
its arguments, and the number of equal calls before it in that scope. It is also the scope of the calls that it submits,
so a retried task finds its children's checkpoints, and two tasks never share one. The *key* of a checkpoint adds the
code to the name: changing a task keeps the checkpoints of its children.

A worker gets the name as a *ticket*, an extra last argument. That is an integer of fixed size, so it can be replaced in
arguments that are already pickled. A negative ticket means that the result is not stored.
"""

from __future__ import annotations

import marshal
from collections.abc import Iterator, Mapping
from itertools import count
from typing import Any

from ftray.checkpoints.fingerprint import MARSHAL_VERSION, SCALARS, combine
from ftray.checkpoints.spilling_map import SpillingMap

NO_SCOPE = 0
"""The ticket of a task whose submitter has no name."""
SKETCH_ITEMS_MAX = 16
_NAME_BITS = 128
_TICKET_BYTES = 17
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
        """Its name, and how many equal calls there were before it."""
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


def replace_ticket(payload: bytes, old: int, new: int) -> bytes:
    """Replaces a ticket that occurs nowhere else in the pickled arguments."""
    before = old.to_bytes(_TICKET_BYTES, "little", signed=True)
    return payload.replace(before, new.to_bytes(_TICKET_BYTES, "little", signed=True))
