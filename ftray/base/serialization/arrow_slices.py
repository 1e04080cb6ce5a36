"""Pickles a slice of an Arrow array without the rest of its parent's buffers.

Role: shell, a part of the pickler. Tables, record batches, chunked arrays and pandas' Arrow columns reduce to arrays.
The pickle is pyarrow's own, of an equal array with smaller buffers. A dictionary stays whole, since its order and its
unused entries are part of the value.

Rejected: Arrow's IPC format (a second copy of each table, and it keeps all the strings behind a view).
"""

from __future__ import annotations

from typing import Any

import pyarrow

SLACK_BYTES = 256
"""The unused bytes of an array that are not worth removing. Nor is an eighth of an array, if that takes a copy."""
_VIEW_BYTES = 16
_LARGE_TYPES = {
    getattr(pyarrow, f"{name}_view")().id: getattr(pyarrow, f"large_{name}")()
    for name in ("string", "binary")
    if hasattr(pyarrow, f"{name}_view")
}
"""The type that has the same values in one buffer, by the id of each view type."""


def reduce_array(array: Any, out_of_band: bool) -> Any:
    if not getattr(array, "is_cpu", True):
        return NotImplemented
    try:
        trimmed = _trim(array)
    except pyarrow.ArrowException:  # this version cannot copy the type
        return NotImplemented
    return NotImplemented if trimmed is array else trimmed.__reduce__()


def _trim(array: Any) -> Any:
    """An equal array with little unused memory; the same one if it has little."""
    held_bytes = array.get_total_buffer_size()
    if held_bytes <= SLACK_BYTES:
        return array
    kind = array.type
    if isinstance(kind, pyarrow.BaseExtensionType):
        storage = array.storage
        trimmed = _trim(storage)
        return array if trimmed is storage else pyarrow.ExtensionArray.from_storage(kind, trimmed)
    if pyarrow.types.is_dictionary(kind):
        indices = array.indices
        dictionary = array.dictionary
        parts = _trim(indices), _trim(dictionary)
        if parts[0] is indices and parts[1] is dictionary:
            return array
        return pyarrow.DictionaryArray.from_arrays(*parts, ordered=kind.ordered, safe=False)
    if kind.num_fields:
        return _trim_nested(array, held_bytes)
    if kind.id in _LARGE_TYPES:
        return _trim_views(array, held_bytes)
    if kind.num_buffers == 2:
        return _trim_fixed(array, held_bytes)
    return pyarrow.concat_arrays([array]) if _is_wasteful(held_bytes, array.nbytes) else array


def _is_wasteful(held_bytes: int, used_bytes: int) -> bool:
    return held_bytes - used_bytes > SLACK_BYTES + used_bytes // 8


def _trim_fixed(array: Any, held_bytes: int) -> Any:
    """Trims the buffers of a fixed-width array, without a copy. The buffers start at a whole byte of the bitmaps, so an
    offset below 8 remains."""
    offset = array.offset % 8
    width_bits = array.type.bit_width
    start = array.offset - offset
    count = offset + len(array)
    if held_bytes <= count * (width_bits + 1) // 8 + SLACK_BYTES:
        return array
    buffers = [
        None if buffer is None else buffer.slice(start * bits // 8, (count * bits + 7) // 8)
        for buffer, bits in zip(array.buffers(), (1, width_bits))
    ]
    return pyarrow.Array.from_buffers(array.type, len(array), buffers, array.null_count, offset)


def _trim_views(array: Any, held_bytes: int) -> Any:
    if len(array):
        from pyarrow import compute

        words = pyarrow.Array.from_buffers(
            pyarrow.int32(), 4 * len(array), [None, array.buffers()[1]], 0, 4 * array.offset
        )
        lengths = compute.list_element(pyarrow.FixedSizeListArray.from_arrays(words, 4), 0)
        if not _is_wasteful(held_bytes, _VIEW_BYTES * len(array) + compute.sum(lengths).as_py()):
            return array
    try:
        return array.cast(_LARGE_TYPES[array.type.id]).cast(array.type)
    except pyarrow.ArrowException:  # before pyarrow 18, or over 2 GB
        return pyarrow.array(array.to_pylist(), array.type)


def _trim_nested(array: Any, held_bytes: int) -> Any:
    """Copying cuts the children to length, but leaves the memory behind views and dictionaries."""
    if _is_measurable(array.type):
        return pyarrow.concat_arrays([array]) if _is_wasteful(held_bytes, array.nbytes) else array
    dense = isinstance(array.type, pyarrow.DenseUnionType)  # Concatenation keeps all of its children.
    copied = array.take(pyarrow.array(range(len(array)), "int64")) if dense else pyarrow.concat_arrays([array])
    restore, ((*head, children, dictionary),) = copied.__reduce__()
    children = [_trim(restore(child)).__reduce__()[1][0] for child in children]
    trimmed = restore((*head, children, dictionary))
    return trimmed if _is_wasteful(held_bytes, trimmed.get_total_buffer_size()) else array


def _is_measurable(kind: Any) -> bool:
    """Whether `nbytes` tells what an array of this type uses, and a copy of it holds no more."""
    if isinstance(kind, pyarrow.BaseExtensionType):
        return _is_measurable(kind.storage_type)
    if not kind.num_fields:
        return not (kind.id in _LARGE_TYPES or pyarrow.types.is_dictionary(kind))
    plain = (pyarrow.StructType, pyarrow.ListType, pyarrow.LargeListType, pyarrow.FixedSizeListType, pyarrow.MapType)
    return isinstance(kind, plain) and all(_is_measurable(kind.field(i).type) for i in range(kind.num_fields))
