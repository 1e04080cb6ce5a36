"""Digests of serialized values, by which an owner compares the attempts of a task (`lineage/comparison.py`).

Role: shell, beside the codec. A digest is the XXH3 of the packed form, so it is the same for a value in a reply, in a
container and in the store. It leaves out *arbitrary bytes*, which differ between equal values: the padding of
structured arrays and long doubles, the numbers under a mask, and the random ids of classes that are pickled by value.

A *sample* covers only some of a large value's bytes, and costs the same for any size. It is for a single node, where no
value is reconstructed, but a generator may be retried.

Rejected: hashing a canonical form, as checkpoints do (it walks the value in Python).
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from typing import Any

from cloudpickle import cloudpickle
from xxhash import xxh3_64

from ftray.serialization.codec import Serialized, serialize
from ftray.serialization.pickler import context
from ftray.wire.values import PARTIAL_MAX, UNCOMPARED

SAMPLE_WINDOWS = 16
WINDOW_BYTES = 256
ARBITRARY_BYTES_FROM = 200
"""No smaller value has arbitrary bytes."""
CLASS_SEARCH_BYTES = 4096
LONG_DOUBLE_BYTES = 10
_MASK_ATTRIBUTE = b"\x8c\x05_mask"
_CLASSES = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID  # noqa: SLF001 - It has no public form.
_HEX_TEXT = b"\x8c\x20([0-9a-f]{32})"


def digest_of(value: Serialized) -> int:
    if value.refs:
        return UNCOMPARED
    digest = xxh3_64()
    for chunk in _contents(value):
        digest.update(chunk)
    return digest.intdigest()


def partial_digest_of(value: Any, hash_of: Callable[[Serialized], int] = digest_of) -> int:
    """The digest of a value without its references, whose ids may differ in each attempt. It pickles the value again,
    because the references also affect the rest of a pickle."""
    context.omits_refs = True
    try:
        return hash_of(serialize(value)) % PARTIAL_MAX
    finally:
        context.omits_refs = False


def sample_of(value: Serialized) -> int:
    """The digest of evenly spaced windows in the value's pickle and in each of its buffers."""
    if value.refs:
        return UNCOMPARED
    digest = xxh3_64(seed=value.size)
    for chunk in _contents(value):
        if len(chunk) <= SAMPLE_WINDOWS * WINDOW_BYTES:
            digest.update(chunk)
            continue
        for start in range(0, len(chunk), (len(chunk) - WINDOW_BYTES) // SAMPLE_WINDOWS):
            digest.update(chunk[start : start + WINDOW_BYTES])
    return digest.intdigest()


def has_arbitrary_bytes(value: Serialized) -> bool:
    return _has_class(value) or any(map(_is_padded, value.buffers)) or bool(_masks(value))


def _contents(value: Serialized) -> Iterator[bytes | memoryview]:
    """The chunks of the packed form, without arbitrary bytes."""
    masks = _masks(value)
    for chunk in value.chunks():
        if chunk is value.inband and _has_class(value):
            yield re.sub(_HEX_TEXT, lambda text: b"" if text[1].decode() in _CLASSES else text[0], value.inband)
        elif type(chunk) is memoryview and id(chunk.obj) in masks:
            numbers: Any = chunk.obj
            yield from _fields(numbers[~masks[id(numbers)]])
        elif type(chunk) is memoryview and _is_padded(chunk):
            yield from _fields(chunk.obj)
        else:
            yield chunk


def _has_class(value: Serialized) -> bool:
    """Whether a class is pickled by value near the start, where that of the first record is."""
    return value.inband.find(b"make_class", 0, CLASS_SEARCH_BYTES) >= 0


def _is_padded(buffer: memoryview) -> bool:
    dtype: Any = getattr(buffer.obj, "dtype", None)
    return hasattr(dtype, "names") and _field_bytes(dtype) < dtype.itemsize


def _masks(value: Serialized) -> dict[int, Any]:
    """The masks of pandas' nullable columns that have nulls, by the identity of the numbers, which precede each."""
    if len(value.buffers) < 2 or value.inband.find(_MASK_ATTRIBUTE) < 0:
        return {}
    masks = {}
    earlier: Any = None
    for buffer in value.buffers:
        array: Any = buffer.obj if getattr(buffer.obj, "ndim", 0) == 1 and hasattr(buffer.obj, "dtype") else None
        if array is not None and earlier is not None and array.dtype.kind == "b" and array.shape == earlier.shape:
            if array.any():
                masks[id(earlier)] = array
            array = None
        earlier = array
    return masks


def _is_long_double(dtype: Any) -> bool:
    """Whether numbers have x86's extended precision, which fills 10 of 16 bytes."""
    return dtype.char in "gG" and sys.modules["numpy"].finfo(dtype).nmant == 63


def _field_bytes(dtype: Any) -> int:
    if _is_long_double(dtype):
        return LONG_DOUBLE_BYTES
    return sum(_field_bytes(dtype[name]) for name in dtype.names) if dtype.names else dtype.itemsize


def _fields(array: Any) -> Iterator[bytes]:
    if _is_long_double(array.dtype):
        yield array.flatten().view("u1").reshape(-1, array.real.itemsize)[:, :LONG_DOUBLE_BYTES].tobytes()
    elif not array.dtype.names:
        yield array.tobytes()
    for name in array.dtype.names or ():
        yield from _fields(array[name])
