"""Cluster membership: the table of heads, and the changes to it that are safe.

Role: pure. The table is a log entry, in force as soon as a replica has it (as in Raft's single-server changes), and a
part of every snapshot.

Rules
- Each entry adds or removes one voter, and the next waits until it is committed. So majorities of the old and the new
  table always overlap.
- A new head starts as a learner: it receives the log but does not count. It votes once it has caught up.
- A head's identity is its disk. With another disk it is a new head, which `replaces` the old one. The new one votes
  before the old one is removed, so the quorum never shrinks.

Rejected: joint consensus (two majorities per commit, to change several heads at once, which is not needed); names or
addresses as identities (a head with an emptied disk would vote twice).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec


class Member(msgspec.Struct, frozen=True, array_like=True, order=True):
    """One head."""

    replica_id: bytes
    """16 bytes, created with its journal."""
    endpoint: str
    voter: bool = True
    replaces: bytes = b""
    """The member to remove once this one votes."""


Table = tuple[Member, ...]

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(tuple[Member, ...])


def encode_table(members: Iterable[Member]) -> bytes:
    return _encoder.encode(sorted(members))


def decode_table(data: bytes | memoryview) -> Table:
    """Raises msgspec.DecodeError."""
    return _decoder.decode(data)


def find(members: Iterable[Member], replica_id: bytes) -> Member | None:
    for member in members:
        if member.replica_id == replica_id:
            return member
    return None


def show(members: Iterable[Member]) -> str:
    """Formats the table for messages."""
    return ", ".join(
        f"{member.endpoint} (replica {member.replica_id.hex()[:8]}{'' if member.voter else ', not voting yet'})"
        for member in sorted(members, key=lambda member: member.endpoint)
    )


def add(members: Table, replica_id: bytes, endpoint: str, replaces: bytes = b"") -> Table | str:
    """The table with a new learner, or an error message."""
    known = find(members, replica_id)
    if known is not None:
        return f"replica {replica_id.hex()} is a member already, as {known.endpoint}"
    for member in members:
        if member.endpoint == endpoint and member.replica_id != replaces:
            return (
                f"{endpoint} belongs to replica {member.replica_id.hex()}: if that one's disk is lost, replace it "
                "(ftray heads replace)"
            )
        if not member.voter:
            return f"{member.endpoint} is still being added: wait until it has caught up, or remove it"
    if replaces and find(members, replaces) is None:
        return f"there is no replica {replaces.hex()} to replace: the heads are {show(members)}"
    return (*members, Member(replica_id, endpoint, False, replaces))


def promote(members: Table, replica_id: bytes) -> Table:
    """The table in which the learner votes."""
    return tuple(
        msgspec.structs.replace(member, voter=True) if member.replica_id == replica_id else member for member in members
    )


def remove(members: Table, replica_id: bytes) -> Table | str:
    """The table without that head, or an error message."""
    member = find(members, replica_id)
    if member is None:
        return f"there is no replica {replica_id.hex()}: the heads are {show(members)}"
    if member.voter and sum(each.voter for each in members) == 1:
        return f"{member.endpoint} is the only head that votes: add another one first"
    return tuple(
        msgspec.structs.replace(each, replaces=b"") if each.replaces == replica_id else each
        for each in members
        if each.replica_id != replica_id
    )


def next_step(members: Table, caught_up: Sequence[bytes]) -> Table | None:
    """The table after the next step of a pending change, if any. Learners in `caught_up` may be promoted."""
    for member in members:
        if member.voter and member.replaces:
            without = remove(members, member.replaces)
            if isinstance(without, tuple):
                return without
    for member in members:
        if not member.voter and member.replica_id in caught_up:
            return promote(members, member.replica_id)
    return None
