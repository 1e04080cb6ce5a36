"""Copy-on-write maps of parts of stored objects, for values that must behave like the reader's own memory.

Role: shell. A page that was not written still shows the arena, so a private map keeps a view of its object.

Rejected: Python's `mmap` (it does not tell its address, which tensors and frames are built on).
"""

from __future__ import annotations

import mmap
import sys
from functools import cache
from typing import Any, Final

PRIVATE_MAPS_MAX: Final = 16_384

_maps: set[int] = set()
"""The addresses of the live maps."""


class _Totals:
    unmapped_bytes = 0
    """The size of all ended maps of stored objects, which the process's peak of resident memory may include."""


totals = _Totals()


@cache
def libc() -> Any:
    import ctypes
    from ctypes import c_int, c_long, c_size_t, c_ssize_t

    library: Any = ctypes.CDLL(None, use_errno=True)
    library.mmap.argtypes = (c_size_t, c_size_t, c_int, c_int, c_int, c_long)
    library.mmap.restype = c_ssize_t
    library.munmap.argtypes = (c_size_t, c_size_t)
    library.madvise.argtypes = (c_size_t, c_size_t, c_int)
    return library


class PrivateMap:
    """The bytes at `address` are valid while this object lives."""

    __slots__ = ("_base", "_pin", "_size", "address")

    def __init__(self, base: int, before: int, size: int, pin: object) -> None:
        self._base = base
        self._size = before + size
        self._pin = pin
        self.address = base + before
        _maps.add(base)

    def __del__(self, is_finalizing: Any = sys.is_finalizing) -> None:
        if not is_finalizing():
            _maps.remove(self._base)
            totals.unmapped_bytes += self._size
            libc().munmap(self._base, self._size)


def map_privately(fd: int, offset: int, size: int, pin: object) -> PrivateMap | None:
    """Maps a range of a file, which must not change while `pin` lives. None if the process can have no more maps."""
    if len(_maps) >= PRIVATE_MAPS_MAX:
        return None
    before = offset % mmap.PAGESIZE
    base = libc().mmap(0, before + size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE, fd, offset - before)
    return None if base == -1 else PrivateMap(base, before, size, pin)
