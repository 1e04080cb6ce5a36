"""Converts between buffers and addresses, for libraries whose memory has no buffer protocol.

Role: shell. Imported only once a value needs it, because ctypes takes milliseconds to import.
"""

from __future__ import annotations

import ctypes
import sys
from typing import Any


class _Memory(ctypes.Array[ctypes.c_ubyte]):
    """One type for all lengths: ctypes would create a class for each."""

    _type_ = ctypes.c_ubyte
    _length_ = sys.maxsize // 2
    owner: object


class _PyBuffer(ctypes.Structure):
    _fields_ = (("address", ctypes.c_size_t), ("rest", ctypes.c_size_t * 15))


_get_buffer = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, ctypes.POINTER(_PyBuffer), ctypes.c_int)(
    ("PyObject_GetBuffer", ctypes.pythonapi)
)
_release_buffer = ctypes.PYFUNCTYPE(None, ctypes.POINTER(_PyBuffer))(("PyBuffer_Release", ctypes.pythonapi))
_c_library = ctypes.pythonapi if hasattr(ctypes.pythonapi, "memcmp") else ctypes.cdll.msvcrt
_memcmp = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(("memcmp", _c_library))
_MEMCMP_BYTES_MIN = 16 * 1024


def view_at(address: int, size_bytes: int, owner: object) -> memoryview:
    """A view of memory that is valid as long as `owner` lives. The view keeps it alive."""
    memory = _Memory.from_address(address)
    memory.owner = owner
    return memoryview(memory).cast("B")[:size_bytes]


def address_of(buffer: Any) -> int:
    """The address of a contiguous buffer, which may be read-only."""
    found = _PyBuffer()
    _get_buffer(buffer, found, 0)
    address: int = found.address
    _release_buffer(found)
    return address


def private_view(view: memoryview) -> memoryview | None:
    """A copy-on-write view of a part of a stored object (`store/arena.py`). None for a view of any other memory, or if
    the process can have no more maps."""
    window: Any = view.obj
    arena = getattr(window, "arena", None)
    if arena is None:
        return None
    mapped = arena.private_map(window.offset + address_of(view) - address_of(window), view.nbytes, window)
    return None if mapped is None else view_at(mapped.address, view.nbytes, mapped)


def holds_chunks(memory: memoryview, chunks: list[bytes | memoryview]) -> bool:
    """Whether the bytes of `memory` are those of the chunks, one behind the other."""
    if sum(map(len, chunks)) != len(memory):
        return False
    position = 0
    base = address_of(memory)
    for chunk in chunks:
        size = len(chunk)
        if size < _MEMCMP_BYTES_MIN:
            if memory[position : position + size].tobytes() != bytes(chunk):
                return False
        elif _memcmp(base + position, address_of(chunk), size):  # comparing memoryviews takes 50 times as long
            return False
        position += size
    return True
