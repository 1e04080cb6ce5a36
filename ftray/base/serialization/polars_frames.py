"""Pickles Polars frames and series with their columns as buffers, and without the rest of a slice's parent.

Role: shell, a part of the pickler. A column takes one of three forms:

    its buffers         large columns, and those with nested strings, of which Polars would write the parent's too
    a list              Python objects, which Polars cannot write
    Polars' own format  all others, together: small columns, categoricals, enums, and types unknown here

Only the first two need names of ftray's to load. Subclasses are left to Polars.
"""

from __future__ import annotations

from io import BytesIO
from operator import methodcaller
from pickle import PickleBuffer
from typing import Any

import polars

from ftray.base.pickled_names import stable_name
from ftray.base.serialization.polars_buffers import Chunk, UnsupportedLayoutError, chunks_of, picklable, series_of
from ftray.base.serialization.reductions import Call

LARGE_BYTES = 128 << 10
"""The size below which a column or chunk is copied, because that is faster."""
_SUPPORTED = hasattr(polars.Series, "__arrow_c_stream__")
"""Whether Polars exports Arrow streams, as it does since version 1.3."""
_STRINGS = (polars.String, polars.Binary)


def reduce_series(series: Any, out_of_band: bool) -> Any:
    if type(series) is not polars.Series or not _SUPPORTED:
        return NotImplemented
    column = _reduce_column(series, out_of_band)
    if column is not None:
        return column.__reduce__()
    if out_of_band and series.estimated_size() >= LARGE_BYTES:
        return polars.DataFrame.to_series, (_written(series.to_frame()),)
    return NotImplemented


def reduce_frame(frame: Any, out_of_band: bool) -> Any:
    if type(frame) is not polars.DataFrame or not _SUPPORTED:
        return NotImplemented
    size_bytes = frame.estimated_size() if out_of_band else 0
    # Looking at each column of a small or wide frame would take longer than writing it.
    if size_bytes >= LARGE_BYTES * max(1, frame.width // 4) or any(
        x.is_nested() or x.is_object() for x in frame.dtypes
    ):
        series = frame.get_columns()
        columns = [_reduce_column(each, out_of_band) for each in series]
        if any(columns):
            others = [each for each, column in zip(series, columns) if column is None]
            return _load_frame, (columns, _written(_frame_of(others)))
    return _written(frame).__reduce__() if size_bytes >= LARGE_BYTES else NotImplemented


def _reduce_column(series: Any, out_of_band: bool) -> Call | None:
    """Reduces a column for pickling. Returns None to leave the column to Polars' own format."""
    kind = series.dtype
    if kind.is_object():
        return Call(_load_objects, series.name, series.to_list())
    if not out_of_band or series.is_empty():
        return None
    size_bytes = series.estimated_size()
    if size_bytes < LARGE_BYTES and not kind.is_nested():
        return None
    leaves = _leaves_of(kind)
    if not all(leaf.is_numeric() or leaf.is_temporal() or leaf in (polars.Boolean, *_STRINGS) for leaf in leaves):
        return None
    if size_bytes < LARGE_BYTES and not any(leaf in _STRINGS for leaf in leaves):
        return None
    flags = series.flags
    try:
        chunks = chunks_of(series.rechunk() if size_bytes < LARGE_BYTES * series.n_chunks() else series)
    except UnsupportedLayoutError:
        return None
    descending = True if flags["SORTED_DESC"] else False if flags["SORTED_ASC"] else None
    return Call(_load_series, series.name, [picklable(chunk) for chunk in chunks], descending)


def _leaves_of(kind: Any) -> list[Any]:
    """The types inside lists, arrays and structs. One that the C interface cannot describe counts as a leaf."""
    if isinstance(kind, polars.List) or (isinstance(kind, polars.Array) and kind.size):
        return _leaves_of(kind.inner)
    if isinstance(kind, polars.Struct) and kind.fields and not any("\0" in field.name for field in kind.fields):
        return [leaf for field in kind.fields for leaf in _leaves_of(field.dtype)]
    return [kind]


def _written(frame: Any) -> Call:
    """Polars' own format, as a buffer."""
    return Call(methodcaller("deserialize", Call(BytesIO, PickleBuffer(frame.serialize()))), polars.DataFrame)


def _frame_of(columns: list[Any]) -> Any:
    return polars.DataFrame({column.name: column for column in columns})  # a list would rename the column ""


@stable_name
def _load_series(name: str, chunks: list[Chunk], descending: bool | None) -> Any:
    series, *rest = map(series_of, chunks)
    for more in rest:
        series.append(more)
    series = series.alias(name)
    return series if descending is None else series.set_sorted(descending=descending)


@stable_name
def _load_objects(name: str, values: list[Any]) -> Any:
    return polars.Series(name, values, dtype=polars.Object)


@stable_name
def _load_frame(columns: list[Any], others: Any) -> Any:
    """The columns of `others` take the places that are None."""
    rest = iter(others.get_columns())
    return _frame_of([next(rest) if column is None else column for column in columns])
