"""Canonical forms of libraries' objects whose pickles differ between runs, or depend on the layout of their data.

Role: shell, a part of `fingerprint.py`. It imports no library that the program has not imported.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from xxhash import xxh3_128_digest

from ftray.features.checkpoints.formats import digest_of

_OUTPUT_PACKAGES = frozenset(("loguru", "structlog", "rich", "tqdm"))
_RANDOM_GENERATORS = frozenset(
    ("random.Random", "numpy.random._generator.Generator", "numpy.random.mtrand.RandomState")
)


def canonical_form(value: Any, kind: type, imported: bool) -> tuple[Any, ...] | None:
    """The values to hash in place of an object, beside its class; None if it has no canonical form.

    `imported` says that the object is a global of a module, of which each worker makes its own.
    """
    module = str(kind.__module__)
    package = module.partition(".")[0]
    if package in _OUTPUT_PACKAGES or (package == "logging" and hasattr(kind, "emit")):
        return ()
    if (
        imported
        and (package == "cachetools" or f"{module}.{kind.__name__}" in _RANDOM_GENERATORS)
        and not callable(value)
    ):
        return ()
    if package == "numba":
        return _numba_form(value)
    if package == "pydantic" and kind.__name__ == "Decorator":  # Its `cls_ref` is an address.
        return value.cls_var_name, value.func, value.info
    if package == "pyarrow":
        return _arrow_form(value)
    if package == "pandas" and issubclass(kind, sys.modules["pandas"].arrays.ArrowExtensionArray):
        return repr(value.dtype), value.__arrow_array__()
    if package == "polars" and kind.__name__ in ("DataFrame", "Series"):
        return _polars_form(value, kind)
    return None


def _numba_form(value: Any) -> tuple[Any, ...] | None:
    """Leaves out a compiled function's random id, and the types with which it happens to have been called."""
    dispatcher = getattr(value, "_dispatcher", None) or getattr(value, "gufunc_builder", value)
    if not hasattr(dispatcher, "py_func"):
        return None
    fixed = getattr(value, "_frozen", False) or not getattr(value, "_can_compile", True)
    signatures = (getattr(value, "types", None) or getattr(value, "signatures", None) or ()) if fixed else ()
    settings = getattr(dispatcher, "targetoptions", {}), getattr(dispatcher, "locals", None)
    return dispatcher.py_func, settings[0], repr(settings[1]), list(map(str, signatures))


def _polars_form(value: Any, kind: type) -> tuple[Any, ...] | None:
    if kind.__name__ == "DataFrame":
        return value.height, value.get_columns()
    if value.dtype == sys.modules["polars"].Object:
        return value.name, value.to_list()
    if "pyarrow" not in sys.modules and find_spec("pyarrow") is None:
        return None
    return value.name, str(value.dtype), value.to_arrow()


def _arrow_form(value: Any) -> tuple[Any, ...] | None:
    arrow = sys.modules["pyarrow"]
    if isinstance(value, arrow.Table | arrow.RecordBatch):
        return value.schema.serialize().to_pybytes(), value.num_rows, value.columns
    if isinstance(value, arrow.Array | arrow.ChunkedArray):
        chunks = [value] if isinstance(value, arrow.Array) else value.chunks
        return arrow.schema([("", value.type)]).serialize().to_pybytes(), _column(arrow, value.type, chunks)
    if isinstance(value, arrow.Buffer):
        return (xxh3_128_digest(value),)
    return None


def _column(arrow: Any, kind: Any, chunks: list[Any]) -> list[Any]:
    """Hashes of a column's buffers, which do not depend on its slices and chunks. Its data is not copied."""
    chunks = [chunk for chunk in chunks if len(chunk)]
    parts: list[Any] = [sum(map(len, chunks))]
    if not chunks or arrow.types.is_null(kind):
        return parts
    if isinstance(kind, arrow.BaseExtensionType):
        return _column(arrow, kind.storage_type, [chunk.storage for chunk in chunks])
    if arrow.types.is_dictionary(kind):
        return parts + _dictionary_values(arrow, kind, chunks)
    if any(chunk.null_count for chunk in chunks):
        parts.append(_bitmap_digest(arrow, [chunk.is_valid() for chunk in chunks]))
    values = _fixed_size_values(arrow, kind, chunks)
    return parts + (_variable_size_values(arrow, kind, chunks) if values is None else values)


