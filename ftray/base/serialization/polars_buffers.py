"""Takes the buffers out of a Polars series, and builds a series on buffers, without copying and without pyarrow.

Role: shell, on Arrow's C data interface (https://arrow.apache.org/docs/format/CDataInterface.html).

Rules:
- A `Chunk` has no offset, and its buffers hold only its own rows.
- Polars releases an imported array from any thread, also while an exception propagates or the interpreter ends, so the
  release callback cannot be Python code. Polars' own is used: that of an exported series whose numpy array refers to
  the buffers. Without numpy the series is copied.

Rejected: Arrow's IPC format (Polars copies when it writes and when it reads); pyarrow (a reader may not have it).
"""

from __future__ import annotations

import ctypes
from array import array
from ctypes import CFUNCTYPE, POINTER, PYFUNCTYPE, Structure, addressof, c_char_p, c_int, c_int64, c_void_p, py_object
from pickle import PickleBuffer, dumps, loads
from typing import Any

import polars

from ftray.base.serialization.memory import address_of, private_view, view_at

Chunk = tuple[bytes, bytes, int, int, list[Any], list[Any]]
"""Format, field name, rows, nulls, buffers (None: no validity bitmap), and children. Part of the pickled form."""

SLACK_BYTES = 256
MAPPED_BYTES_MIN = 64 << 10
_ALIGNMENT_BYTES = 16
_VIEW_BYTES = 16
_NULLABLE = 2
_WIDTHS = {
    **dict.fromkeys((b"c", b"C"), 1),
    **dict.fromkeys((b"s", b"S", b"e"), 2),
    **dict.fromkeys((b"i", b"I", b"f", b"tdD"), 4),
    **dict.fromkeys((b"l", b"L", b"g", b"ttn"), 8),
    **dict.fromkeys((b"tsm", b"tsu", b"tsn", b"tDm", b"tDu", b"tDn"), 8),
    b"d": 16,
}
"""Bytes per row, by the part of the format before any colon. Not all versions can import their own 128-bit integers."""


class UnsupportedLayoutError(Exception):
    """Polars has exported something that this module does not know."""


class _Schema(Structure):
    _fields_ = (
        ("format", c_char_p),
        ("name", c_char_p),
        ("metadata", c_void_p),
        ("flags", c_int64),
        ("n_children", c_int64),
        ("children", POINTER(c_void_p)),
        ("dictionary", c_void_p),
        ("release", c_void_p),
        ("private_data", c_void_p),
    )


class _Array(Structure):
    _fields_ = (
        ("length", c_int64),
        ("null_count", c_int64),
        ("offset", c_int64),
        ("n_buffers", c_int64),
        ("n_children", c_int64),
        ("buffers", POINTER(c_void_p)),
        ("children", POINTER(c_void_p)),
        ("dictionary", c_void_p),
        ("release", c_void_p),
        ("private_data", c_void_p),
    )


_Getter = CFUNCTYPE(c_int, c_void_p, c_void_p)
_Release = CFUNCTYPE(None, c_void_p)


class _Stream(Structure):
    _fields_ = (("get_schema", _Getter), ("get_next", _Getter))


_capsule_address = PYFUNCTYPE(c_void_p, py_object, c_char_p)(("PyCapsule_GetPointer", ctypes.pythonapi))
_new_capsule = PYFUNCTYPE(py_object, c_void_p, c_char_p, c_void_p)(("PyCapsule_New", ctypes.pythonapi))
_NO_RELEASE = ctypes.cast(ctypes.pythonapi.Py_IsInitialized, c_void_p).value
"""A C function without effects, for structures that own nothing. A null pointer would mark them as released."""
_SCHEMA_NAME = b"arrow_schema"
_ARRAY_NAME = b"arrow_array"
_EMPTY = bytes(64)


class _Owned:
    """Releases a structure that Polars has filled, unless it was moved."""

    def __init__(self, struct: Any) -> None:
        self.struct = struct

    def __del__(self, call: Any = _Release, address: Any = addressof) -> None:
        if self.struct.release:
            call(self.struct.release)(address(self.struct))


# --- from Polars ------------------------------------------------------------------------------------------------------


