"""Pickles the values between a program and its process workers.

Role: shell. The pickler is that of `multiprocessing`, so proxies, connections and registered reducers work as in the
standard library. If it fails, or meets code that the other side lacks, `by_value.py` starts over.

Large buffers are written to a memory file, which the reader maps privately. So an array is the reader's own and
writable, and only the pages that it writes are copied.
"""

from __future__ import annotations

import copyreg
import mmap
import os
import pickle
import sys
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from io import BytesIO
from multiprocessing.reduction import ForkingPickler
from typing import Any

from ftray.base.serialization.reductions import PROTOCOL
from ftray.store.private_maps import map_privately
from ftray.util.processes.channel import File, memory_file
from ftray.util.processes.inheritance import DEFINITIONS, MAIN_NAMES, Inheritance

INLINE_BYTES_MAX = 32 << 10
"""A larger pickle or buffer goes into a file."""
MAPPED_BYTES_MIN = 256 << 10
"""A smaller buffer is read, which is faster than mapping it."""
SHARED_BYTES_MIN = 1 << 20
BUFFERS_MAX = 512
SHARED_MAX = 64
"""The most buffers of one value that are in files, and in files of their own. Further ones stay in the pickle."""

Wire = tuple[bytes, list[tuple[int, int, int]], bool]
"""A value in a message: its pickle, the file, offset and size of each buffer, and whether it has references. An empty
pickle stands for the last buffer."""


class Packed:
    """A pickled value. It holds the references in the value, and the files with its buffers."""

    __slots__ = ("_end", "_file", "buffers", "data", "refs")

    def __init__(self, data: bytes = b"") -> None:
        self.data = data
        self.buffers: list[tuple[File, int, int]] = []
        self.refs: dict[Any, None] | None = None
        self._file: File | None = None
        self._end = 0

    def add_buffer(self, buffer: bytes | memoryview) -> None:
        self._file = self._file or memory_file()
        self._file.write(buffer, self._end)
        self.buffers.append((self._file, self._end, len(buffer)))
        self._end += len(buffer) + -len(buffer) % mmap.PAGESIZE

    @property
    def is_small(self) -> bool:
        return not self.buffers and not self.refs and len(self.data) <= INLINE_BYTES_MAX // 4

    def wire(self, files: list[File]) -> Wire:
        """Returns the form for a message, and adds to that message's files."""
        if len(self.data) > INLINE_BYTES_MAX:
            self.add_buffer(self.data)
            self.data = b""
        if not self.buffers:
            return self.data, [], bool(self.refs)
        files += {file: None for file, _, _ in self.buffers if file not in files}
        return self.data, [(files.index(file), offset, size) for file, offset, size in self.buffers], bool(self.refs)


