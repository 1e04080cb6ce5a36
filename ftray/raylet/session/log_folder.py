"""Lists and reads the files in a session's `logs` folder, for its raylet and, once that is gone, for the CLI.

Role: shell; every function blocks on the disk.

Rules
- Only regular files directly in the folder are read: no path, link, pipe or device.
- A cursor names a file by its inode, so it stays valid when rotation renames the file. File systems reuse inodes, so it
  also holds a checksum of the bytes before its offset.

Rejected: offsets that count across rotated files (the writer would have to store how much it has deleted).
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import zlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from ftray.base.masking import Mask

CHUNK_BYTES = 1 << 20
CHUNK_BYTES_MAX = 4 << 20
TAIL_BYTES_MAX = 64 << 20
"""How far from the end a tail may start."""
_BLOCK_BYTES = 1 << 16
_CHECKED_BYTES = 256
_SEARCHES_MAX = 5
_CURSOR = r"([0-9a-f]{1,16})-([0-9a-f]{1,15})-([0-9a-f]{1,8})"

Pread = Callable[[int, int, int], bytes]


class LogChunk(NamedTuple):
    """A part of a log file."""

    data: bytes
    offset: int
    """Where `data` starts in its file."""
    cursor: str
    """Continues after `data`, also if the file has been rotated since."""
    more: bool
    """The next read will not have to wait for new output."""
    skipped: bool = False
    """Output before `data` was deleted before it was read."""
    copied_s: float = 0.0
    """When the heads last heard from the node, if this is their copy of a dead node's log. Nothing will be appended."""


def list_files(directory: str) -> list[dict[str, Any]]:
    """The log files with their sizes and modification times, sorted by name."""
    rows = []
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            with contextlib.suppress(OSError):
                status = entry.stat(follow_symlinks=False)
                if _is_log(status) and entry.name.isprintable():
                    rows.append({"file": entry.name, "size_bytes": status.st_size, "changed": status.st_mtime})
    return sorted(rows, key=lambda row: str(row["file"]))


def check_request(name: object, lines: object, offset: object, cursor: object, size_bytes_max: object) -> None:
    """Raises ValueError unless these are valid arguments of `read_chunk`."""
    if not isinstance(name, str) or name in ("", ".", "..") or "/" in name or not name.isprintable() or len(name) > 255:
        raise ValueError(f"{name!r:.300} is not the name of a log file: use a name from the list, without a folder")
    for what, number in (("lines", 0 if lines is None else lines), ("offset", offset)):
        if type(number) is not int or not 0 <= number < 1 << 60:
            raise ValueError(f"{what} must be a whole number of at least 0, not {number!r:.80}")
    if type(size_bytes_max) is not int or not 0 < size_bytes_max <= CHUNK_BYTES_MAX:
        raise ValueError(f"one read of a log returns from 1 to {CHUNK_BYTES_MAX} bytes, not {size_bytes_max!r:.80}")
    if cursor is not None and not (isinstance(cursor, str) and re.fullmatch(_CURSOR, cursor)):
        raise ValueError(f"{cursor!r:.80} is not a log cursor: pass the one that the previous read returned")


def read_chunk(
    directory: str,
    name: str,
    lines: int | None = None,
    offset: int = 0,
    cursor: str | None = None,
    size_bytes_max: int = CHUNK_BYTES,
    mask: Mask | None = None,
) -> LogChunk:
    """Reads from `cursor`, or else from the start of the last `lines` lines, or else from `offset`.

    The mask also applies to the checksums in cursors, which would otherwise reveal the text.
    Raises ValueError for invalid arguments, and FileNotFoundError if the folder has no such log.
    """

    def pread(fd: int, size_bytes: int, start: int) -> bytes:
        read = partial(os.pread, fd)
        return read(size_bytes, start) if mask is None else mask.part(read, size_bytes, start)

    check_request(name, lines, offset, cursor, size_bytes_max)
    with contextlib.ExitStack() as files:
        fd = _open(files, directory, name)
        if cursor is not None:
            if fd is not None and (position := _position(fd, cursor, pread)) is not None:
                return _read(fd, position, size_bytes_max, pread)
            if generations := _open_generations(files, directory, name):
                return _resume(generations, cursor, size_bytes_max, pread)
        if fd is None:
            raise FileNotFoundError(f"there is no log file {name!r}")
        size = os.fstat(fd).st_size
        return _read(fd, min(offset, size) if lines is None else _tail_offset(fd, size, lines), size_bytes_max, pread)


