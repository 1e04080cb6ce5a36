"""Reduces the numpy arrays of a state, so that views stay views and maps of files stay maps.

Role: shell, a part of the state's pickler. It is imported when a state has an array.

Rules
- Arrays of raw elements go through `memory_table.py`. An array of objects is an anchor for its views.
- A subclass is rebuilt from a plain view and its attributes, unless it has its own way of pickling.
- A map of a file is opened again, and its contents are the file's. A small read-only one also has a copy in the
  state, for a node without the file.
"""

from __future__ import annotations

import array as arrays
import ctypes
import math
import mmap
import operator
import os
import sys
from collections.abc import Callable
from pickle import PickleBuffer
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import as_strided

from ftray.base.serialization.libraries import MAP_ATTRIBUTES, has_numpy_pickle
from ftray.base.serialization.reductions import PROTOCOL, Call
from ftray.features.durable.pickling.memory_table import (
    SINGLE_REFERRER_COUNT,
    TABLE,
    Block,
    Loss,
    MemoryTable,
    View,
    root_of,
)
from ftray.features.durable.pickling.reductions import Reduced, followed_by, loaded_by, method

MAP_COPY_BYTES_MAX = 1 << 20
_C_ORDER = 0x1
_CONTIGUOUS = 0x3
_WRITABLE = 0x400
"""Bits of an array's flags."""
_WRITTEN_ROOTS = (bytearray, arrays.array, mmap.mmap, np.memmap)
_ndarray: Any = np.ndarray
_pointer_at = ctypes.c_size_t.from_address
_DATA_OFFSET = object.__basicsize__


def _address(array: Any) -> int:
    """Returns the address of an array's data. The first field of an array is part of numpy's binary interface.
    `array.ctypes.data` takes ten times as long."""
    return _pointer_at(id(array) + _DATA_OFFSET).value


def _bounds(array: Any) -> tuple[int, int]:
    """Returns the start and end addresses of a contiguous array."""
    start = _pointer_at(id(array) + _DATA_OFFSET).value
    return start, start + array.nbytes


class _Array(View):
    __slots__ = ()

    def __init__(self, array: Any) -> None:
        flags = array.flags.num
        address = _pointer_at(id(array) + _DATA_OFFSET).value
        size_bytes = array.nbytes if flags & _CONTIGUOUS else None
        writable = flags & _WRITABLE != 0
        View.__init__(self, array, address, array.shape, array.strides, array.itemsize, writable, size_bytes)

    def alone(self) -> Any:
        array = self.value
        saved = array.view() if array.flags.forc else array.copy()
        if self.writable:
            return saved
        return Reduced(_read_only((_ndarray.copy, (saved, "K"))))  # The copy can be made writable again.

    def within(self, block: Block, offset: int) -> tuple[Any, ...]:
        buffer = block.buffer
        if type(buffer) is not _ndarray:
            # Unlike `ndarray`, `frombuffer` holds on to the buffer, so that a bytearray cannot be resized under it.
            buffer = block.forms.get("numpy") or block.forms.setdefault("numpy", Call(np.frombuffer, buffer, "u1"))
        reduced = _ndarray, (self.shape, self.value.dtype, buffer, offset, self.strides)
        return reduced if self.writable else _read_only(reduced)

    def as_buffer(self) -> Any:
        array = self.value
        return array if self.writable and array.flags.c_contiguous and array.dtype.kind in "biufc" else None


def _is_writable(array: Any) -> bool:
    """Reads the array's flag directly, because `flags.writeable` warns for the results of `broadcast_arrays`."""
    return bool(array.flags.num & _WRITABLE)


def _is_whole_map(value: Any) -> bool:
    return issubclass(type(value), np.memmap) and type(value.base) is mmap.mmap


def _read_only(reduced: tuple[Any, Any]) -> tuple[Any, ...]:
    return *reduced, False, None, None, _ndarray.setflags


def _reduce_alone(array: Any) -> Any:
    """Reduces an array that shares no memory, twice as fast as numpy's own reduction. The buffer loads as a bytearray,
    or as bytes if it is read-only."""
    if array.flags.num & _C_ORDER and array.size and (dtype := array.dtype).kind in "biufc":
        return _ndarray, (array.shape, dtype, PickleBuffer(array))
    return array.__reduce_ex__(PROTOCOL)


