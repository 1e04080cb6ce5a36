"""Digests of serialized values, by which an owner compares the attempts of a task (`lineage/comparison.py`).

Role: shell, beside the codec. A digest is the XXH3 of the packed form, so it is the same for a value in a reply, in a
container and in the store. It leaves out *arbitrary bytes*, which differ between equal values: the padding of
structured arrays and long doubles, and the numbers under a mask.

References have other ids in each attempt, and the pickle of a class or function depends on how its worker got it. Both
also change the rest of a pickle, so `comparable_form` pickles such a value again without them (`digest_pickler.py`).

A pickle also shows which equal objects are shared. So a *part*, which is one of several returns or a generator's item,
is pickled again if it may have such objects: a false difference would fail the program. For a task's only result it
costs a rollback or a warning, which is not worth a second pickle of each.

A *sample* covers only some of a large value's bytes, so its cost does not grow with its buffers. It is for a single
node, where no value is reconstructed, but a generator may be retried.

Rejected: hashing a canonical form, as checkpoints do (it walks the value in Python).
"""

from __future__ import annotations

import marshal
import sys
from collections.abc import Iterator
from typing import Any

from xxhash import xxh3_64, xxh3_64_intdigest

from ftray.base.serialization.codec import SMALL_ITEMS_MAX, Serialized, is_plain
from ftray.base.serialization.digest_pickler import pickle_for_digest
from ftray.base.serialization.pickler import is_ndarray
from ftray.base.serialization.reductions import MARSHAL_VERSION
from ftray.base.wire.values import PARTIAL_MAX

SAMPLE_WINDOWS = 16
WINDOW_BYTES = 256
LONG_DOUBLE_BYTES = 10
_MASK_ATTRIBUTE = b"\x8c\x05_mask"
_NUMBERS = frozenset((type(None), bool, int, float))
_ATOMS = _NUMBERS | {str, bytes, bytearray}


def comparable_form(value: Any, packed: Serialized, is_part: bool = False) -> Serialized:
    """The form of a value to give to `digest_of` and `sample_of`. `packed` is the result of `serialize`.

    Write `packed` first: a `__reduce__` that runs again may change its buffers."""
    if not (packed.refs or packed.has_code or (is_part and _may_share(value))):
        return packed
    if not packed.buffers and is_plain(value, type(value)):
        inband = marshal.dumps(value, MARSHAL_VERSION)
        return Serialized(inband, (), (), len(inband))
    if (pickled := pickle_for_digest(value, len(packed.inband), packed.states or {})) is None:
        return packed
    inband, pickle_buffers = pickled
    buffers = [buffer.raw() for buffer in pickle_buffers]
    if buffers and _MASK_ATTRIBUTE in packed.inband:
        inband += _MASK_ATTRIBUTE  # `_masks` looks for it.
    return Serialized(inband, buffers, packed.refs, len(inband) + sum(map(len, buffers)))


def _may_share(value: Any) -> bool:
    """False for some common values that cannot contain two equal immutable objects, other than numbers."""
    kind = type(value)
    if kind in _ATOMS:
        return False
    if kind is tuple and len(value) <= SMALL_ITEMS_MAX:
        return not all(type(item) in _NUMBERS or _is_array_of_data(item) for item in value)
    return not _is_array_of_data(value)


def _is_array_of_data(value: Any) -> bool:
    return is_ndarray(type(value)) and not value.dtype.hasobject


def digest_of_item(item: Any, packed: Serialized) -> int:
    """The digest of a generator's item. Streams have many small ones, so this takes short cuts."""
    form = packed if type(item) in _ATOMS else comparable_form(item, packed, is_part=True)
    return digest_of(form) if form.buffers or form.refs else xxh3_64_intdigest(form.inband)


def digest_of(value: Serialized) -> int:
    """The digest is partial if the value has references."""
    digest = xxh3_64()
    for chunk in _contents(value):
        digest.update(chunk)
    return digest.intdigest() % PARTIAL_MAX if value.refs else digest.intdigest()


def sample_of(value: Serialized) -> int:
    """The digest of evenly spaced windows in the value's pickle and in each of its buffers."""
    digest = xxh3_64(seed=value.size)
    for chunk in _contents(value):
        if len(chunk) <= SAMPLE_WINDOWS * WINDOW_BYTES:
            digest.update(chunk)
            continue
        for start in range(0, len(chunk), (len(chunk) - WINDOW_BYTES) // SAMPLE_WINDOWS):
            digest.update(chunk[start : start + WINDOW_BYTES])
    return digest.intdigest() % PARTIAL_MAX if value.refs else digest.intdigest()


def is_irregular(value: Any, packed: Serialized, is_part: bool = False) -> bool:
    """Whether a value's digest is not the hash of its packed form, so that only its worker can compute it."""
    if packed.refs or packed.has_code or (is_part and _may_share(value)):
        return True
    return any(map(_is_padded, packed.buffers)) or bool(_masks(packed))


def _contents(value: Serialized) -> Iterator[bytes | memoryview]:
    """The chunks of the packed form, without arbitrary bytes."""
    masks = _masks(value)
    for chunk in value.chunks():
        if type(chunk) is memoryview and id(chunk.obj) in masks:
            numbers: Any = chunk.obj
            yield from _fields(numbers[~masks[id(numbers)]])
        elif type(chunk) is memoryview and _is_padded(chunk):
            yield from _fields(chunk.obj)
        else:
            yield chunk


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