def chunk_of_copy(
    data: bytes, end: int, copied_s: float, lines: int | None, offset: int, cursor: str | None
) -> LogChunk:
    """Reads a chunk as `read_chunk` does, from a copy of the bytes before the offset `end`. The cursor may be from the
    file itself."""
    first = end - len(data)
    skipped = False
    if cursor is not None:
        _, position, checksum = (int(each, 16) for each in cursor.split("-"))
        start = position - first
        skipped = start < 0
        if start >= _CHECKED_BYTES and zlib.crc32(data[start - _CHECKED_BYTES : start]) != checksum:
            start = len(data)  # After a rotation, the file's offsets are not those of the copy.
    elif lines is not None:
        start = len(data) - sum(len(x) + 1 for x in data[:-1].split(b"\n")[-lines:]) if lines else len(data)
    else:
        start = offset - first if offset else 0
    start = min(max(start, 0), len(data))
    after = f"0-{end:x}-{zlib.crc32(data[-_CHECKED_BYTES:]):x}"
    return LogChunk(data[start:], max(0, first + start), after, False, skipped, copied_s)


def _is_log(status: os.stat_result) -> bool:
    """A second hard link may be a file from elsewhere."""
    return stat.S_ISREG(status.st_mode) and status.st_nlink <= 1


def _open(files: contextlib.ExitStack, directory: str, name: str) -> int | None:
    path = os.path.join(directory, name)
    try:
        if not _is_log(os.lstat(path)):  # Merely opening a device can have effects.
            return None
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        if os.path.isfile(path) and not isinstance(error, FileNotFoundError) and not os.path.islink(path):
            raise ValueError(f"cannot read the log file {name!r}: {error.strerror}") from None
        return None
    files.callback(os.close, fd)
    return fd if _is_log(os.fstat(fd)) else None


def _generations(directory: str, name: str) -> list[tuple[str, int]]:
    """The names and inodes of a log's files, oldest first."""
    found = []
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            number = "0" if entry.name == name else entry.name.removeprefix(f"{name}.")
            if entry.name.startswith(name) and number.isdecimal():
                found.append((-int(number), entry.name, entry.inode()))
    return [(each, inode) for _, each, inode in sorted(found)]


def _open_generations(files: contextlib.ExitStack, directory: str, name: str) -> list[int]:
    """Opens a log's files, oldest first. Starts again if the writer has rotated them meanwhile."""
    for _ in range(_SEARCHES_MAX):
        before = _generations(directory, name)
        opened = [_open(files, directory, each) for each, _ in before]
        if _generations(directory, name) == before:
            break
    return [fd for fd in opened if fd is not None]


def _resume(generations: list[int], cursor: str, size_bytes_max: int, pread: Pread) -> LogChunk:
    for index, fd in enumerate(generations):
        position = _position(fd, cursor, pread)
        if position is not None:
            if position == os.fstat(fd).st_size and fd != generations[-1]:
                fd = generations[index + 1]
                position = 0
            break
    else:
        fd = generations[0]
    chunk = _read(fd, position or 0, size_bytes_max, pread)
    return chunk._replace(more=chunk.more or fd != generations[-1], skipped=position is None)


def _cursor(fd: int, offset: int, pread: Pread) -> str:
    start = max(0, offset - _CHECKED_BYTES)
    return f"{os.fstat(fd).st_ino:x}-{offset:x}-{zlib.crc32(pread(fd, offset - start, start)):x}"


def _position(fd: int, cursor: str, pread: Pread) -> int | None:
    """The cursor's offset, if it points into this file."""
    offset = int(cursor.split("-")[1], 16)
    return offset if offset <= os.fstat(fd).st_size and _cursor(fd, offset, pread) == cursor else None


def _read(fd: int, offset: int, size_bytes_max: int, pread: Pread) -> LogChunk:
    """A chunk that the limit cuts short ends with a whole line, if it has one."""
    data = pread(fd, size_bytes_max + 1, offset)
    more = len(data) > size_bytes_max
    if more:
        data = data[: data.rfind(b"\n", 0, size_bytes_max) + 1 or size_bytes_max]
    return LogChunk(data, offset, _cursor(fd, offset + len(data), pread), more)


def _tail_offset(fd: int, size: int, lines: int) -> int:
    if not lines:
        return size
    # A final newline starts no line.
    end = size - 1
    earliest = max(0, size - TAIL_BYTES_MAX)
    while end > earliest:
        start = max(earliest, end - _BLOCK_BYTES)
        block = os.pread(fd, end - start, start)
        count = block.count(b"\n")
        if count >= lines:
            return start + len(block.rsplit(b"\n", lines)[0]) + 1
        end = start
        lines = lines - count
    return earliest
