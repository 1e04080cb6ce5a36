"""Fast path that loads many numpy arrays without unpickling each.

Role: a cache of pickles. An array's data is a buffer outside its pickle, so arrays of the same type and shape have
identical pickles. The first array's layout is cached. Later ones are built from their buffers, in a tenth of the time.

Rules: only numpy's own pickles of numeric arrays are cached, and only if the result was a plain view of its buffer.
Arrays are read-only and aligned, like the buffers of all values.
"""

from __future__ import annotations

import sys
from array import array
from struct import Struct
from typing import Any

import msgspec

from ftray.base.serialization.pickler import is_ndarray

KNOWN_MAX = 4_096
"""Maximum cached layouts. A full cache is cleared."""
_ALIGNED = 64
_PICKLE_BYTES_MAX = 4_096
_HEAD_BYTES = 24
"""Header of a packed value with one buffer (`codec.py`): pickle length, then buffer length."""
_ZERO = array("B", b"\0")
"""Unlike a `bytearray`, an `array` tells its address."""
_BYTES_OFFSET = bytes.__basicsize__ - 1
"""The distance from the address of a `bytes` object to its contents."""
_COPY_OVERHEAD_BYTES = bytes.__basicsize__ + 8
"""What a `bytes` object takes beyond its contents, with the header that `malloc` adds."""
_PADDING = bytes(2 * _ALIGNED)
_SHIFTED_BYTES_MAX = 8_192
_COPIED_BYTES_MAX = 16 << 20
_pickle_bytes = Struct("<8xQ").unpack_from


class _Layout(msgspec.Struct, gc=False):
    """What all packed arrays of one type and shape have in common."""

    head: bytes
    """The bytes before the buffer."""
    make: Any
    shape: tuple[int, ...]
    dtype: Any
    order: str
    buffer_bytes: int
    placement: tuple[slice, int, int] = (slice(0), 0, -1)
    """How the latest aligned copy was made: the part of the padded value, the buffer's offset in that part, and the
    copy's address modulo 64."""

    def place_at(self, address: int) -> tuple[slice, int, int]:
        """The placement for a copy at this address. Each copy takes a multiple of 64 bytes, so that the allocator gives
        most of the following ones the same remainder."""
        offset = -(address + _BYTES_OFFSET) % _ALIGNED
        start = len(self.head) - offset
        size = self.buffer_bytes + _ALIGNED
        size += -(size + _COPY_OVERHEAD_BYTES) % _ALIGNED
        self.placement = placement = slice(start, start + size), offset, address % _ALIGNED
        return placement


_known: dict[bytes, _Layout] = {}
"""By their `head`."""
_NO_LAYOUT = _Layout(b"no array", None, (), None, "C", 0)
_latest = [_NO_LAYOUT]
"""The layout that was used last is the one item of this list."""


def _buffer_start(data: bytes | memoryview) -> int:
    start: int = (_HEAD_BYTES + _pickle_bytes(data)[0] + _ALIGNED - 1) & -_ALIGNED
    return start


def aligned(data: bytes | bytearray) -> memoryview:
    """A read-only view whose address is a multiple of 64. That of a `bytes` object is only a multiple of 16, so this is
    a copy, unless the data is large and happens to be aligned."""
    size = len(data)
    if size > _COPIED_BYTES_MAX:
        from ftray.base.serialization.memory import address_of  # It imports ctypes.

        if not address_of(data) % _ALIGNED:
            return memoryview(data).toreadonly()
    memory = _ZERO * (size + _ALIGNED)
    offset = -memory.buffer_info()[0] % _ALIGNED
    view = memoryview(memory)[offset : offset + size]
    view[:] = data
    return view.toreadonly()


def load_array(data: bytes) -> Any:
    """The array in a packed value if its layout is cached, else None. Its data is copied to align it."""
    layout = _latest[0]
    if not data.startswith(layout.head):
        if (known := _known.get(data[: _buffer_start(data)])) is None:
            return None
        layout = _latest[0] = known
    if layout.buffer_bytes <= _SHIFTED_BYTES_MAX:  # This avoids memoryviews, which are slow to make and to collect.
        padded = data + _PADDING
        part, offset, remainder = layout.placement
        copy = padded[part]
        if id(copy) % _ALIGNED == remainder:
            return layout.make(layout.shape, layout.dtype, copy, offset, None, layout.order)
        # An object nearly always gets the address of the one of its size that was freed last.
        part, offset, remainder = layout.place_at(id(copy))
        del copy
        copy = padded[part]
        if id(copy) % _ALIGNED == remainder:
            return layout.make(layout.shape, layout.dtype, copy, offset, None, layout.order)
    elif not (id(data) + _BYTES_OFFSET) % _ALIGNED:
        return layout.make(layout.shape, layout.dtype, data, len(layout.head), None, layout.order)
    value = sys.modules["numpy"].frombuffer(aligned(data), layout.dtype, -1, len(layout.head))
    return value if len(layout.shape) == 1 else value.reshape(layout.shape, order=layout.order)


def load_stored_array(data: memoryview) -> Any:
    """Loads a plain array from a read-only view of the store, which the array keeps as its base."""
    start = _buffer_start(data)
    layout = _known.get(data[:start].tobytes()) if start <= _PICKLE_BYTES_MAX else None
    if layout is None:
        return None
    return sys.modules["numpy"].frombuffer(data[start:], layout.dtype).reshape(layout.shape, order=layout.order)


def note_array(data: bytes | memoryview, value: Any) -> None:
    """Caches the layout of `value`, loaded from `data`, if it is an array."""
    kind = type(value)
    if not is_ndarray(kind) or value.dtype.kind not in "biufc" or not value.nbytes:
        return
    start = _buffer_start(data)
    flags = value.flags
    if len(data) != start + value.nbytes or not (flags.c_contiguous or flags.f_contiguous):
        return
    order = "C" if flags.c_contiguous else "F"
    head = bytes(data[:start])
    again = kind(value.shape, value.dtype, data, start, None, order)
    if b"_frombuffer" in head and again.__array_interface__ == value.__array_interface__:
        if len(_known) >= KNOWN_MAX:
            _known.clear()
        _known[head] = _Layout(head, kind, value.shape, value.dtype, order, value.nbytes)
