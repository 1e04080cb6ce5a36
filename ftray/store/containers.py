"""A *container*: one stored object with many of a task's returns, its *slices*, which are read one by one.

Role: shell; the layout, and reading from shared memory or a spill file. It is a pickle of a list of bytes, so whoever
reads the whole object gets each slice in serialized form:

    PROTO 5, BINBYTES8 table, POP, EMPTY_LIST, MARK, one BINBYTES8 for each return, APPENDS, STOP

The table has the offset (u64), size (u64) and XXH3 (u64) of each return. One that is not in the container is empty.
A container is *trimmed* when its owner needs only some slices. The others become empty too, and get an offset beyond
the end, so that a reader can tell that a rerun would bring them back.

Rejected: offsets in the owner's records (a rerun may make slices of other sizes); the checksum of the whole file (a
reader of one slice would have to read all).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from struct import Struct

import msgspec
from xxhash import xxh3_64_intdigest

from ftray.base import system
from ftray.base.wire.store_messages import SLICE_TRIMMED
from ftray.store.spill_io import SpillDamagedError, damage_of, write_parts

_HEAD = b"\x80\x05"
_MIDDLE = b"0]("
_END = b"e."
_BYTES8 = Struct("<cQ")
_ENTRY = Struct("<QQQ")
_TABLE_AT = len(_HEAD) + _BYTES8.size
_TRIMMED_AT = 1 << 62


class Found(msgspec.Struct):
    slices: list[bytes] = []
    """All that were wanted, unless a container is lost."""
    lost: dict[bytes, str] = {}
    damaged: dict[bytes, str] = {}
    """The lost containers whose files are unusable for every reader."""
    lacks_slice: bool = False
    """Whether one of the lost containers is intact but lacks the slice, so that no recovery would help."""


class _SliceMissingError(Exception):
    pass


class _SliceTrimmedError(Exception):
    pass


def container_bytes(sizes: Sequence[int]) -> int:
    return _first_offset(len(sizes)) + _BYTES8.size * len(sizes) + sum(sizes) + len(_END)


def _first_offset(count: int) -> int:
    return _TABLE_AT + _ENTRY.size * count + len(_MIDDLE)


def parts_of(slices: Iterable[bytes], count: int) -> Iterator[tuple[int, bytes]]:
    """The parts of a container with their offsets. The first comes last, so each slice is needed only for a moment."""
    offset = _first_offset(count)
    table = []
    for data in slices:
        yield offset, _BYTES8.pack(b"\x8e", len(data))
        offset += _BYTES8.size
        yield offset, data
        table.append(_ENTRY.pack(offset, len(data), xxh3_64_intdigest(data)))
        offset += len(data)
    yield offset, _END
    yield 0, b"".join([_HEAD, _BYTES8.pack(b"\x8e", _ENTRY.size * count), *table, _MIDDLE])


def checksums_in(first_part: bytes) -> list[int]:
    """The checksum of each return, from the part of a container that has its table."""
    return [checksum for _, _, checksum in _ENTRY.iter_unpack(first_part[_TABLE_AT : -len(_MIDDLE)])]


def read_pinned(
    arena_fd: int,
    wanted: Mapping[bytes, Sequence[int]],
    places: Sequence[tuple[int, int]],
    files: Mapping[int, tuple[str, int]],
    lost: Mapping[int, str],
) -> Found:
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
        except _SliceTrimmedError:
            found.lost[object_id] = SLICE_TRIMMED
        except _SliceMissingError as error:
            found.lost[object_id] = str(error)
            found.lacks_slice = True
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
        if offset == _TRIMMED_AT:
            raise _SliceTrimmedError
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


class Trim:
    """The layout of the container at `start` in a file, with only the `needed` slices. Raises SpillDamagedError."""

    def __init__(self, fd: int, start: int, size: int, needed: Container[int]) -> None:
        head = system.pread(fd, _TABLE_AT, start)
        count = int.from_bytes(head[len(_HEAD) + 1 :], "little") // _ENTRY.size
        if head != _HEAD + _BYTES8.pack(b"\x8e", count * _ENTRY.size) or _first_offset(count) > size:
            raise SpillDamagedError("is no container")
        table = system.pread(fd, count * _ENTRY.size, start + _TABLE_AT)
        if len(table) != count * _ENTRY.size:
            raise SpillDamagedError("ends within its table")
        entries = list(_ENTRY.iter_unpack(table))
        self._sources: list[tuple[int, int, int]] = []
        """The former entry of each return, with a size of 0 unless it is needed."""
        parts = [head]
        end = _first_offset(count)
        for index, (offset, length, checksum) in enumerate(entries):
            if length and offset + length > size:
                raise SpillDamagedError(f"has no valid entry for its slice {index}")
            is_kept = index in needed and offset != _TRIMMED_AT
            kept_bytes = length if is_kept else 0
            self._sources.append((offset, kept_bytes, checksum))
            parts.append(_ENTRY.pack(end + _BYTES8.size if is_kept else _TRIMMED_AT, kept_bytes, checksum))
            end += _BYTES8.size + kept_bytes
        self._first = b"".join([*parts, _MIDDLE])
        self.size = end + len(_END)

    def parts(self, read: Callable[[int, int, int], bytes | memoryview]) -> Iterator[bytes | memoryview]:
        """The trimmed container, in order. `read` takes the former offset, size and checksum of a slice."""
        pending = bytearray(self._first)
        for offset, length, checksum in self._sources:
            pending += _BYTES8.pack(b"\x8e", length)
            if length:
                yield bytes(pending)
                yield read(offset, length, checksum)
                pending.clear()
        yield bytes(pending + _END)

    def move(self, source: memoryview, target: memoryview) -> None:
        """Writes the trimmed container. `target` may overlap `source` unless it begins later."""
        end = 0
        for part in list(self.parts(lambda offset, length, _: source[offset : offset + length])):
            target[end : end + len(part)] = part
            end += len(part)


def trim_file(
    path: str, new_path: str, size: int, needed: Container[int], is_stopped: Callable[[], bool]
) -> tuple[int, int]:
    """Copies the needed slices of a spilled container to a new file, unless that would be no smaller. Returns the new
    size and checksum. Raises as `write_file` and `read_file` do."""

    def read(offset: int, length: int, checksum: int) -> bytes:
        data = system.pread(fd, length, offset)
        if xxh3_64_intdigest(data) != checksum:
            raise SpillDamagedError("has a slice with the wrong checksum")
        return data

    try:
        fd = system.open_fd(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise damage_of(path, error) from None
    try:
        trim = Trim(fd, 0, size, needed)
        return trim.size, write_parts(new_path, trim.size, trim.parts(read), is_stopped) if trim.size < size else 0
    finally:
        system.close(fd)
