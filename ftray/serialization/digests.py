"""Digests of serialized values, by which an owner compares the attempts of a task (`lineage/comparison.py`).

Role: shell, beside the codec. A digest is the XXH3 of the packed form, so it is the same for a value in a reply, in a
container and in the store. It leaves out *arbitrary bytes*, which differ between equal values: the padding of
structured arrays, and the random ids of classes that are pickled by value.

A *sample* covers only some of a large value's bytes, and costs the same for any size. It is for a single node, where no
value is reconstructed, but a generator may be retried.

Rejected: hashing a canonical form, as checkpoints do (it walks the value in Python).
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from cloudpickle import cloudpickle
from xxhash import xxh3_64

from ftray.serialization.codec import Serialized
from ftray.wire.values import UNCOMPARED

SAMPLE_WINDOWS = 16
WINDOW_BYTES = 256
ARBITRARY_BYTES_FROM = 200
"""No smaller value has arbitrary bytes."""
CLASS_SEARCH_BYTES = 4096
_CLASSES = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID  # noqa: SLF001 - It has no public form.
_HEX_TEXT = b"\x8c\x20([0-9a-f]{32})"


def digest_of(value: Serialized) -> int:
    if value.refs:
        return UNCOMPARED
    digest = xxh3_64()
    for chunk in _contents(value):
        digest.update(chunk)
    return digest.intdigest()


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
    return _has_class(value) or any(map(_is_padded, value.buffers))


def _contents(value: Serialized) -> Iterator[bytes | memoryview]:
    """The chunks of the packed form, without arbitrary bytes."""
    for chunk in value.chunks():
        if chunk is value.inband and _has_class(value):
            yield re.sub(_HEX_TEXT, lambda text: b"" if text[1].decode() in _CLASSES else text[0], value.inband)
        elif type(chunk) is memoryview and _is_padded(chunk):
            yield from _fields(chunk.obj)
        else:
            yield chunk


def _has_class(value: Serialized) -> bool:
    """Whether a class is pickled by value near the start, where that of the first record is."""
    return value.inband.find(b"make_class", 0, CLASS_SEARCH_BYTES) >= 0


def _is_padded(buffer: memoryview) -> bool:
    dtype: Any = getattr(buffer.obj, "dtype", None)
    return bool(getattr(dtype, "names", None)) and _field_bytes(dtype) < dtype.itemsize


def _field_bytes(dtype: Any) -> int:
    return sum(_field_bytes(dtype[name]) for name in dtype.names) if dtype.names else dtype.itemsize


def _fields(array: Any) -> Iterator[bytes]:
    if not array.dtype.names:
        yield array.tobytes()
    for name in array.dtype.names or ():
        yield from _fields(array[name])
