"""Pickles a value only for its digest, without what differs between equal values. The result cannot be loaded.

Role: shell, for `digests.py`. An ordinary pickle shows which of its equal strings, tuples or dates are the same object.
That depends on the caches of the worker, so this pickler writes each occurrence in full. Instances that may be mutable
are still written once, which also ends their cycles. References are all alike, code is what `by_value.named` keeps,
and a library's object is its content (`contents.py`).

Rules
- The order of a set does not count. That of a dict does, because Python promises it to readers.
- The work is bounded by a multiple of the ordinary pickle's size. Beyond it, and for a list or dict that contains
  itself, the value is pickled with the ordinary memo.
"""

from __future__ import annotations

import marshal
from functools import lru_cache
from itertools import repeat
from math import inf
from pickle import PickleBuffer
from types import BuiltinFunctionType, FunctionType
from typing import Any

from xxhash import xxh3_64_intdigest, xxh3_128

from ftray.base.serialization.codec import is_plain
from ftray.base.serialization.contents import CONTENT_OF, Run
from ftray.base.serialization.pickler import States, ValuePickler, context
from ftray.base.serialization.reductions import MARSHAL_VERSION, SCALARS
from ftray.base.wire.user_signals import raised_by_handler

GROWTH_MAX = 32
SPARE_BYTES = 1 << 20
DEFINITIONS_MAX = 256
"""So many classes and functions go into the pickler's own memo, which saves a call of Python for each instance."""
_VALUE_PACKAGES = frozenset(
    ("datetime", "decimal", "fractions", "ipaddress", "numpy", "pandas", "pathlib", "pyarrow", "uuid")
)
"""The instances of these packages are immutable if their classes define a hash."""
_SET_BEGINS = b"\x8f\x94("
_FROZENSET_ENDS = b"\x91\x94"
_FROZENSET_SCAN_BYTES = 1 << 16
"""A longer pickle of numbers would have those two bytes by chance."""

Pickled = tuple[bytes, list[list[memoryview]]]
"""The hash of a pickle, and the chunks of each of its buffers."""


def _has_sets(inband: bytes) -> bool:
    """Whether an ordinary pickle may have a set. Looking for them costs a call of Python for each object."""
    return _SET_BEGINS in inband or inband.find(_FROZENSET_ENDS, -_FROZENSET_SCAN_BYTES) >= 0


def pickle_for_digest(value: Any, inband: bytes, states: States) -> Pickled | None:
    """Returns None if the value cannot be pickled a second time. `inband` and `states` are of the ordinary pickle."""
    context.is_for_digest = True
    try:
        kind = _SortingPickler if not is_plain(value, type(value)) and _has_sets(inband) else _ExpandingPickler
        expanded = _hashed(value, states, kind, GROWTH_MAX * len(inband) + SPARE_BYTES)
        return expanded or _hashed(value, states, ValuePickler, inf)
    finally:
        context.is_for_digest = False


def _hashed(value: Any, states: States, kind: type[ValuePickler], bytes_max: float) -> Pickled | None:
    sink = _HashingSink(bytes_max)
    pickler = kind(sink, sink.add_buffer)
    pickler.states = states
    try:
        pickler.dump(value)
    except Exception as error:
        if raised_by_handler(error):
            raise
        return None
    return sink.hash.digest(), sink.buffers


class _HashingSink:
    def __init__(self, bytes_max: float) -> None:
        self.hash = xxh3_128()
        self.buffers: list[list[memoryview]] = []
        self._bytes_left = bytes_max

    def write(self, data: bytes) -> None:
        self._bytes_left -= len(data)
        if self._bytes_left < 0:
            raise OverflowError("the value has too many shared parts to write each in full")
        self.hash.update(data)

    def add_buffer(self, buffer: PickleBuffer) -> None:
        self.buffers.append([buffer.raw()])


class _ExpandingPickler(ValuePickler):
    def __init__(self, sink: _HashingSink, *args: Any) -> None:
        super().__init__(sink, *args)
        self.fast = True  # The pickler then adds nothing to its memo, but still reads it.
        self._sink = sink
        self._written: dict[int, tuple[int, Any]] = {}
        self._definitions: dict[int, tuple[int, Any]] = {id(int): (0, int)}
        self.memo = self._definitions

    def reducer_override(self, obj: Any) -> Any:
        kind: Any = type(obj)
        if kind is Run:
            self._sink.buffers.append(obj.chunks)
            return int, ()
        package, is_immutable = facts_of(kind)
        if not is_immutable:
            if (earlier := self._written.get(id(obj))) is not None:
                self._memoize_if_definition(obj)
                return int, (earlier[0],)
            self._written[id(obj)] = len(self._written), obj
        if package in CONTENT_OF and (content := CONTENT_OF[package](obj)) is not None:
            return int, (kind.__name__, content)
        return super().reducer_override(obj)

    def _memoize_if_definition(self, obj: Any) -> None:
        is_definition = issubclass(type(obj), (type, FunctionType, BuiltinFunctionType))
        if is_definition and len(self._definitions) < DEFINITIONS_MAX:
            self._definitions[id(obj)] = len(self._definitions), obj
            self.memo = self._definitions


class _SortingPickler(_ExpandingPickler):
    def persistent_id(self, obj: Any) -> Any:
        """The pickler calls `reducer_override` for no builtin container."""
        if type(obj) is not set and type(obj) is not frozenset:
            return None
        if SCALARS.issuperset(map(type, obj)):
            return type(obj) is set, sum(map(xxh3_64_intdigest, map(marshal.dumps, obj, repeat(MARSHAL_VERSION))))
        return type(obj) is set, sorted(obj, key=repr)


@lru_cache(maxsize=DEFINITIONS_MAX)
def facts_of(kind: Any) -> tuple[str, bool]:
    """The package of a class, and whether its instances are known to be immutable."""
    package = str(kind.__module__).partition(".")[0]
    if kind.__hash__ in (None, object.__hash__):
        return package, False
    is_frozen = getattr(vars(kind).get("__dataclass_params__"), "frozen", False)
    return package, is_frozen or package in _VALUE_PACKAGES or issubclass(kind, tuple)
