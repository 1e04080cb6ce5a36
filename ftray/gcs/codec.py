"""Encoding of records and changes between the GCS server and its clients.

Role: pure functions on bytes, used by both ends. The payload of `GcsChanges`, and of a `GcsResult` for a read, is the
array `[tables, changes]`: the tables sent *whole* (a row not listed does not exist), and the `Change`s. The payload of
a `GcsResult` for a command is the result's value.

Rules: a change is encoded once for all watchers (`encode_change`, then `join_changes`). Actor records are sent without
the creation spec, which may be large and is needed only by the GCS and the node that starts the actor.

Rejected: an array of records for reads (a second format); pickle (executes its input).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from ftray.base.wire.messages import GcsResult
from ftray.gcs.state.tables import ActorRecord, Change, Code, Record, Result, Table

_encode = msgspec.msgpack.Encoder().encode
decode_changes = msgspec.msgpack.Decoder(tuple[list[Table], list[Change]]).decode
"""Returns the tables shown whole, and the changes. Raises msgspec.DecodeError or msgspec.ValidationError."""
_decode_value = msgspec.msgpack.Decoder(bytes | int | None).decode
_PAIR = b"\x92"
_ARRAY32 = b"\xdd"


def without_creation(record: Record | None) -> Record | None:
    """The record without an actor's creation spec."""
    if type(record) is ActorRecord and record.creation:
        return replace(record, creation=b"")
    return record


def encode_change(change: Change) -> bytes:
    """One change, for `join_changes`."""
    record = without_creation(change.record)
    return _encode(change if record is change.record else replace(change, record=record))


def join_changes(encoded: Sequence[bytes], whole: Iterable[Table] = ()) -> bytes:
    """Builds a payload from encoded changes."""
    return b"".join((_PAIR, _encode(list(whole)), _ARRAY32, len(encoded).to_bytes(4, "big"), *encoded))


def encode_changes(changes: Iterable[Change], whole: Iterable[Table] = ()) -> bytes:
    """The payload for these changes, which include all rows of the tables `whole`."""
    return join_changes([encode_change(change) for change in changes], whole)


def encode_result(request: int, result: Result, leader_hint: str = "") -> tuple[GcsResult, bytes]:
    """The reply to a command: message and payload."""
    message = GcsResult(request, result.revision, result.code.value, result.message, leader_hint)
    return message, _encode(result.value)


def decode_result(message: GcsResult, payload: bytes | bytearray) -> Result:
    """Inverse of `encode_result`. Raises msgspec.DecodeError or msgspec.ValidationError."""
    value = _decode_value(payload) if payload else None
    return Result(code_of(message.code), message.message, message.revision, value)


def code_of(text: str) -> Code:
    """The code of that name; `internal` for an invalid name."""
    try:
        return Code(text)
    except ValueError:
        return Code.INTERNAL
