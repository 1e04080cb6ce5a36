"""A worker's scoreboard: shared memory in which its raylet sees which tasks have started, and stops further ones.

Role: shell, both ends. It needs no cooperation from the worker, which may hold the GIL, be stopped, or have died.

The pushes of a lease are numbered from 1, and start in that order. Each word has one writer:

| word | writer | meaning |
| --- | --- | --- |
| `PERMIT` | raylet | the lease whose tasks may start; 0 when that lease is *fenced* |
| `LEASE` | worker | the lease that the other words describe |
| `CLAIM` | worker | the latest push that may have started, and the size of the unsent replies that precede it |
| `IDLE` | worker | the latest push after which the worker had nothing to run |

Rules:
- The worker writes its claim and then reads the permit. The raylet clears the permit and then reads the claim. As in
  Dekker's algorithm, at least one sees the other's write, so no push beyond the claim that the raylet reads can start.
- The worker overwrites replies only after a successful claim that no longer covers them. So the replies that the raylet
  reads after a fence do not change.

Rejected: a lock (a stopped worker could hold it); writing each reply to the socket before the next task (a system call
and a wakeup of the owner for each task); a file or Python's `mmap` for each worker (a descriptor each in the raylet).
"""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref
from collections.abc import Iterator
from typing import Final, NamedTuple

from ftray.base import system
from ftray.store.private_maps import libc

PERMIT, LEASE, CLAIM, IDLE = range(4)
WORDS_BYTES: Final = 32
SCOREBOARD_BYTES: Final = max(32 << 10, mmap.PAGESIZE)
REPLIES_BYTES: Final = (32 << 10) - WORDS_BYTES
SIZE_BITS: Final = 15
"""The low bits of `CLAIM`, which hold the size of the replies."""
SCOREBOARDS_MAX: Final = 4096
"""The number of scoreboards, which follow the objects in the arena's file. Only those in use take memory. Further
workers have no scoreboard."""


class Reading(NamedTuple):
    started: int
    """The number of the latest push that has started. No push with a higher number has started."""
    is_idle: bool
    """All that have started have ended."""
    replies_bytes: int


class Scoreboard:
    """One worker's scoreboard. `barrier` is a private lock. Python has no memory barrier, but releasing and acquiring a
    lock acts as one."""

    __slots__ = ("_acquire", "_release", "replies", "words")

    def __init__(self, words: memoryview, replies: memoryview, barrier: system.Lock) -> None:
        self.words = words
        self.replies = replies
        self._acquire = barrier.acquire
        self._release = barrier.release
        barrier.acquire()

    def _barrier(self) -> None:
        self._release()
        self._acquire()

    # --- in the worker -----------------------------------------------------------------------------------------------

    def begin(self, lease_id: int) -> bool:
        """Precedes the first claim of a lease. False if the lease is fenced."""
        words = self.words
        if words[PERMIT] != lease_id:
            return False
        words[CLAIM] = words[IDLE] = 0
        self._barrier()
        words[LEASE] = lease_id
        return True

    def claim(self, lease_id: int, number: int, replies_bytes: int) -> bool:
        """Whether this push may start. Publishes the first `replies_bytes` of `replies`."""
        words = self.words
        words[CLAIM] = number << SIZE_BITS | replies_bytes
        self._release()  # `_barrier`, inlined
        self._acquire()
        if words[PERMIT] == lease_id:
            return True
        words[CLAIM] = (number - 1) << SIZE_BITS | replies_bytes
        words[IDLE] = number - 1
        return False

    # --- in the raylet -----------------------------------------------------------------------------------------------

    def permit(self, lease_id: int) -> None:
        self.words[PERMIT] = lease_id

    def read(self, lease_id: int) -> Reading:
        """Reads a lease's scoreboard. Unless the lease is fenced, the reading may be out of date at once."""
        if self.words[LEASE] != lease_id:
            return Reading(0, True, 0)
        self._barrier()
        started, replies_bytes = divmod(self.words[CLAIM], 1 << SIZE_BITS)
        return Reading(started, self.words[IDLE] == started, replies_bytes)

    def fence(self, lease_id: int) -> tuple[Reading, bytes]:
        """Lets no further task of the lease start. Returns the reading, and the replies that may be unsent."""
        self.words[PERMIT] = 0
        self._barrier()
        reading = self.read(lease_id)
        self._barrier()
        return reading, bytes(self.replies[: reading.replies_bytes])


def map_scoreboard(arena_fd: int, offset: int) -> Scoreboard:
    """Maps the scoreboard at this offset of the arena's file. Raises OSError."""
    address = libc().mmap(0, SCOREBOARD_BYTES, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, arena_fd, offset)
    if address == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    memory = _Memory.from_address(address)
    weakref.finalize(memory, libc().munmap, address, SCOREBOARD_BYTES).atexit = False
    view = memoryview(memory).cast("B")
    return Scoreboard(view[:WORDS_BYTES].cast("Q"), view[WORDS_BYTES:], system.Lock())


_Memory = ctypes.c_char * SCOREBOARD_BYTES


class Scoreboards:
    """The raylet's allocation of scoreboards to worker processes. The offset 0 stands for no scoreboard."""

    def __init__(self, arena_fd: int, arena_bytes: int) -> None:
        self._arena_fd = arena_fd
        end = arena_bytes + SCOREBOARDS_MAX * SCOREBOARD_BYTES
        self._unused: Iterator[int] = iter(range(arena_bytes, end, SCOREBOARD_BYTES))
        self._released: list[int] = []
        self._mapped: dict[int, Scoreboard] = {}

    def allocate(self) -> int:
        return self._released.pop() if self._released else next(self._unused, 0)

    def release(self, offset: int) -> None:
        """Frees the scoreboard of a process that has ended. What the process has written does no harm, since a node
        never reuses a lease id."""
        if offset:
            self._released.append(offset)

    def open(self, offset: int) -> Scoreboard | None:
        """Opens the scoreboard at an offset; None if the system has no memory for it."""
        if offset and offset not in self._mapped:
            try:
                os.posix_fallocate(self._arena_fd, offset, SCOREBOARD_BYTES)  # Otherwise a write may raise SIGBUS.
                self._mapped[offset] = map_scoreboard(self._arena_fd, offset)
            except OSError:
                return None
        return self._mapped.get(offset)
