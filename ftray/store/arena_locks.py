"""Locks on the arena's file, by which the kernel tells a raylet what memory other processes may still use.

Role: shell. A pin protects an object only while its process is a client of the raylet. Locks cover the rest:

- A client has a *presence lock* on one byte far beyond the file's end. While it exists, the process may use all that
  it has pinned or was lent, even if the raylet has dropped it.
- Before a process forks or gives up its presence, it puts *range locks* on the objects of which it has views.

Each lock belongs to an open file description that only a map keeps open. So a forked child inherits it together with
the views, closing descriptors does not affect it, and it ends when the last process has unmapped it, by dropping its
views, by `exec` or by exiting. `raylet/objects/locked_memory.py` is the raylet's side.

Rejected: copying the values at a fork or at `shutdown` (seconds and twice the memory for gigabytes); a lock for each
`get` (four system calls); messages to the raylet (a child has no link, and its parent may be killed first).
"""

from __future__ import annotations

import errno
import mmap
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from struct import Struct
from typing import Any, Final

import msgspec
from xxhash import xxh3_64_intdigest

from ftray.base import system
from ftray.base.portability.platforms import IS_LINUX
from ftray.store.private_maps import libc

if IS_LINUX:
    import fcntl

# These constants are missing in a Python that was built with an old C library.
F_OFD_GETLK: Final = 36
F_OFD_SETLK: Final = 37
PROT_NONE: Final = 0
FLOCK: Final = Struct("hhqqi4x")
"""`struct flock`: type, whence, start, length and pid."""
PRESENCE_START: Final = 1 << 62
PRESENCE_BYTES: Final = 1 << 61
LOCKS_MAX: Final = 1024
"""With more viewed objects than this, neighbours share a lock. The kernel searches a file's locks one by one."""

Range = tuple[int, int]
"""The start and the end of a range of bytes."""


def presence_range(worker_id: bytes, pid: int) -> Range:
    """The range of a client's presence lock. A successor has its predecessor's worker id, but another pid."""
    start = PRESENCE_START + xxh3_64_intdigest(b"%d %b" % (pid, worker_id)) % PRESENCE_BYTES
    return start, start + 1


def find_lock(fd: int, start: int, end: int) -> Range | None:
    """Returns the range of some lock that overlaps this range, which is not empty."""
    try:
        found = fcntl.fcntl(fd, F_OFD_GETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, end - start, 0))
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOSYS):
            raise
        return None  # The system has no such locks, so its readers copy.
    kind, _, start, length, _ = FLOCK.unpack(found)
    return None if kind == fcntl.F_UNLCK else (start, start + length)


def unlocked_ranges(fd: int, size_bytes: int) -> Iterator[Range]:
    """Yields the parts of an arena that no process may use. There are none while a client is present."""
    ahead = [] if find_lock(fd, PRESENCE_START, PRESENCE_START + PRESENCE_BYTES) else [(0, size_bytes)]
    while ahead:
        start, end = ahead.pop()
        if start >= end:
            continue
        if (locked := find_lock(fd, start, end)) is None:
            yield start, end
        else:
            ahead += (start, locked[0]), (locked[1], end)


class FileLock:
    """A shared lock on ranges of a file. It lasts while this object lives in any process. Raises OSError."""

    __slots__ = ("__weakref__", "_address")

    def __init__(self, fd: int, ranges: Iterable[Range]) -> None:
        self._address = -1
        own_fd = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            for start, end in ranges:
                fcntl.fcntl(own_fd, F_OFD_SETLK, FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, start, end - start, 0))
            self._address = libc().mmap(0, mmap.PAGESIZE, PROT_NONE, mmap.MAP_SHARED, own_fd, 0)
        finally:
            os.close(own_fd)
        if self._address == -1:
            raise OSError(errno.ENOMEM, "this process can have no more memory maps")
        system.close_with_process(self)

    def close(self) -> None:
        """Ends this process's share in the lock; idempotent."""
        address, self._address = self._address, -1
        if address != -1:
            libc().munmap(address, mmap.PAGESIZE)

    def __del__(self, is_finalizing: Any = sys.is_finalizing) -> None:
        if not is_finalizing():
            self.close()


class Reading(msgspec.Struct, eq=False, gc=False):
    """An object of which this process has a view."""

    offset: int
    size: int
    on_release: Callable[[], None]
    """Releases the object's pin."""
    lock: FileLock | None = None


def lock_readings(fd: int, readings: list[Reading]) -> None:
    """Gives a lock on its whole pages to each reading that has none. Raises OSError."""
    unlocked = sorted((each for each in readings if each.lock is None), key=lambda each: each.offset)
    count = 1 + len(readings) // LOCKS_MAX
    page = mmap.PAGESIZE
    for first in range(0, len(unlocked), count):
        group = unlocked[first : first + count]
        lock = FileLock(fd, [(x.offset // page * page, -(-(x.offset + x.size) // page) * page) for x in group])
        for each in group:
            each.lock = lock
