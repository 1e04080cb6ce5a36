"""Finds the reducers for the values of torch, Arrow and Polars.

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
        from ftray.serialization.tensors import reduce_with

        return reduce_with(value, lambda data, dtype: (data, str(dtype)))
    return value.__reduce_ex__(protocol)


@cache
def _reducer(home: str, name: str) -> Callable[[Any, bool], Any]:
    reducer: Callable[[Any, bool], Any] = getattr(import_module(f"ftray.serialization.{home}"), name)
    return reducer
