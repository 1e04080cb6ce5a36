"""Finds the reducers for the values of torch, Arrow and Polars, and the attributes of numpy's subclasses.

Role: shell, a part of the pickler. A library counts once the program has imported it. Nothing here imports one, and the
module with its reducer is loaded when the first value needs it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any

_REDUCERS = (
    ("torch._tensor", "Tensor", "tensors", "reduce_tensor"),
    ("pyarrow.lib", "Array", "arrow_slices", "reduce_array"),
    ("polars.series.series", "Series", "polars_frames", "reduce_series"),
    ("polars.dataframe.frame", "DataFrame", "polars_frames", "reduce_frame"),
)
"""A class's module and name, and its reducer's."""

_PICKLE_HOOKS = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__")
MAP_ATTRIBUTES = ("_mmap", "filename", "offset", "mode")
"""The attributes that tie a `numpy.memmap` to its file."""

_found: dict[type, tuple[str, str]] = {}
_missing = {row[0] for row in _REDUCERS}


def data_classes() -> tuple[type, ...]:
    """The loaded classes that have a reducer here, as do their subclasses."""
    if not sys.modules.keys().isdisjoint(_missing):
        for module, name, home, reducer in _REDUCERS:
            kind = getattr(sys.modules.get(module), name, None)
            if isinstance(kind, type):
                _found[kind] = home, reducer
                _missing.discard(module)
    return tuple(_found)


def reduce_data(value: Any, out_of_band: bool) -> Any:
    """Reduces an instance of one of `data_classes()`; NotImplemented leaves it to its library. `out_of_band`: the
    pickle's buffers stay outside it."""
    kind = next(kind for kind in type(value).__mro__ if kind in _found)
    return _reducer(*_found[kind])(value, out_of_band)


def reduce_by_content(value: Any, protocol: int) -> Any:
    """`__reduce_ex__` for hashing a value. Torch's own reduction contains the address of a tensor's storage."""
    if issubclass(type(value), getattr(sys.modules.get("torch._tensor"), "Tensor", ())):
        from ftray.base.serialization.tensors import reduce_with

        return reduce_with(value, lambda data, dtype: (data, str(dtype)))
    return value.__reduce_ex__(protocol)


def has_numpy_pickle(kind: type) -> bool:
    """Whether a class is an array that leaves its pickling to numpy, which saves no attributes."""
    ndarray: Any = getattr(sys.modules.get("numpy"), "ndarray", ())
    return issubclass(kind, ndarray) and all(getattr(kind, name) is getattr(ndarray, name) for name in _PICKLE_HOOKS)


def array_attributes(array: Any) -> dict[str, Any]:
    """Returns the attributes and slots of an array whose class is not numpy's own, and `has_numpy_pickle`."""
    if str(type(array).__module__).partition(".")[0] == "numpy":
        return {}
    state = array.__getstate__() or {}
    attributes = {**(state[0] or {}), **state[1]} if type(state) is tuple else state
    left_out = MAP_ATTRIBUTES if isinstance(array, sys.modules["numpy"].memmap) else ()
    return {name: value for name, value in attributes.items() if name not in left_out}


@cache
def _reducer(home: str, name: str) -> Callable[[Any, bool], Any]:
    reducer: Callable[[Any, bool], Any] = getattr(import_module(f"ftray.base.serialization.{home}"), name)
    return reducer
