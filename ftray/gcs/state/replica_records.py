"""The key-value records that name the state replicas of each durable actor.

Role: pure. The state machine knows nothing of them. A key is the actor's id and its writer's *rank*, and the record of
the highest rank is the authority. So a late write of an earlier writer never hides a later one's record, and no
compare-and-set is needed. docs/internals/durability.md has the protocol.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct

import msgspec

from ftray.gcs.state.namespaces import STATE_REPLICAS
from ftray.gcs.state.tables import ActorRecord, ActorState, KvRecord, kv_key

PREFIX = kv_key(STATE_REPLICAS, b"")
VERSION = 1
_RANK = Struct(">Q?Q8s")
"""The incarnation; whether the writer is its worker, or a raylet that repairs before it starts; a step; a node."""
RANK_BYTES = _RANK.size


class Member(msgspec.Struct, array_like=True, frozen=True):
    """A replica that has every acknowledged commit."""

    node_id: bytes
    address: str
    copy_id: bytes
    """Identifies its copy, also after a restart of the node."""
    serial: int
    """The writer's link that made the copy."""
    on_disk: bool


class ReplicaSet(msgspec.Struct, array_like=True, frozen=True):
    version: int
    rank: bytes
    members: tuple[Member, ...]
    """Empty if nothing was ever committed."""
    floor: int
    """No later record of this writer adds a link with a lower serial."""


class UnreadableRecordError(ValueError):
    """The record is of a later release, or is not ours."""


def worker_rank(incarnation: int, started_us: int) -> bytes:
    """An incarnation may start in several workers of one node in turn; that node's clock orders them."""
    return _RANK.pack(incarnation, True, started_us, b"")


def repair_rank(incarnation: int, node_id: bytes, above: bytes) -> bytes | None:
    """A rank over `above` and under that of the incarnation's worker. None if that worker has begun."""
    if above >= worker_rank(incarnation, 0):
        return None
    step = _RANK.unpack(above)[2] + 1 if above and incarnation_of(above) == incarnation else 0
    return _RANK.pack(incarnation, False, step, node_id)


def incarnation_of(rank: bytes) -> int:
    return int(_RANK.unpack(rank)[0])


def may_write(actor: ActorRecord | None, rank: bytes) -> bool:
    """Whether no later incarnation can have started. An actor without handles finishes its calls after it has ended."""
    if actor is None:
        return False
    incarnation = incarnation_of(rank)
    if actor.leftover is not None and actor.leftover.incarnation == incarnation:
        return True
    return actor.state is not ActorState.DEAD and actor.incarnation <= incarnation


def is_over(actor: ActorRecord | None) -> bool:
    """Whether nothing will ever read or write the actor's state again."""
    return actor is None or (actor.state is ActorState.DEAD and actor.leftover is None)


def actor_of(key: bytes) -> bytes:
    return key[:-RANK_BYTES]


def encode(replicas: ReplicaSet) -> bytes:
    return msgspec.msgpack.encode(replicas)


def newest(records: Iterable[object]) -> ReplicaSet | None:
    """The authoritative one among an actor's records. Raises UnreadableRecordError."""
    record = max((each for each in records if isinstance(each, KvRecord)), key=lambda each: each.key, default=None)
    if record is None:
        return None
    try:
        replicas = msgspec.msgpack.decode(record.value, type=ReplicaSet)
    except msgspec.MsgspecError, ValueError:
        replicas = None
    if replicas is None or replicas.version != VERSION or replicas.rank != record.key[-RANK_BYTES:]:
        raise UnreadableRecordError(
            "the record of its state replicas is in a format that this release of ftray does not know"
        )
    return replicas
