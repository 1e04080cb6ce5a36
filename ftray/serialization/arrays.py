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

from ftray.serialization.pickler import is_ndarray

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
_PADDING = bytes(_ALIGNED)
_SHIFTED_BYTES_MAX = 8_192
_pickle_bytes = Struct("<8xQ").unpack_from

_known: dict[bytes, tuple[Any, ...]] = {}
"""The bytes before the buffer -> the type, and its arguments other than the data and offset."""


def aligned(data: bytes | bytearray) -> memoryview:
    """A read-only copy whose address is a multiple of 64. That of a `bytes` object is only a multiple of 16."""
    size = len(data)
    memory = _ZERO * (size + _ALIGNED)
    offset = -memory.buffer_info()[0] % _ALIGNED
    view = memoryview(memory)[offset : offset + size]
    view[:] = data
    return view.toreadonly()


def load_array(data: bytes) -> Any:
    """The array in a packed value if its layout is cached, else None. It is a view of an aligned copy."""
    start = (_HEAD_BYTES + _pickle_bytes(data)[0] + _ALIGNED - 1) & -_ALIGNED
    known = _known.get(data[:start])
    if known is None:
        return None
    make, shape, dtype, order = known
    if (size := len(data)) <= _SHIFTED_BYTES_MAX:
        # An object nearly always gets the address of the one of its size that was freed last. So a first copy tells how
        # much of the header the second must drop. This avoids memoryviews, which are slow to make and to collect.
        padded = data + _PADDING
        shift = (id(padded[:size]) + _BYTES_OFFSET) % _ALIGNED
        shifted = padded[shift : shift + size]
        if (id(shifted) + _BYTES_OFFSET) % _ALIGNED == shift:
            return make(shape, dtype, shifted, start - shift, None, order)
    value = sys.modules["numpy"].frombuffer(aligned(data), dtype, -1, start)
    return value if len(shape) == 1 else value.reshape(shape, order=order)


def load_stored_array(data: memoryview) -> Any:
    """Loads a plain array from a read-only view of the store, which the array keeps as its base."""
    start = (_HEAD_BYTES + _pickle_bytes(data)[0] + _ALIGNED - 1) & -_ALIGNED
    known = _known.get(data[:start].tobytes()) if start <= _PICKLE_BYTES_MAX else None
    if known is None:
        return None
    _, shape, dtype, order = known
    return sys.modules["numpy"].frombuffer(data[start:], dtype).reshape(shape, order=order)


def note_array(data: bytes | memoryview, value: Any) -> None:
    """Caches the layout of `value`, loaded from `data`, if it is an array."""
    kind = type(value)
    if not is_ndarray(kind) or value.dtype.kind not in "biufc" or not value.nbytes:
        return
    start = (_HEAD_BYTES + _pickle_bytes(data)[0] + _ALIGNED - 1) & -_ALIGNED
    flags = value.flags
    if len(data) != start + value.nbytes or not (flags.c_contiguous or flags.f_contiguous):
        return
    known = kind, value.shape, value.dtype, "C" if flags.c_contiguous else "F"
    head = bytes(data[:start])
    again = kind(value.shape, value.dtype, data, start, None, known[3])
    if b"_frombuffer" in head and again.__array_interface__ == value.__array_interface__:
        if len(_known) >= KNOWN_MAX:
            _known.clear()
        _known[head] = known
