"""Pickles a value only for its digest, without what differs between equal values. The result cannot be loaded.

Role: shell, for `digests.py`. An ordinary pickle shows which of its equal strings, tuples or dates are the same object.
That depends on the caches of the worker, so this pickler writes each occurrence in full. Instances that may be mutable
are still written once, which also ends their cycles. References are all alike, and code is what `by_value.named` keeps.

Rule: the work is bounded by a multiple of the ordinary pickle's size. Beyond it, and for a list or dict that contains
itself, the value is pickled with the ordinary memo.
"""

from __future__ import annotations

import sys
from functools import lru_cache
from math import inf
from pickle import PickleBuffer
from types import BuiltinFunctionType, FunctionType
from typing import Any

from xxhash import xxh3_128

from ftray.base.serialization.pickler import States, ValuePickler, context
from ftray.base.wire.user_signals import raised_by_handler

GROWTH_MAX = 32
SPARE_BYTES = 1 << 20
DEFINITIONS_MAX = 256
"""So many classes and functions go into the pickler's own memo, which saves a call of Python for each instance."""
_VALUE_PACKAGES = frozenset(("datetime", "decimal", "fractions", "ipaddress", "numpy", "pandas", "pathlib", "uuid"))
"""The instances of these packages are immutable if their classes define a hash."""
_INCIDENTAL_IN_SKLEARN = frozenset(
    ("_stop_words_id", "refit_time_", "mean_fit_time", "std_fit_time", "mean_score_time", "std_score_time")
)


def pickle_for_digest(value: Any, pickled_bytes: int, states: States) -> tuple[bytes, list[PickleBuffer]] | None:
    """Returns the hash of the pickle and its buffers, or None if the value cannot be pickled a second time.
    `pickled_bytes` and `states` come from the ordinary pickle."""
    context.is_for_digest = True
    try:
        expanded = _hashed(value, states, _ExpandingPickler, GROWTH_MAX * pickled_bytes + SPARE_BYTES)
        return expanded or _hashed(value, states, ValuePickler, inf)
    finally:
        context.is_for_digest = False


def _hashed(
    value: Any, states: States, kind: type[ValuePickler], bytes_max: float
) -> tuple[bytes, list[PickleBuffer]] | None:
    sink = _HashingSink(bytes_max)
    buffers: list[PickleBuffer] = []
    pickler = kind(sink, buffers.append)
    pickler.states = states
    try:
        pickler.dump(value)
    except Exception as error:
        if raised_by_handler(error):
            raise
        return None
    return sink.hash.digest(), buffers


class _HashingSink:
    def __init__(self, bytes_max: float) -> None:
        self.hash = xxh3_128()
        self._bytes_left = bytes_max

    def write(self, data: bytes) -> None:
        self._bytes_left -= len(data)
        if self._bytes_left < 0:
            raise OverflowError("the value has too many shared parts to write each in full")
        self.hash.update(data)


class _ExpandingPickler(ValuePickler):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.fast = True  # The pickler then adds nothing to its memo, but still reads it.
        self._written: dict[int, tuple[int, Any]] = {}
        self._definitions: dict[int, tuple[int, Any]] = {id(int): (0, int)}
        self.memo = self._definitions

    def reducer_override(self, obj: Any) -> Any:
        kind: Any = type(obj)
        package, is_immutable = _facts_of(kind)
        if not is_immutable:
            if (earlier := self._written.get(id(obj))) is not None:
                self._memoize_if_definition(obj)
                return int, (earlier[0],)
            self._written[id(obj)] = len(self._written), obj
            if package in ("numpy", "scipy", "sklearn") and (state := _essential_state(obj, package)) is not None:
                return kind, (), state
        return super().reducer_override(obj)

    def _memoize_if_definition(self, obj: Any) -> None:
        is_definition = issubclass(type(obj), (type, FunctionType, BuiltinFunctionType))
        if is_definition and len(self._definitions) < DEFINITIONS_MAX:
            self._definitions[id(obj)] = len(self._definitions), obj
            self.memo = self._definitions


@lru_cache(maxsize=DEFINITIONS_MAX)
def _facts_of(kind: Any) -> tuple[str, bool]:
    """The package of a class, and whether its instances are known to be immutable."""
    package = str(kind.__module__).partition(".")[0]
    if kind.__hash__ in (None, object.__hash__):
        return package, False
    is_frozen = getattr(vars(kind).get("__dataclass_params__"), "frozen", False)
    return package, is_frozen or package in _VALUE_PACKAGES or issubclass(kind, tuple)


def _essential_state(obj: Any, package: str) -> Any:
    """The state of a library's object without its addresses and timings. None if it is not known to have any."""
    name = type(obj).__name__
    if package == "numpy":  # SciPy's distributions refer to the process's generator.
        return () if name == "RandomState" and obj is sys.modules["numpy.random"].rand.__self__ else None
    if package == "scipy":  # The first part has the tree's nodes, with their addresses.
        return obj.__getstate__()[1:] if name in ("KDTree", "cKDTree") else None
    attributes = getattr(obj, "__dict__", {})
    if "cv_results_" in attributes and name.endswith("SearchCV"):
        return _without_incidental({**attributes, "cv_results_": _without_incidental(attributes["cv_results_"])})
    return _without_incidental(attributes) if "_stop_words_id" in attributes else None


def _without_incidental(items: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in items.items() if name not in _INCIDENTAL_IN_SKLEARN}
