"""Copies objects directly from the shared memory of another node on this machine, without a socket.

Role: shell. The other node sends its arena's location (`ArenaAddress`). The receiver simply tries to open it, since two
nodes with one address may be in different containers. The arena's random identity proves that it is the sender's:
machines booted from one image have the same pids, descriptors and inodes.

Rejected: `preadv` from the descriptor (the kernel copies at a third of the speed); memoryview slices (they hold the
GIL, which blocks the node's loop).
"""

from __future__ import annotations

import ctypes
import mmap
import os
from struct import Struct
from typing import NamedTuple

from ftray.store.arena import identity_of
from ftray.store.private_maps import libc

PLACE = Struct("<II16sQQ")


class ArenaAddress(NamedTuple):
    """Locates and identifies an arena, and an object in it, for another process."""

    pid: int
    fd: int
    identity: bytes
    arena_bytes: int
    offset: int


def pack_arena_address(fd: int, offset: int) -> bytes:
    """Packs the `ArenaAddress` of an object in this process's arena."""
    return PLACE.pack(os.getpid(), fd, identity_of(fd), os.fstat(fd).st_size, offset)


def _open(place: ArenaAddress) -> int:
    # O_PATH has no side effects: that descriptor may be a pipe or a device of an unrelated process.
    handle = os.open(f"/proc/{place.pid}/fd/{place.fd}", os.O_PATH | os.O_CLOEXEC)
    try:
        if identity_of(handle) != place.identity or os.fstat(handle).st_size < place.arena_bytes:
            raise OSError("that descriptor is not the sender's arena")
        return os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_CLOEXEC)
    finally:
        os.close(handle)


class Neighbour:
    """Another node's arena, mapped read-only. Raises OSError if that fails."""

    def __init__(self, place: ArenaAddress) -> None:
        self.identity = place.identity
        self._size = place.arena_bytes
        fd = _open(place)
        try:
            address = libc().mmap(0, self._size, mmap.PROT_READ, mmap.MAP_SHARED, fd, 0)
            if address == -1:
                raise OSError(ctypes.get_errno(), "it can't be mapped")
        finally:
            os.close(fd)
        self._address = address

    def read_into(self, view: memoryview, offset: int) -> None:
        """Copies from the arena without holding the GIL. Raises OSError if out of bounds or closed."""
        if not 0 <= offset <= offset + view.nbytes <= self._size:
            raise OSError(f"{view.nbytes:,} bytes at {offset:,} of an arena with {self._size:,}")
        if view.nbytes:
            target = ctypes.addressof(ctypes.c_char.from_buffer(view))
            ctypes.memmove(target, self._address + offset, view.nbytes)

    def close(self) -> None:
        size, self._size = self._size, 0
        if size:
            libc().munmap(self._address, size)
