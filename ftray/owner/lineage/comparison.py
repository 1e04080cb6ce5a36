"""What follows when a task that runs again returns other values than before.

Role: pure. An owner keeps a digest of each result that it may have to reconstruct. The program must see the values of
*one* attempt. That holds if the needed values come back equal. It also holds if every use of a changed value can be
undone (`rollback.py`), and all of them are replaced together. `outcome_of` decides when a needed value differs.

Values that are not needed are not compared, and a worker restores a value whose bulk is equal
(`envelopes.py`). So a task may return timings beside its data.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

import msgspec
from xxhash import xxh3_64_intdigest

from ftray.base.wire.messages import INLINE, PARTIAL_MAX, UNCOMPARED, TaskReturns, Value

type Digests = dict[int, int]
"""The digests of a task's results, by the index of the return or item."""


class Outcome(enum.Enum):
    """Each value completes a sentence of the history."""

    REPLACED = "nothing had used its earlier values, so they were replaced"
    ACCEPTED = "its options accept that"
    WAITS = "the earlier values may come back with their node, so their readers wait"
    ROLLED_BACK = "the tasks that had read its earlier values run again"
    PASSED_ON = "only reconstructions read it, whose own results must be equal"
    REFUSED = "the lost values fail, because earlier ones were already used"


class Difference(NamedTuple):
    """The facts about an attempt that differs in a needed value."""

    is_reversible: bool
    """No user code has seen a changed value or anything made from it, and all their readers can run again."""
    has_readers: bool
    is_accepted: bool
    may_come_back: bool
    """The node of an earlier value is only suspect."""
    is_only_input: bool
    """The values had been freed, and only reruns need them whose results are compared in turn."""


def outcome_of(difference: Difference) -> Outcome:
    if difference.is_reversible and not difference.has_readers:
        return Outcome.REPLACED
    if difference.is_accepted:
        return Outcome.ACCEPTED
    if difference.may_come_back:
        return Outcome.WAITS
    if difference.is_reversible:
        return Outcome.ROLLED_BACK
    return Outcome.PASSED_ON if difference.is_only_input else Outcome.REFUSED


def are_equal(before: int, now: int) -> bool:
    """Whether two digests prove that their values are equal. A missing digest proves neither this nor a difference."""
    return before == now > PARTIAL_MAX


def are_different(before: int, now: int) -> bool:
    return before != now and min(before, now) > UNCOMPARED


def digest_in(value: Value, data: bytes | bytearray | memoryview) -> int:
    """The digest of a value in a message. Workers leave it to the owner to hash small values."""
    if value.refs:
        return value.digest or UNCOMPARED
    return value.digest or (xxh3_64_intdigest(data) if value.kind == INLINE else 0)


def digests_in(reply: TaskReturns, payload: bytes, count: int) -> Digests:
    """The digests of a reply's first `count` returns, which leaves out a container."""
    digests = {}
    offset = 0
    for index, value in enumerate(reply.returns[:count] or [Value(INLINE, size) for size in reply.sizes]):
        if value.kind == INLINE:
            digests[index] = digest_in(value, payload[offset : offset + value.size])
            offset += value.size
        else:
            digests[index] = value.digest
    return digests


def pack_digests(digests: Digests) -> bytes:
    """The form in which the lineage keeps digests. It takes an eighth of a dictionary's memory."""
    return msgspec.msgpack.encode(digests) if digests else b""


def unpack_digests(packed: bytes) -> Digests:
    return msgspec.msgpack.decode(packed, type=Digests) if packed else {}
