"""The file in which a head keeps one durable actor's state. docs/internals/durability.md has the layout.

Role: pure.

A write that a crash has torn looks like a damaged last record, but only one of them may be ignored. So the file has a
*mark*: its length at the last sync. Whatever is invalid before the mark is damage. The mark has two slots, written in
turn, because its own write can be torn.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from math import inf
from struct import Struct
from zlib import crc32

import msgspec

from ftray.features.durable.replication.copies import Copy, Tag
from ftray.features.durable.replication.parts import PART_BYTES, STARTS_SNAPSHOT, Part, numbered

FOLDER = "actors"
"""The folder of the files, in a head's directory. Each has its actor's id as its name."""
SUFFIX = ".state"
MAGIC = b"FTRAYACT"
VERSION = 1
_PREAMBLE = Struct("<8sI")
_MARK = Struct("<Q")
_RECORD = Struct("<IBQ")
_CRC = Struct("<I")
_MARKS_AT = _PREAMBLE.size + _CRC.size
_MARK_BYTES = _MARK.size + _CRC.size
RECORDS_AT = _MARKS_AT + 2 * _MARK_BYTES

Commit = tuple[list[Part], int]
"""Parts, and the number with which they take effect."""


class DamagedFileError(ValueError):
    """Data that was synced is missing or wrong."""


class LaterVersionError(ValueError):
    """The file is of a later release."""


def _sealed(data: bytes) -> bytes:
    return data + _CRC.pack(crc32(data))


def preamble(length: int) -> bytes:
    """The bytes before the records, for a new file of this length."""
    return _sealed(_PREAMBLE.pack(MAGIC, VERSION)) + 2 * _sealed(_MARK.pack(length))


def mark(length: int, slot: int) -> tuple[bytes, int]:
    """The bytes and the offset of slot 0 or 1."""
    return _sealed(_MARK.pack(length)), _MARKS_AT + slot * _MARK_BYTES


def header(actor_id: bytes, copy_id: bytes, tag: Tag) -> Commit:
    """The first record."""
    return [(0, msgspec.msgpack.encode((actor_id, copy_id, *tag)))], 0


def records(commits: Iterable[Commit], offset: int) -> Iterator[bytes]:
    """The records to write from this offset on."""
    for commit in commits:
        for (flags, data), number in numbered(*commit):
            head = _RECORD.pack(len(data), flags, number)
            record = b"".join((head, _CRC.pack(_checksum(offset, head, data)), data))
            offset += len(record)
            yield record


def _checksum(offset: int, head: bytes, data: bytes | bytearray | memoryview) -> int:
    """The checksum of a record. It covers the offset, so that a record is valid only in its own place."""
    return crc32(data, crc32(head, offset & 0xFFFFFFFF))


def parse(actor_id: bytes, read: Callable[[int], bytes], size_bytes_max: float = inf) -> Copy:
    """Reads a file through `read(count)`. Raises DamagedFileError, LaterVersionError, MemoryError."""
    synced = _parse_preamble(read(RECORDS_AT))
    found = _parse_records(read)
    try:
        ids = msgspec.msgpack.decode(next(found)[2], type=tuple[bytes, bytes, bytes, int])
    except StopIteration, msgspec.MsgspecError:
        raise DamagedFileError("its header is missing or has a wrong checksum") from None
    if ids[0] != actor_id:
        raise DamagedFileError("it belongs to another actor")
    copy = Copy(actor_id, ids[1])
    valid = 0
    copy.admit(ids[2:])
    for flags, number, data, end in found:
        if flags & STARTS_SNAPSHOT and end <= synced:  # It is complete unless the file is damaged.
            copy.parts = []
            copy.size_bytes = 0
        try:
            copy.stage(flags, data)
        except ValueError:
            break
        if copy.needed_bytes > size_bytes_max:
            raise MemoryError("its state does not fit in this head's memory: restart the head with more")
        if number:
            copy.commit(number)
            valid = end
    if valid < synced:
        raise DamagedFileError(f"only {valid} of its {synced} synced bytes are there and match their checksums")
    copy.abort()
    return copy


def _parse_preamble(data: bytes) -> int:
    """Returns the file's mark, which is its length at the last sync."""
    if len(data) < RECORDS_AT or not data.startswith(MAGIC) or data[:_MARKS_AT] != _sealed(data[: _PREAMBLE.size]):
        raise DamagedFileError("it does not begin like a file of actor state")
    if (version := _PREAMBLE.unpack_from(data)[1]) != VERSION:
        raise LaterVersionError(f"it has format version {version}, and this release of ftray reads {VERSION}")
    slots = (data[at : at + _MARK_BYTES] for at in (_MARKS_AT, _MARKS_AT + _MARK_BYTES))
    marks: list[int] = [_MARK.unpack_from(slot)[0] for slot in slots if slot == _sealed(slot[: _MARK.size])]
    if not marks:
        raise DamagedFileError("the length that was synced is unreadable")
    return max(marks)


def _parse_records(read: Callable[[int], bytes]) -> Iterator[tuple[int, int, bytes, int]]:
    """Flags, number, data and end of each record, up to the first that is invalid."""
    offset = RECORDS_AT
    while len(head := read(_RECORD.size + _CRC.size)) == _RECORD.size + _CRC.size:
        length, flags, number = _RECORD.unpack_from(head)
        data = read(min(length, PART_BYTES))
        if len(data) != length or head[_RECORD.size :] != _CRC.pack(_checksum(offset, head[: _RECORD.size], data)):
            return
        offset += len(head) + length
        yield flags, number, data, offset
