"""Reduces a value to a digest that is the same for equal values in any process, within a limit on the work.

Role: shell, because it runs `__reduce__` methods. The order of sets and dicts, the sharing of objects, the memory
layout of arrays and the ids of references do not count. Work is counted in visited objects and not timed, so a
simulated run repeats exactly.

Rejected: the digests of durable actors' logs (they are a stored format, have no limit, and depend on where a traversal
enters a cycle).
"""

from __future__ import annotations

import marshal
import sys
from collections.abc import Collection
from hashlib import blake2b
from itertools import chain, islice, repeat
from pickle import PickleBuffer
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from ftray.base.serialization.libraries import reduce_by_content
from ftray.owner.shell.objects.refs import ObjectRef

WORK_MAX = 50_000
"""The most work for one value. A unit is one object, and takes a few microseconds."""
SCALARS_PER_UNIT = 8
BYTES_PER_UNIT = 1024
DEPTH_MAX = 100
_SCALARS = frozenset((type(None), bool, int, float, complex, str, bytes))
_MARSHAL_VERSION = 2
"""The last version whose output does not depend on the identity of objects."""


class _NoDigestError(Exception):
    """The value is too large or too deep, or its content is stored elsewhere."""


def digest_of(value: Any) -> tuple[bytes | None, int]:
    """Returns the digest and the work that it took. The digest is None if the value cannot be read whole."""
    reader = _Reader()
    try:
        return reader.digest(value), reader.work
    except Exception:  # The value's own methods may raise anything.
        return None, min(reader.work, WORK_MAX)


class _Reader:
    def __init__(self) -> None:
        self.work = 0
        self._ancestors: dict[int, int] = {}
        """The depths of the objects that contain the current one, by id."""

    def _spend(self, work: int) -> None:
        self.work += work
        if self.work > WORK_MAX or len(self._ancestors) > DEPTH_MAX:
            raise _NoDigestError

    def digest(self, value: Any) -> bytes:
        self._spend(1)
        if id(value) in self._ancestors:
            return b"cycle %d" % self._ancestors[id(value)]
        self._ancestors[id(value)] = len(self._ancestors)
        content = self._content(value)
        del self._ancestors[id(value)]
        self._spend(len(content) // BYTES_PER_UNIT)
        hashed = blake2b(type(value).__name__.encode(), digest_size=8)
        hashed.update(content)
        return hashed.digest()

    def _content(self, value: Any) -> bytes | bytearray | memoryview:
        kind = type(value)
        if kind in (bytes, bytearray, PickleBuffer):
            return PickleBuffer(value).raw()
        if kind in _SCALARS:
            self._spend(sys.getsizeof(value) // BYTES_PER_UNIT)
            return marshal.dumps(value, _MARSHAL_VERSION)
        if kind is list or kind is tuple:
            return b"".join(self._items(value))
        if kind is dict:
            return b"".join(sorted(self._items(value.items(), are_pairs=True)))
        if isinstance(value, set | frozenset):
            return b"".join(sorted(self._items(value)))
        if isinstance(value, type | FunctionType | BuiltinFunctionType | ModuleType):
            return value.__name__.encode()
        if issubclass(kind, ObjectRef):  # Each attempt makes new ids, and reducing a reference would pin its object.
            return b""
        if kind is getattr(sys.modules.get("numpy"), "ndarray", None):
            return self.digest((value.shape, str(value.dtype), self._elements(value)))
        if kind.__module__.startswith("ftray.features.checkpoints."):  # A large result is replaced by its file's name.
            raise _NoDigestError
        return self.digest(_reduced(value))

    def _items(self, items: Collection[Any], are_pairs: bool = False) -> list[bytes]:
        self._spend(len(items) // SCALARS_PER_UNIT)
        leaves = list(chain.from_iterable(items)) if are_pairs else items
        if not _SCALARS.issuperset(map(type, leaves)):
            return [self.digest(item) for item in items]
        self._spend(sum(map(sys.getsizeof, leaves)) // BYTES_PER_UNIT)
        return list(map(marshal.dumps, items, repeat(_MARSHAL_VERSION)))

    def _elements(self, array: Any) -> object:
        """The content of a numpy array, without the padding between fields and the addresses of objects."""
        self._spend(array.nbytes // BYTES_PER_UNIT)
        if array.dtype.names:
            return [array[name] for name in array.dtype.names]
        return array.tolist() if array.dtype.hasobject else array.tobytes()


def _reduced(value: Any) -> object:
    """What a pickle of the value would contain."""
    reduced = reduce_by_content(value, 5)
    if isinstance(reduced, str):
        return reduced
    _, arguments, state, items, pairs = (*reduced, None, None, None)[:5]
    too_many = WORK_MAX * SCALARS_PER_UNIT  # A value with this many items gets no digest anyway.
    return arguments, state, list(islice(items or (), too_many)), dict(islice(pairs or (), too_many))
