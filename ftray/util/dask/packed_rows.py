"""Cuts a pandas frame into pieces that cost microseconds each, and joins such pieces again.

Role: a codec, in workers. Slicing, pickling, unpickling and concatenating a frame take about a millisecond however few
rows it has, and a shuffle has thousands of pieces. A packed piece is an Arrow record batch, so pandas is called only
for whole partitions.

Rule: Arrow only carries the bits of a column, and the dtypes travel beside them. A frame that would not come back
exactly is not packed.

Rejected: `pyarrow.Table.from_pandas` (it turns NaN into null, and infers the types of objects).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa

from ftray.base.serialization.codec import deserialize, dump_inband

_MASKED_ARRAYS = (pd.arrays.IntegerArray, pd.arrays.FloatingArray, pd.arrays.BooleanArray)
_PLAIN_INDEXES = (pd.Index, pd.DatetimeIndex, pd.TimedeltaIndex)
_FLAT_ARROW_TYPES = (
    pa.types.is_large_string,
    pa.types.is_string,
    pa.types.is_large_binary,
    pa.types.is_binary,
    pa.types.is_primitive,
    pa.types.is_decimal,
)


class _Layout(NamedTuple):
    """What the pieces of one frame have in common."""

    schema: bytes
    labels: Any
    dtypes: list[Any]
    index_dtype: Any
    """None if each piece numbers its rows from 0."""
    index_name: Any


@dataclass(slots=True)
class PackedRows:
    """Some rows of a frame."""

    layout: bytes
    batch: bytes
    count: int

    def __len__(self) -> int:
        return self.count

    def __reduce__(self) -> Any:
        return PackedRows, (self.layout, self.batch, self.count)


def pack_groups(frame: Any, numbers: Any, groups: int, ignore_index: bool) -> list[PackedRows] | None:
    """The rows of each group, in their order. `numbers` has each row's group. None if the frame cannot be packed."""
    if type(frame) is not pd.DataFrame or frame.attrs or not frame.flags.allows_duplicate_labels:
        return None
    dtypes = list(frame.dtypes)
    index_dtypes = [] if ignore_index else [frame.index.dtype]
    if not dtypes or not all(map(_is_packable, dtypes + index_dtypes)):
        return None
    numbers = np.asarray(numbers, np.min_scalar_type(groups))  # numpy sorts small integers in linear time.
    frame = frame.take(np.argsort(numbers, kind="stable"))
    index = frame.index
    columns = [column.array for _, column in frame.items()]
    if not ignore_index:
        if type(index) not in _PLAIN_INDEXES or getattr(index, "freq", None) is not None:
            return None
        columns.append(index.array)
    arrays = [array for column, dtype in zip(columns, dtypes + index_dtypes) for array in _to_arrow(column, dtype)]
    table = pa.table(arrays, [""] * len(arrays)).combine_chunks()
    batches = table.to_batches()
    if len(batches) != 1:  # It is empty, or has more strings than one array can hold.
        return None
    schema = table.schema.serialize().to_pybytes()
    layout = dump_inband(_Layout(schema, frame.columns, dtypes, None if ignore_index else index.dtype, index.name))
    pieces = []
    start = 0
    for count in np.bincount(numbers, minlength=groups).tolist():
        pieces.append(PackedRows(layout, batches[0].slice(start, count).serialize().to_pybytes(), count))
        start += count
    return pieces


def unpacked(pieces: Iterable[Any]) -> list[Any]:
    """Replaces each run of packed pieces that have the same layout by one writable frame. Other values stay."""
    frames: list[Any] = []
    for layout, run in groupby(pieces, lambda piece: piece.layout if type(piece) is PackedRows else None):
        alike = list(run)
        frames += alike if layout is None else [_join(deserialize(layout), alike)]
    return frames


def _join(layout: _Layout, pieces: list[PackedRows]) -> Any:
    schema = pa.ipc.read_schema(pa.py_buffer(layout.schema))
    batches = [pa.ipc.read_record_batch(pa.py_buffer(piece.batch), schema) for piece in pieces]
    arrays = iter(pa.Table.from_batches(batches, schema).combine_chunks().columns)
    columns = {place: _from_arrow(arrays, dtype) for place, dtype in enumerate(layout.dtypes)}
    if layout.index_dtype is None:
        first, *others = (pd.RangeIndex(piece.count) for piece in pieces)
        index = first.append(others)
    else:
        index = pd.Index(_from_arrow(arrays, layout.index_dtype), name=layout.index_name, copy=True)
    frame = pd.DataFrame(columns, index, copy=True)
    frame.columns = layout.labels
    return frame


# --- columns ---------------------------------------------------------------------------------------------------------


def _is_packable(dtype: Any) -> bool:
    if isinstance(dtype, np.dtype):
        return dtype.kind in "biufmM" and dtype.itemsize <= 8 and dtype.isnative
    if type(dtype) is pd.StringDtype:
        return bool(dtype.storage == "pyarrow")
    if type(dtype) is pd.ArrowDtype:
        return any(is_kind(dtype.pyarrow_dtype) for is_kind in _FLAT_ARROW_TYPES)
    return type(dtype) in (pd.CategoricalDtype, pd.DatetimeTZDtype) or dtype.construct_array_type() in _MASKED_ARRAYS


def _to_arrow(column: Any, dtype: Any) -> list[Any]:
    if isinstance(dtype, np.dtype):
        return [_bits_of(np.asarray(column))]
    if type(dtype) is pd.CategoricalDtype:
        return [pa.array(column.codes)]
    if type(dtype) is pd.DatetimeTZDtype:
        return [_bits_of(np.asarray(column.tz_convert(None)))]
    if type(column) in _MASKED_ARRAYS:
        return [_bits_of(column.to_numpy(dtype.numpy_dtype, na_value=0)), _bits_of(column.isna())]
    return [column.__arrow_array__()]


def _from_arrow(arrays: Iterator[Any], dtype: Any) -> Any:
    """The inverse of `_to_arrow`. It takes as many arrays as the column has."""
    array = next(arrays)
    if isinstance(dtype, np.dtype):
        return array.to_numpy().view(dtype)
    if type(dtype) is pd.CategoricalDtype:
        return pd.Categorical.from_codes(array.to_numpy(), dtype=dtype)
    if type(dtype) is pd.DatetimeTZDtype:
        return pd.array(array.to_numpy().view(dtype.base)).tz_localize("UTC").tz_convert(dtype.tz)
    if (kind := dtype.construct_array_type()) in _MASKED_ARRAYS:
        return kind(array.to_numpy().view(dtype.numpy_dtype), next(arrays).to_numpy().view(bool))
    return dtype.__from_arrow__(array)


def _bits_of(values: Any) -> Any:
    return pa.array(values.view(f"u{values.itemsize}"))
