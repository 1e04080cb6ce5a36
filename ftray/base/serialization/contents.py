"""Says what counts of a library's object in a digest, where equal objects have different pickles.

Role: shell, for the digests of results and of durable calls. The *content* of an object is a value that has the same
pickle for equal objects. It leaves out padding, hidden data, the division into chunks, addresses and timings. Nothing
here imports a library.

Rule: the order of rows always counts. A reader may take rows by their position.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import Any

LONG_DOUBLE_BYTES = 10
HASHED_ROWS_MAX = 16_384
"""In a longer Polars frame, a column of numbers counts with its bytes, which are faster to hash than its rows."""
_INCIDENTAL_IN_SKLEARN = frozenset(
    ("_stop_words_id", "refit_time_", "mean_fit_time", "std_fit_time", "mean_score_time", "std_score_time")
)


class Run:
    """Buffers that count as their concatenation."""

    __slots__ = ("chunks",)

    def __init__(self, chunks: Iterable[Any]) -> None:
        self.chunks = [memoryview(chunk).cast("B") for chunk in chunks if len(chunk)]


# --- numpy and pandas -------------------------------------------------------------------------------------------------


def is_padded(dtype: Any) -> bool:
    return _field_bytes(dtype) < int(dtype.itemsize)


def _field_bytes(dtype: Any) -> int:
    if dtype.char in "gG" and sys.modules["numpy"].finfo(dtype).nmant == 63:  # x86's numbers fill 10 of 16 bytes.
        return LONG_DOUBLE_BYTES
    if dtype.subdtype:
        return 0 if is_padded(dtype.base) else int(dtype.itemsize)
    return sum(_field_bytes(dtype[name]) for name in dtype.names) if dtype.names else dtype.itemsize


def _of_numpy(obj: Any) -> Any:
    numpy = sys.modules["numpy"]
    name = type(obj).__name__
    if name == "RandomState":  # SciPy's distributions refer to the process's generator.
        return () if obj is numpy.random.rand.__self__ else None
    if name == "MaskedArray":
        return obj.filled(), numpy.ma.getmaskarray(obj), obj.fill_value
    if not isinstance(obj, numpy.ndarray | numpy.generic) or not is_padded(obj.dtype):
        return None
    if obj.dtype.names:
        return obj.dtype, [obj[field] for field in obj.dtype.names]
    return obj.shape, obj.flatten().view("u1").reshape(-1, obj.real.itemsize)[:, :LONG_DOUBLE_BYTES].copy()


def _of_pandas(obj: Any) -> Any:
    if type(obj).__name__ in ("ArrowStringArray", "ArrowExtensionArray"):
        return str(obj.dtype), obj.__arrow_array__()
    if type(obj).__name__ not in ("IntegerArray", "FloatingArray", "BooleanArray"):
        return None
    numbers, mask = vars(obj)["_data"], vars(obj)["_mask"]
    return numbers[~mask] if mask.any() else numbers, mask


# --- Arrow and Polars -------------------------------------------------------------------------------------------------


def _of_arrow(obj: Any) -> Any:
    pyarrow = sys.modules["pyarrow"]
    if not isinstance(obj, pyarrow.Array | pyarrow.ChunkedArray) or not getattr(obj, "is_cpu", True):
        return None
    return obj.type, len(obj), _of_chunks(obj.type, getattr(obj, "chunks", [obj]))


def _of_chunks(kind: Any, chunks: list[Any]) -> Any:
    pyarrow = sys.modules["pyarrow"]
    chunks = [chunk for chunk in chunks if len(chunk)]
    if not chunks or pyarrow.types.is_null(kind):
        return None
    if isinstance(kind, pyarrow.BaseExtensionType):
        return _of_chunks(kind.storage_type, [chunk.storage for chunk in chunks])
    if pyarrow.types.is_dictionary(kind):
        return [chunk.dictionary for chunk in chunks], _of_chunks(kind.index_type, [chunk.indices for chunk in chunks])
    if str(kind) in ("string_view", "binary_view"):
        return _of_converted(chunks, lambda chunk: chunk.cast("large_" + str(kind).removesuffix("_view")))
    if any(chunk.null_count for chunk in chunks):
        return _of_converted(chunks, pyarrow.Array.is_valid), _of_converted(chunks, pyarrow.Array.drop_null)
    return _of_valid_chunks(kind, chunks)


def _of_valid_chunks(kind: Any, chunks: list[Any]) -> Any:
    pyarrow = sys.modules["pyarrow"]
    if pyarrow.types.is_boolean(kind):
        return _of_converted(chunks, lambda chunk: chunk.cast("uint8"))
    if isinstance(kind, pyarrow.StructType):
        fields = zip(*(chunk.flatten() for chunk in chunks))
        return [_of_chunks(field[0].type, list(field)) for field in fields]
    if isinstance(kind, pyarrow.FixedSizeListType):
        return _of_converted(chunks, lambda chunk: chunk.flatten())
    if isinstance(kind, pyarrow.ListType | pyarrow.LargeListType | pyarrow.MapType):
        lengths = _of_converted(chunks, lambda chunk: _differences(chunk.offsets))
        return lengths, _of_converted(chunks, lambda x: x.values[x.offsets[0].as_py() : x.offsets[-1].as_py()])
    if kind.num_fields:
        return [row for chunk in chunks for row in chunk.to_pylist()]
    if kind.num_buffers == 2:
        width = kind.bit_width // 8
        return Run(chunk.buffers()[1].slice(chunk.offset * width, len(chunk) * width) for chunk in chunks)
    offset_type = pyarrow.int64() if str(kind).startswith("large") else pyarrow.int32()
    offsets = [pyarrow.Array.from_buffers(offset_type, len(x) + 1, [None, x.buffers()[1]], 0, x.offset) for x in chunks]
    texts = ((chunk.buffers()[2] or b"")[at[0].as_py() : at[-1].as_py()] for chunk, at in zip(chunks, offsets))
    return _of_converted(offsets, _differences), Run(texts)


def _of_converted(chunks: list[Any], convert: Callable[[Any], Any]) -> Any:
    converted = list(map(convert, chunks))
    return _of_chunks(converted[0].type, converted)


def _differences(offsets: Any) -> Any:
    from pyarrow import compute

    return compute.subtract(offsets[1:], offsets[:-1])


def _of_polars(obj: Any) -> Any:
    polars = sys.modules["polars"]
    if type(obj) not in (polars.DataFrame, polars.Series) or not hasattr(polars.Series, "__arrow_c_stream__"):
        return None
    frame = obj.to_frame() if type(obj) is polars.Series else obj
    schema = frame.schema
    separate = {name: frame[name].to_list() for name, kind in schema.items() if kind.is_object()}
    for series in frame.get_columns() if frame.height > HASHED_ROWS_MAX else ():
        if series.dtype in (polars.Float64, polars.Float32, polars.Int64, polars.Int32) and not series.null_count():
            separate[series.name] = _numbers_of(series)
    # The codes of categories depend on what the process has seen before.
    others = [frame[x].cast(str) if kind == polars.Categorical else frame[x] for x, kind in schema.items()]
    hashed = {series.name: series for series in others if series.name not in separate}
    return repr(schema), separate, _numbers_of(polars.DataFrame(hashed).hash_rows(0)) if hashed else None


def _numbers_of(series: Any) -> Any:
    from ftray.base.serialization.polars_buffers import chunks_of

    return Run(buffers[1] for *_, buffers, _ in chunks_of(series))


# --- models -----------------------------------------------------------------------------------------------------------


def _of_scipy(obj: Any) -> Any:
    """The first part of a tree's state has its nodes, with their addresses."""
    return obj.__getstate__()[1:] if type(obj).__name__ in ("KDTree", "cKDTree") else None


def _of_sklearn(obj: Any) -> Any:
    attributes = getattr(obj, "__dict__", {})
    if "cv_results_" in attributes and type(obj).__name__.endswith("SearchCV"):
        return _without_incidental({**attributes, "cv_results_": _without_incidental(attributes["cv_results_"])})
    return _without_incidental(attributes) if "_stop_words_id" in attributes else None


def _without_incidental(items: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in items.items() if name not in _INCIDENTAL_IN_SKLEARN}


CONTENT_OF: dict[str, Callable[[Any], Any]] = {
    "numpy": _of_numpy,
    "pandas": _of_pandas,
    "polars": _of_polars,
    "pyarrow": _of_arrow,
    "scipy": _of_scipy,
    "sklearn": _of_sklearn,
}
"""By the package of an object's class: returns the object's content, or None if its pickle will do."""


def content_of(obj: Any) -> Any:
    """Returns None if the object's pickle will do."""
    find = CONTENT_OF.get(str(type(obj).__module__).partition(".")[0])
    return None if find is None else find(obj)
