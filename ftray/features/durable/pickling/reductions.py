"""Builds reductions from the functions of the standard library, so that stored states contain few of our own names.

Role: shell, a part of the state's pickler.
"""

from __future__ import annotations

import operator
import sys
from importlib import import_module
from typing import Any

from ftray.base.pickled_names import PICKLED_AS
from ftray.base.serialization.reductions import Call

_LOADERS = Call(import_module, PICKLED_AS["ftray.features.durable.pickling.actor_state"])


class Reduced:
    """An object that is pickled with the given result of a `__reduce__`."""

    __slots__ = ("_reduced",)

    def __init__(self, reduced: tuple[Any, ...]) -> None:
        self._reduced = reduced

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._reduced


def method(target: Any, name: str, *args: Any) -> Call:
    """Loads as `target.name(*args)`."""
    return Call(operator.call, Call(getattr, target, name), *args)


def followed_by(reduced: Any, value: Any, steps: list[Call]) -> tuple[Any, ...]:
    """The reduction of `value`, and calls that run once it is complete. They may refer to `value`."""
    function, args, state, items, pairs, setter = (*reduced, None, None, None, None)[:6]
    if state is not None:
        steps = [Call(setter, value, state) if setter else method(value, "__setstate__", state), *steps]
    # The steps are loaded as the state, which is then passed to a function without effect.
    return function, args, steps, items, pairs, operator.is_


def loaded_by(loader: str, key: tuple[Any, ...], default: Any) -> tuple[Any, ...]:
    """Loads as `loader(key, default)` of `actor_state.py`, which imports the callers of this function."""
    return operator.call, (Call(getattr, _LOADERS, loader), key, default)


def is_asyncio_primitive(kind: type) -> bool:
    """Whether the class is one of asyncio's locks, queues or the like, or a subclass. It does not import asyncio."""
    mixins = sys.modules.get("asyncio.mixins")
    return mixins is not None and issubclass(kind, getattr(mixins, "_LoopBoundMixin", ()))
