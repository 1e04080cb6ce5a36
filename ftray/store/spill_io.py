"""Writes and reads the file of one spilled object.

Role: shell; runs in raylet threads, and in clients that write or read a file directly. A file holds only the object's
bytes. The raylet keeps its length and checksum, so a misplaced file is detected too.

Rules: the checksum is XXH3, computed in chunks that fit the CPU cache. Space is reserved before the first write, so a
full disk is reported at once and not lost in a late write-back. Nothing is synced, because the files do not outlive
their node.

Rejected: CRC-32 (ten times slower with most builds of zlib); BLAKE2 and SHA-256 (slower than the page cache, and an
attacker could change the memory too); a header in the file (one more thing to be damaged); mapping files (a disk
error would kill the reader with a signal, and bytes could be reread after the checksum); several objects per file (a
file costs 50 us, as much as copying the smallest object; many small returns of one task are one object, see
`containers.py`).
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from xxhash import xxh3_64

from ftray.base import system

CHUNK_BYTES: Final = 1 << 20
FULL_ERRORS: Final = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))
"""Errors for a full disk, an exhausted quota and the file size limit."""
_NO_RESERVING: Final = frozenset((errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL))
"""Errors where reserving is unsupported. A full disk is then detected on write."""
_LOST_ERRORS: Final = frozenset((errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.EIO, errno.ESTALE))
"""Read errors that a retry will not fix."""


class SpillDamagedError(Exception):
    """The file differs from the data written; the text says how."""


class SpillStoppedError(Exception):
    """The node is stopping."""


def write_file(path: str, parts: Sequence[bytes | memoryview], is_stopped: Callable[[], bool]) -> int:
    """Writes the pieces to a new file and returns the checksum. Creates the directory if needed.

    Raises OSError, or SpillStoppedError when `is_stopped` returns true; the file is then removed.
    """
    return write_parts(path, sum(memoryview(part).nbytes for part in parts), parts, is_stopped)


def write_parts(path: str, size: int, parts: Iterable[bytes | memoryview], is_stopped: Callable[[], bool]) -> int:
    """Writes a file as `write_file` does, from pieces that are made one by one and have `size` bytes in all."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    try:
        fd = system.open_fd(path, flags, 0o600)
    except FileNotFoundError:
        system.makedirs(system.realpath(os.path.dirname(path)), 0o700, exist_ok=True)
        fd = system.open_fd(path, flags, 0o600)
    try:
        return _write(fd, size, (memoryview(part).cast("B") for part in parts), is_stopped)
    except BaseException:
        unlink_file(path)
        raise


def _reserve(fd: int, size_bytes: int) -> None:
    try:
        system.posix_fallocate(fd, 0, size_bytes)
    except OSError as error:
        if error.errno not in _NO_RESERVING:
            raise


def _write(fd: int, size: int, parts: Iterable[memoryview], is_stopped: Callable[[], bool]) -> int:
    checksum = xxh3_64()
    try:
        _reserve(fd, size)
        for part in parts:
            for start in range(0, part.nbytes, CHUNK_BYTES):
                if is_stopped():
                    raise SpillStoppedError
                chunk = part[start : start + CHUNK_BYTES]
                checksum.update(chunk)
                while chunk:
                    chunk = chunk[system.write(fd, chunk) :]
    finally:
        system.close(fd)  # network file systems report a full disk only here
    return checksum.intdigest()


def read_file(path: str, checksum: int, target: memoryview) -> None:
    """Fills `target` from a file, which must match its size and the checksum.

    Raises SpillDamagedError on a mismatch or a permanent read error. Other OSErrors may be transient.
    """
    try:
        fd = system.open_fd(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            found = _read(fd, checksum, target)
        finally:
            system.close(fd)
    except OSError as error:
        raise damage_of(path, error) from None
    if found:
        raise SpillDamagedError(f"its file {path} {found}")


def damage_of(path: str, error: OSError) -> SpillDamagedError | OSError:
    """What to raise for a failed read: the error itself if a retry may succeed."""
    if error.errno in _LOST_ERRORS:
        return SpillDamagedError(f"its file {path} can't be read: {error.strerror}")
    return error


def _read(fd: int, checksum: int, target: memoryview) -> str:
    """Describes the file's damage, or returns ''."""
    size = target.nbytes
    there = system.file_size(fd)
    if there != size:
        return f"has {there:,} bytes instead of {size:,}"
    found = xxh3_64()
    for start in range(0, size, CHUNK_BYTES):
        chunk = target[start : start + CHUNK_BYTES]
        done = 0
        while done < chunk.nbytes:
            count = system.preadv(fd, [chunk[done:]], start + done)
            if not count:
                return f"ends after {start + done:,} bytes instead of {size:,}"
            done += count
        found.update(chunk)
    return "" if found.intdigest() == checksum else f"has the checksum {found.hexdigest()} instead of {checksum:016x}"


def unlink_file(path: str) -> None:
    """Removes a file, ignoring errors."""
    try:
        system.unlink(path)
    except OSError:
        pass
