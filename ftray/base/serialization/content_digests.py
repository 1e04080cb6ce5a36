"""Hashes the content of a value, within a limit on the work. No such digest is stored.

Role: shell; only a caller's `content_of` may run the value's code. The order of sets and plain dicts, the sharing of
objects and the memory layout of arrays do not count. Work is counted and not timed, so a simulated run repeats exactly.

A *whole* digest is the same for equal values in any process. A *sample* reads only the start of what is too large, and
serves to notice that a value has changed: it may miss a change, but invents none.

Rejected: the digests of durable actors' logs (they are a stored format, have no limit, and depend on where a traversal
enters a cycle); `digests.py` (it hashes pickles, in which the order of a set counts).
"""

from __future__ import annotations

import marshal
from array import array
from collections.abc import Callable
from itertools import chain, count, islice, repeat
from operator import length_hint
from typing import Any

from xxhash import xxh3_64_digest

from ftray.base.serialization.pickler import is_ndarray
from ftray.base.serialization.reached_code import container_type
from ftray.base.serialization.reductions import MARSHAL_VERSION, SCALARS

SCALARS_PER_UNIT = 8
BYTES_PER_UNIT = 1024
"""A unit of work is one object, or so many scalars or bytes. It takes a few microseconds."""
DEPTH_MAX = 100
SAMPLE_DEPTH_MAX = 10
SAMPLE_SHARE = 4
"""A part of a sample gets only a quarter of the work that is left, so the parts after it are read too."""
_SEQUENCES = frozenset((str, bytes, bytearray, memoryview, array))

ContentOf = Callable[[Any], Any]
"""Returns the value that stands for an object which is no scalar, container, buffer or array."""


def digest_of(value: Any, content_of: ContentOf, work_max: int, is_sample: bool) -> tuple[bytes | None, int]:
    """Returns the digest and the work that it took. The digest is None if the value cannot be read, or is too large or
    too deep for a whole digest."""
    reader = _Reader(content_of, work_max, is_sample)
    try:
        return reader.digest(value), work_max - reader.work_left
    except Exception:  # Another thread may change the value, and `content_of` may raise anything.
        return None, work_max - reader.work_left


class _Reader:
    def __init__(self, content_of: ContentOf, work_max: int, is_sample: bool) -> None:
        self.work_left = work_max
        self._content_of = content_of
        self._is_sample = is_sample
        self._ancestors: dict[int, int] = {}
        """The depths of the objects that contain the current one, by id."""

    def _take(self, wanted: int, per_unit: int) -> int:
        """Pays for a number of objects, scalars or bytes, and returns how many of them may be read."""
        if self._is_sample:
            is_too_deep = per_unit == 1 and len(self._ancestors) > SAMPLE_DEPTH_MAX
            wanted = 0 if is_too_deep else min(wanted, max(self.work_left * per_unit // SAMPLE_SHARE, per_unit - 1))
        elif wanted // per_unit > self.work_left or len(self._ancestors) > DEPTH_MAX:
            self.work_left = 0
            raise OverflowError("the value is too large for a digest")
        self.work_left -= wanted // per_unit
        return wanted

    def digest(self, value: Any) -> bytes:
        if id(value) in self._ancestors:
            return b"cycle %d" % self._ancestors[id(value)]
        self._ancestors[id(value)] = len(self._ancestors)
        content = marshal.dumps((type(value).__name__, self._content(value)), MARSHAL_VERSION)
        del self._ancestors[id(value)]
        return xxh3_64_digest(content)

    def _content(self, value: Any) -> Any:
        """Returns what `marshal` can write."""
        kind = type(value)
        if kind in _SEQUENCES:
            return len(value), value[: self._take(len(value), BYTES_PER_UNIT)]
        if kind in SCALARS:
            return value
        if kind is count:
            return repr(value)
        if is_ndarray(kind):
            return value.shape, str(value.dtype), self._elements(value)
        base = container_type(value)
        is_unordered = kind is dict or base is set or base is frozenset
        if base is None or not (kind is base or is_unordered or self._is_sample):
            return self.digest(self._content_of(value))
        items = self._items(base, value)
        return base.__len__(value), sorted(items) if is_unordered else items

    def _items(self, base: Any, value: Any) -> list[bytes]:
        items = dict.items(value) if base is dict else base.__iter__(value)
        taken = list(islice(items, self._take(base.__len__(value), SCALARS_PER_UNIT)))
        leaves = list(chain.from_iterable(taken)) if base is dict else taken
        if SCALARS.issuperset(map(type, leaves)):
            if self._take(size := sum(map(length_hint, leaves)), BYTES_PER_UNIT) == size:
                return list(map(marshal.dumps, taken, repeat(MARSHAL_VERSION)))
        del taken[self._take(len(taken), 1) :]
        return [b"".join(map(self.digest, item)) if base is dict else self.digest(item) for item in taken]

    def _elements(self, array: Any) -> object:
        """The content of a numpy array, without the padding between fields and the addresses of objects."""
        if array.dtype.names:
            return [self._elements(array[name]) for name in array.dtype.names]
        if (size := self._take(array.nbytes, BYTES_PER_UNIT)) < array.nbytes:
            array = array.flat[:: array.nbytes // size | 1]  # An odd step meets more columns.
        return self.digest(array.tolist()) if array.dtype.hasobject else array.tobytes()