def chunks_of(series: Any) -> list[Chunk]:
    """The chunks of a series, whose buffers alias its memory. Raises UnsupportedLayoutError."""
    schema, arrays = _export(series.alias(""))
    return [_cut(schema.struct, each.struct, 0, each.struct.length, each) for each in arrays]


def _export(series: Any) -> tuple[_Owned, list[_Owned]]:
    capsule = series.__arrow_c_stream__()
    address = _capsule_address(capsule, b"arrow_array_stream")
    stream = _Stream.from_address(address)
    schema = _Owned(_Schema())
    arrays: list[_Owned] = []
    if stream.get_schema(address, addressof(schema.struct)):
        raise UnsupportedLayoutError
    while True:
        owned = _Owned(_Array())
        if stream.get_next(address, addressof(owned.struct)):
            raise UnsupportedLayoutError
        if not owned.struct.release:
            return schema, arrays
        arrays.append(owned)


def _cut(schema: _Schema, data: _Array, start: int, rows: int, owner: _Owned) -> Chunk:
    """Some rows of an exported array."""
    if schema.dictionary or schema.metadata or start + rows > data.length or schema.n_children != data.n_children:
        raise UnsupportedLayoutError
    format = schema.format
    name = schema.name or b""
    start = start + data.offset
    code, _, parameter = format.partition(b":")

    def part(index: int, begin: int, size: int) -> memoryview:
        return view_at(data.buffers[index] + begin, size, owner) if size else memoryview(b"")

    def bits(index: int) -> int:
        covering = part(index, start // 8, (start % 8 + rows + 7) // 8 if rows else 0)
        found: int = int.from_bytes(covering, "little") >> start % 8 & (1 << rows) - 1
        return found

    def children(begin: int, count: int) -> list[Chunk]:
        return [
            _cut(_Schema.from_address(schema.children[i]), _Array.from_address(data.children[i]), begin, count, owner)
            for i in range(data.n_children)
        ]

    nulls = 0
    validity = None
    if data.n_buffers and data.null_count and data.buffers[0]:
        valid = bits(0)
        nulls = rows - valid.bit_count()
        validity = valid.to_bytes((rows + 7) // 8, "little")
    head = format, name, rows, nulls
    if code in _WIDTHS and parameter.count(b",") < 2:  # a decimal's third parameter is another width
        return *head, [validity, part(1, start * _WIDTHS[code], rows * _WIDTHS[code])], []
    if code == b"b":
        return *head, [validity, bits(1).to_bytes((rows + 7) // 8, "little")], []
    if code in (b"+s", b"+w"):
        width = int(parameter or 1)
        if any(
            _Array.from_address(data.children[i]).length < (data.offset + data.length) * width
            for i in range(data.n_children)
        ):
            raise UnsupportedLayoutError  # Some versions export an offset that they have already applied.
        return *head, [validity], children(start * width, rows * width)
    if code == b"+L":
        offsets = part(1, 8 * start, 8 * (rows + 1)) if rows else memoryview(bytes(8))
        first = offsets.cast("q")[0]
        last = offsets.cast("q")[-1]
        if first:
            borrowed = _Structures((b"l", b"", rows + 1, 0, [None, offsets], []))
            offsets = chunks_of(borrowed.series() - first)[0][4][1]
        return *head, [validity, offsets], children(first, last - first)
    if code in (b"vu", b"vz"):
        sizes = part(data.n_buffers - 1, 0, 8 * (data.n_buffers - 3)).cast("q") if rows else ()
        strings = [part(2 + index, 0, size) for index, size in enumerate(sizes)]
        return _without_unused((*head, [validity, part(1, _VIEW_BYTES * start, _VIEW_BYTES * rows), *strings], []))
    raise UnsupportedLayoutError


def _without_unused(chunk: Chunk) -> Chunk:
    """Copies a chunk's strings if their buffers also hold many other strings."""
    format, name, rows, nulls, buffers, _ = chunk
    held_bytes = sum(buffer.nbytes for buffer in buffers[2:])
    if held_bytes <= SLACK_BYTES:
        return chunk
    borrowed = _Structures((b"vz", *chunk[1:]))
    series = borrowed.series()
    used_bytes = series.estimated_size()
    if held_bytes <= used_bytes + used_bytes // 8 + SLACK_BYTES:
        return chunk
    (copied,) = _export((series + polars.Series([b""])).rechunk())[1]
    data = copied.struct
    owned = (copied, borrowed)
    sizes = view_at(data.buffers[data.n_buffers - 1] or 0, 8 * (data.n_buffers - 3), owned).cast("q")
    views = view_at(data.buffers[1] + _VIEW_BYTES * data.offset, _VIEW_BYTES * rows, owned)
    strings = [view_at(data.buffers[2 + index], size, owned) for index, size in enumerate(sizes)]
    return format, name, rows, nulls, [buffers[0], views, *strings], []


def picklable(chunk: Chunk) -> Chunk:
    format, name, rows, nulls, buffers, children = chunk
    wrapped = [None if buffer is None else PickleBuffer(buffer) for buffer in buffers]
    return format, name, rows, nulls, wrapped, [picklable(child) for child in children]


# --- to Polars --------------------------------------------------------------------------------------------------------


class _Structures:
    """A chunk as C structures, with all that they point to."""

    def __init__(self, chunk: Chunk) -> None:
        self._kept: list[Any] = []
        self.schema, self.array = self._build(chunk)

    def series(self) -> Any:
        """Valid only while this object lives. Call it once."""
        return polars.Series(_Offer(self.schema, self.array))

    def _build(self, chunk: Chunk) -> tuple[_Schema, _Array]:
        format, name, rows, nulls, buffers, children = chunk
        if format in (b"vu", b"vz"):
            buffers = [*buffers, array("q", [memoryview(buffer).nbytes for buffer in buffers[2:]])]
        built = [self._build(child) for child in children]
        schemas = self._pointers([addressof(schema) for schema, _ in built])
        arrays = self._pointers([addressof(data) for _, data in built])
        addresses = self._pointers([0 if buffer is None else self._address(buffer) for buffer in buffers])
        pair = (
            _Schema(format, name, None, _NULLABLE, len(built), schemas, None, _NO_RELEASE),
            _Array(rows, nulls, 0, len(buffers), len(built), addresses, arrays, None, _NO_RELEASE),
        )
        self._kept.append(pair)
        return pair

    def _pointers(self, addresses: list[int]) -> Any:
        return ctypes.cast(self._address(array("L", addresses)), POINTER(c_void_p))

    def _address(self, buffer: Any) -> int:
        view = memoryview(buffer)
        if not view.nbytes:
            return address_of(_EMPTY)
        if hasattr(view.obj, "arena"):  # A frame may outlive its session, which a plain view of the store must not.
            view = (view.nbytes >= MAPPED_BYTES_MIN and private_view(view)) or memoryview(view.tobytes())
        if address_of(view) % _ALIGNMENT_BYTES:
            view = memoryview(view.tobytes())
        self._kept.append(view)
        return address_of(view)


class _Offer:
    """Hands one array to Polars."""

    def __init__(self, schema: _Schema, data: _Array) -> None:
        self._structs = schema, data

    def __arrow_c_array__(self, requested_schema: object = None) -> tuple[object, object]:
        schema, data = self._structs
        return _new_capsule(addressof(schema), _SCHEMA_NAME, None), _new_capsule(addressof(data), _ARRAY_NAME, None)


def series_of(chunk: Chunk) -> Any:
    """A series on the buffers of a chunk, which it keeps alive."""
    structures = _Structures(chunk)
    holder = _holder_of(structures)
    if holder is None:
        return loads(dumps(structures.series()))
    owned = _Owned(_Array.from_buffer_copy(structures.array))
    owned.struct.release = holder.struct.release
    owned.struct.private_data = holder.struct.private_data
    holder.struct.release = None
    return polars.Series(_Offer(structures.schema, owned.struct))


def _holder_of(kept: object) -> _Owned | None:
    """An array exported by Polars, until whose release `kept` lives."""
    try:
        import numpy
    except ImportError:
        return None
    address = address_of(_EMPTY)
    (owned,) = _export(polars.Series(numpy.frombuffer(view_at(address, 8, kept), numpy.int64)))[1]
    return owned if owned.struct.buffers[1] == address else None