def _dictionary_values(arrow: Any, kind: Any, chunks: list[Any]) -> list[Any]:
    dictionaries = [_column(arrow, kind.value_type, [chunk.dictionary]) for chunk in chunks]
    parts = [dictionaries, list(map(len, chunks))] if any(each != dictionaries[0] for each in dictionaries) else []
    return [*parts, dictionaries[0], _column(arrow, kind.index_type, [chunk.indices for chunk in chunks])]


def _fixed_size_values(arrow: Any, kind: Any, chunks: list[Any]) -> list[Any] | None:
    """The hashes of a column's values, or None if its layout has no fixed size."""
    types = arrow.types
    if types.is_boolean(kind):
        return [_bitmap_digest(arrow, [chunk.fill_null(False) if chunk.null_count else chunk for chunk in chunks])]
    if types.is_primitive(kind) or types.is_decimal(kind) or types.is_fixed_size_binary(kind):
        width = kind.bit_width // 8
        return [digest_of(x.buffers()[1].slice(x.offset * width, len(x) * width) for x in chunks if width)]
    if types.is_struct(kind):
        fields = [[chunk.field(index) for chunk in chunks] for index in range(kind.num_fields)]
        return [_column(arrow, each[0].type, each) for each in fields]
    if types.is_fixed_size_list(kind):
        items = [x.values.slice(x.offset * kind.list_size, len(x) * kind.list_size) for x in chunks]
        return [_column(arrow, kind.value_type, items)]
    return None


def _variable_size_values(arrow: Any, kind: Any, chunks: list[Any]) -> list[Any]:
    """The hashes of the lengths and contents of lists, strings and bytes, or of the chunks of any other layout."""
    types = arrow.types
    is_list = types.is_list(kind) or types.is_large_list(kind) or types.is_map(kind)
    is_large = types.is_large_list(kind) or types.is_large_string(kind) or types.is_large_binary(kind)
    if not (is_list or is_large or types.is_string(kind) or types.is_binary(kind)):
        return [_ipc_digest(arrow, chunk) for chunk in chunks]
    subtract = import_module("pyarrow.compute").subtract
    lengths = []
    contents = []
    for chunk in chunks:
        buffers = chunk.buffers()
        number = arrow.int64() if is_large else arrow.int32()
        offsets = arrow.Array.from_buffers(number, len(chunk) + 1, [None, buffers[1]], offset=chunk.offset)
        first = offsets[0].as_py()
        last = offsets[-1].as_py()
        lengths.append(subtract(offsets[1:], offsets[:-1]))
        if is_list or last > first:
            contents.append((chunk.values if is_list else buffers[2]).slice(first, last - first))
    of_lengths = _column(arrow, lengths[0].type, lengths)
    return [of_lengths, _column(arrow, contents[0].type, contents) if is_list else digest_of(contents)]


def _bitmap_digest(arrow: Any, chunks: list[Any]) -> bytes:
    joined = arrow.concat_arrays(chunks)
    whole, rest = divmod(len(joined), 8)
    data = memoryview(joined.buffers()[1]).cast("B")
    return digest_of((data[:whole], bytes([data[whole] & ((1 << rest) - 1)] if rest else ())))


def _ipc_digest(arrow: Any, chunk: Any) -> bytes:
    """The hash of a chunk's IPC form, for a rare layout such as a union."""
    batch = arrow.record_batch([chunk], names=[""])
    sink = arrow.BufferOutputStream()
    with arrow.ipc.new_stream(sink, batch.schema) as writer:
        writer.write_batch(batch)
    return xxh3_128_digest(sink.getvalue())
