"""Reads and sets a variable of any kind, in the same way in a caller and in a worker.

Role: pure. A variable has a *holder* and a key: a dict (also of globals) and the key of an item; a function and the
index of a closure cell; or a function, class or instance and the name of an attribute. No code of the holder runs.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from types import CellType, FunctionType, MemberDescriptorType
from typing import Any

UNBOUND: Any = object()
"""The value of a variable that does not exist."""
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)


class _Slot:
    """What a descriptor stores, used like a dict with one item."""

    __slots__ = ("_instance", "_member")

    def __init__(self, member: Any, instance: object) -> None:
        self._member = member
        self._instance = instance

    def get(self, key: Any, default: object) -> Any:
        try:
            return self._member.__get__(self._instance)
        except (AttributeError, ValueError):
            return default

    def __setitem__(self, key: Any, value: Any) -> None:
        self._member.__set__(self._instance, value)

    def __delitem__(self, key: Any) -> None:
        self._member.__delete__(self._instance)


def space_of(holder: Any, key: Any) -> Any:
    """The mapping that has the variable under its key. That of a class is read-only."""
    kind = type(holder)
    if kind is dict:
        return holder
    if issubclass(kind, type):
        return vars(holder)
    if kind is FunctionType and type(key) is int:
        return _Slot(vars(CellType)["cell_contents"], holder.__closure__[key])
    member = next((vars(base)[key] for base in kind.__mro__ if key in vars(base)), None)
    if type(member) is MemberDescriptorType or key in ("__defaults__", "__kwdefaults__"):
        return _Slot(member, holder)
    return object.__getattribute__(holder, "__dict__")


def assign(holder: Any, key: Any, value: Any) -> None:
    if value is UNBOUND:
        with suppress(KeyError, AttributeError):
            if issubclass(type(holder), type):
                type.__delattr__(holder, key)
            else:
                del space_of(holder, key)[key]
    elif issubclass(type(holder), type):
        type.__setattr__(holder, key, value)
    else:
        space_of(holder, key)[key] = value


def container_type(value: Any) -> Any:
    """The built-in base of a container, whose methods are used in place of a subclass's. None for any other value."""
    kind = type(value)
    return next(each for each in _CONTAINERS if issubclass(kind, each)) if issubclass(kind, _CONTAINERS) else None