class Reducers:
    """The reducers for numpy's types."""

    def __init__(self, table: MemoryTable) -> None:
        self._table = table
        table.arrays = (_bounds, _Array)
        table.reducers[_ndarray] = _reduce_alone

    def reducer_for(self, kind: type) -> Callable[[Any], Any] | None:
        if kind is _ndarray:
            return self._reduce
        if issubclass(kind, np.void):
            return self._reduce_record
        if not issubclass(kind, _ndarray):
            return None
        masked = kind.__name__ == "MaskedArray" and kind.__module__.startswith("numpy.")
        if masked or has_numpy_pickle(kind):
            return self._reduce_subclass
        return self._reduce_by_its_class

    def _reduce(self, array: Any) -> Any:
        table = self._table
        dtype = array.dtype
        if dtype.hasobject or dtype.metadata is not None:
            return self._reduce_objects(array)
        flags = array.flags.num
        root = array.base
        if root is not None:
            table.shares = True
            while type(root) is _ndarray and root.base is not None:
                root = root.base
            kind = type(root)
            if kind is bytes or (kind is memoryview and root.readonly and type(root.obj) not in _WRITTEN_ROOTS):
                flags |= _WRITABLE  # It can never be written, as after plain pickle: a stored object, say.
            elif kind is not _ndarray and (kind is not bytearray or sys.getrefcount(root) > SINGLE_REFERRER_COUNT):
                kind = type(root_of(root))
                del root  # `anchor_of` counts the references to it.
                if kind is mmap.mmap:
                    if reduced := self._reduce_mapped(array, _ndarray):
                        return reduced
                elif array.size and (anchor := table.anchor_of(array)):
                    return _Array(array).within(anchor[0], _address(array) - anchor[1])
        if not (flags & _WRITABLE and flags & _CONTIGUOUS):
            return table.add(_Array(array))
        table.entries.append(array)
        return operator.getitem, (TABLE, len(table.entries) - 1)

    def _reduce_objects(self, array: Any) -> Any:
        """Reduces an array whose elements the state's own pickle must save."""
        table = self._table
        root = root_of(array)
        if root is array:
            table.written[id(array)] = array
            if array.flags.forc and _is_writable(array):
                table.fixed.append(array)
                return NotImplemented
        elif array.size and type(root) is _ndarray and array.dtype == root.dtype == object and root.flags.forc:
            if id(root) in table.written or (array.size == root.size and array.flags.forc):
                first = (_address(array) - _address(root)) // array.itemsize
                rest = Call(operator.getitem, method(root, "ravel", "K"), slice(first, None))
                return as_strided, (rest, array.shape, array.strides, False, _is_writable(array))
            if id(array) not in table.lazy:
                table.unsure.append(root)
        table.add_fixed(_Array(array))
        reduced = (array if array.flags.forc else array.copy()).__reduce_ex__(PROTOCOL)
        return reduced if _is_writable(array) else followed_by(reduced, array, [method(array, "setflags", False)])

    def _reduce_record(self, record: Any) -> Any:
        """Reduces an item of a structured array, which is a view too."""
        if record.base is None or record.dtype.names is None or record.dtype.hasobject:
            return NotImplemented
        return operator.getitem, (np.asarray(record), ())

    def _reduce_by_its_class(self, array: Any) -> Any:
        self._table.add_fixed(view := _Array(_ndarray.view(array, _ndarray)))
        view.value = array
        return NotImplemented

    def _reduce_subclass(self, array: Any) -> Any:
        kind = type(array)
        attributes = dict(getattr(array, "__dict__", ()))
        reduced = None
        if isinstance(array, np.memmap):
            attributes = {name: value for name, value in attributes.items() if name not in MAP_ATTRIBUTES}
            reduced = self._reduce_mapped(array, kind)
        reduced = reduced or (_ndarray.view, (_ndarray.view(array, _ndarray), kind))
        steps = [method(Call(vars, array), "update", attributes)] if attributes else []
        return followed_by(reduced, array, steps) if steps else reduced

    def _reduce_mapped(self, array: Any, kind: type) -> Any:
        """Reduces a view of a mapped file. Returns None if the array is to be saved as a copy."""
        whole = array
        while whole is not None and not _is_whole_map(whole):
            whole = whole.obj if type(whole) is memoryview else getattr(whole, "base", None)
        if whole is None:
            self._table.note_foreign(array, _is_writable(array))
            return None
        if not array.size or whole.mode == "c" or whole.filename is None or not os.path.isfile(whole.filename):
            return None  # Nothing else sees its changes.
        if array is whole:
            return self._reduce_map(whole)
        offset = _address(array) - _address(whole)
        reduced = _ndarray.__new__, (kind, array.shape, array.dtype, whole, offset, array.strides)
        names = MAP_ATTRIBUTES if kind is not _ndarray else ()
        steps = [Call(setattr, array, name, Call(getattr, whole, name)) for name in names]
        return followed_by(reduced, array, steps + [method(array, "setflags", False)] * (not _is_writable(array)))

    def _reduce_map(self, whole: Any) -> Any:
        table = self._table
        path = whole.filename
        table.add_fixed(_Array(whole))
        mode = "r" if whole.mode == "r" else "r+"
        order = "C" if whole.flags.c_contiguous else "F"
        key = path, whole.dtype, mode, whole.offset, whole.shape, order
        copy = None
        if mode != "r":
            text = "maps a file whose contents are not in the state, so a restart needs that file at the same path"
            table.losses.append(Loss(whole, f"{text}. Put it on storage that all nodes share, or use an array."))
        elif whole.nbytes <= MAP_COPY_BYTES_MAX:
            copy = Reduced(_ndarray.__reduce__(np.array(whole, order="K").view(np.memmap)))
        return loaded_by("load_map", key, copy)


def open_map(key: tuple[Any, ...], copy: Any) -> Any:
    """Returns the map that `key` describes. If its file is missing or too short, returns the `copy` of a read-only map,
    or else raises OSError: a copy's writes would not reach the file, and numpy would fill a short file with zeros."""
    path, dtype, mode, offset, shape, _ = key
    try:
        if os.path.getsize(path) >= offset + math.prod(shape) * dtype.itemsize:
            return np.memmap(*key)
        why = "it has become shorter"
    except OSError as error:
        why = error.strerror or str(error)
    if mode != "r" or copy is None:
        raise OSError(f"the file {str(path)!r} cannot be mapped again ({why}). Put it on storage that all nodes share.")
    copy.setflags(write=False)
    return copy