class SharedArrays:
    """Writes a large array once for many values. The program must not change it meanwhile."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, int], tuple[weakref.ref[Any], File]] = {}

    def file_of(self, buffer: memoryview) -> File | None:
        array: Any = buffer.obj
        if len(buffer) < SHARED_BYTES_MIN or not hasattr(array, "__array_interface__"):
            return None
        known = self._known
        key = array.__array_interface__["data"][0], len(buffer)
        if key not in known and len(known) < SHARED_MAX:
            while hasattr(array.base, "__array_interface__"):
                array = array.base
            file = memory_file()
            file.write(buffer, 0)
            known[key] = weakref.ref(array, lambda _: known.pop(key, None)), file
        return known[key][1] if key in known else None


class _NeedsValue(Exception):
    """The value has a part that only `by_value.py` can pickle."""


class _Pickler(pickle.Pickler):
    def __init__(self, file: BytesIO, on_buffer: Any, reducers: Mapping[type, Any], inheritance: Inheritance) -> None:
        self.dispatch_table = {**copyreg.dispatch_table, **reducers}
        self._inheritance = inheritance
        super().__init__(file, PROTOCOL, buffer_callback=on_buffer)

    def reducer_override(self, obj: Any) -> Any:
        if issubclass(type(obj), _SPECIAL):
            if isinstance(obj, BaseException):  # Few constructors of exceptions take their own `args`.
                raise _NeedsValue
            inheritance = self._inheritance
            is_main = getattr(obj, "__module__", None) in MAIN_NAMES
            if is_main and (not inheritance.has_definition(obj) or inheritance.late_globals(obj)):
                raise _NeedsValue
        return NotImplemented


_SPECIAL = (*DEFINITIONS, BaseException)


def reduce_array(array: Any) -> Any:
    """Pickles an array so that it loads as writable, and a strided one without a further copy."""
    return (array if array.flags.writeable and array.flags.forc else array.copy()).__reduce_ex__(PROTOCOL)


class Packer:
    """Pickles values for the other side, which has `inheritance`."""

    def __init__(self, inheritance: Inheritance) -> None:
        self.inheritance = inheritance
        self.shared: SharedArrays | None = None
        self.reducers: Mapping[type, Callable[[Any], Any]] = {}
        """Reducers that take precedence over all others."""

    def pack(self, value: Any, uses_files: bool = True) -> Packed:
        """Pickles a value as it is now. Raises the pickler's errors."""
        try:
            return self._pack(_Pickler, value, uses_files)
        except _NeedsValue, pickle.PicklingError, TypeError, AttributeError:
            pass
        from ftray.util.processes.by_value import ValuePickler

        return self._pack(ValuePickler, value, uses_files)

    def _pack(self, kind: Any, value: Any, uses_files: bool) -> Packed:
        packed = Packed()
        file = BytesIO()
        reducers = dict(ForkingPickler._extra_reducers)  # type: ignore[attr-defined]
        if (array_class := getattr(sys.modules.get("numpy"), "ndarray", None)) is not None:
            reducers[array_class] = reduce_array
        on_buffer = (lambda buffer: self._stays_inline(packed, buffer.raw())) if uses_files else None
        if (runtime := sys.modules.get("ftray.base.serialization.pickler")) is None:
            kind(file, on_buffer, {**reducers, **self.reducers}, self.inheritance).dump(value)
        else:
            with _collecting_refs(runtime.context) as packed.refs:
                reducers |= {**runtime.registered, **self.reducers}
                kind(file, on_buffer, reducers, self.inheritance).dump(value)
        packed.data = file.getvalue()
        return packed

    def _stays_inline(self, packed: Packed, buffer: memoryview) -> bool:
        if len(buffer) <= INLINE_BYTES_MAX or len(packed.buffers) >= BUFFERS_MAX:
            return True
        if self.shared is not None and (file := self.shared.file_of(buffer)) is not None:
            packed.buffers.append((file, 0, len(buffer)))
        else:
            packed.add_buffer(buffer)
        return False


@contextmanager
def _collecting_refs(context: Any) -> Iterator[dict[Any, None]]:
    outer, context.refs = context.refs, {}
    try:
        yield context.refs
    finally:
        context.refs = outer


def unpack(wire: Wire, files: list[File]) -> Any:
    """Loads a value from a message. Raises the errors of its constructors."""
    data, places, has_refs = wire
    if not places and not has_refs:
        return pickle.loads(data)
    if any(index >= len(files) for index, _, _ in places):
        raise OSError("a value has not arrived, because this process has too many open files: raise `ulimit -n`")
    buffers = [_load_buffer(files[index], offset, size) for index, offset, size in places]
    pickled = data or buffers.pop()
    if not has_refs:
        return pickle.loads(pickled, buffers=buffers)
    from ftray.util.processes.session import load_with_refs

    return load_with_refs(lambda: pickle.loads(pickled, buffers=buffers))


def _load_buffer(file: File, offset: int, size: int) -> Any:
    if size >= MAPPED_BYTES_MIN and (mapped := map_privately(file.fd, offset, size, None)) is not None:
        from ftray.base.serialization.memory import view_at

        return view_at(mapped.address, size, mapped)
    buffer = bytearray(size)
    view = memoryview(buffer)
    while view:
        view = view[os.preadv(file.fd, [view], offset + size - len(view)) :]
    return buffer
