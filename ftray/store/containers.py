"""A *container*: one stored object with many of a task's returns, its *slices*, which are read one by one.

Role: shell; the layout, and reading from shared memory or a spill file. It is a pickle of a list of bytes, so whoever
reads the whole object gets each slice in serialized form:

    PROTO 5, BINBYTES8 table, POP, EMPTY_LIST, MARK, one BINBYTES8 for each return, APPENDS, STOP

The table has the offset (u64), size (u64) and XXH3 (u64) of each return. One that is not in the container is empty.

Rejected: offsets in the owner's records (a rerun may make slices of other sizes); the checksum of the whole file (a
reader of one slice would have to read all).
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from struct import Struct

import msgspec
from xxhash import xxh3_64_intdigest

from ftray import system
from ftray.store.spill_io import SpillDamagedError, damage_of

_HEAD, _MIDDLE, _END = b"\x80\x05", b"0](", b"e."
_BYTES8 = Struct("<cQ")
_ENTRY = Struct("<QQQ")
_TABLE_AT = len(_HEAD) + _BYTES8.size


class Found(msgspec.Struct):
    slices: list[bytes] = []
    """All that were wanted, unless a container is lost."""
    lost: dict[bytes, str] = {}
    damaged: dict[bytes, str] = {}
    """Those of them whose files are unusable for every reader."""
    lacks_slice: bool = False
    """One of them is intact, so no recovery would help."""


class _SliceMissingError(Exception):
    pass


def container_bytes(sizes: Sequence[int]) -> int:
    return _first_offset(len(sizes)) + _BYTES8.size * len(sizes) + sum(sizes) + len(_END)


def _first_offset(count: int) -> int:
    return _TABLE_AT + _ENTRY.size * count + len(_MIDDLE)


def parts_of(slices: Iterable[bytes], count: int) -> Iterator[tuple[int, bytes]]:
    """The parts of a container with their offsets. The first comes last, so each slice is needed only for a moment."""
    offset, table = _first_offset(count), []
    for data in slices:
        yield offset, _BYTES8.pack(b"\x8e", len(data))
        offset += _BYTES8.size
        yield offset, data
        table.append(_ENTRY.pack(offset, len(data), xxh3_64_intdigest(data)))
        offset += len(data)
    yield offset, _END
    yield 0, b"".join([_HEAD, _BYTES8.pack(b"\x8e", _ENTRY.size * count), *table, _MIDDLE])


def read_pinned(
    arena_fd: int, wanted: Mapping[bytes, Sequence[int]], places: Sequence[tuple[int, int]],
    files: Mapping[int, tuple[str, int]], lost: Mapping[int, str],
) -> Found:  # fmt: skip
    """Reads slices by container and index. The other arguments are those of the answer to the request for pins."""
    found = Found()
    for position, ((object_id, indexes), (offset, size)) in enumerate(zip(wanted.items(), places)):
        try:
            if position in files:
                found.slices += _read_file(files[position][0], size, indexes)
            elif offset >= 0:
                found.slices += _read(arena_fd, offset, size, indexes, verifies=False)
            else:
                found.lost[object_id] = lost.get(position, "it has no copy")
        except _SliceMissingError as error:
            found.lost[object_id], found.lacks_slice = str(error), True
        except SpillDamagedError as error:
            found.lost[object_id] = f"its spilled copy was damaged: {error}"
            if position in files:
                found.damaged[object_id] = found.lost[object_id]
        except OSError as error:
            found.lost[object_id] = f"it could not be read: {error}"
    return found


def _read(fd: int, start: int, size: int, indexes: Iterable[int], verifies: bool) -> list[bytes]:
    found = []
    for index in indexes:
        at = _TABLE_AT + _ENTRY.size * index
        if at + _ENTRY.size > size:
            raise _SliceMissingError(f"it has no slice {index}")
        entry = system.pread(fd, _ENTRY.size, start + at)
        offset, length, checksum = _ENTRY.unpack(entry) if len(entry) == _ENTRY.size else (size, 1, 0)
        if offset + length > size:
            raise SpillDamagedError(f"has no valid entry for its slice {index}")
        data = system.pread(fd, length, start + offset)
        if verifies and (len(data) != length or xxh3_64_intdigest(data) != checksum):
            raise SpillDamagedError(f"has the wrong checksum in its slice {index}")
        if not data:
            raise _SliceMissingError(
                f"its task has run again, and this time its return value {index} was too large or had references"
            )
        found.append(data)
    return found


def _read_file(path: str, size: int, indexes: Iterable[int]) -> list[bytes]:
    try:
        fd = system.open_fd(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            return _read(fd, 0, size, indexes, verifies=True)
        finally:
            system.close(fd)
    except OSError as error:
        raise damage_of(path, error) from None
    except SpillDamagedError as error:
        raise SpillDamagedError(f"its file {path} {error}") from None
