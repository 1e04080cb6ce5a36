"""Pickles a sentinel by the name of its variable, so that `is` still recognises it after a restart.

Role: shell, a part of the state's pickler. A sentinel is an object without any content, such as `object()`, that a
global, closure variable, class attribute or default argument holds. If the variable is gone at the restart, the object
loads as a new one, as with plain pickle.
"""

from __future__ import annotations

import sys
from contextvars import ContextVar
from importlib import import_module
from typing import Any

from ftray.base.serialization.reached_code import UNBOUND, Reach, UserCode, Variable, attribute_of, global_of
from ftray.base.serialization.reductions import Call
from ftray.features.durable.pickling.reductions import loaded_by

_ACTOR = "actor"
_MODULE = "module"
_HOOKS = frozenset((
    "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__", "__new__", "__getattr__", "__getattribute__",
))  # fmt: skip
_BUILT_IN = 1 << 8
"""The flag of a type whose attributes cannot be set."""
_EMPTY_BYTES = type("Empty", (), {}).__basicsize__

loading: ContextVar[tuple[type, dict[type, Reach]]] = ContextVar("loading")
"""The class of the actor whose state is being loaded, and what has been searched for it."""


def can_be_sentinel(kind: type) -> bool:
    """Whether an instance holds nothing but its `__dict__`."""
    return kind.__basicsize__ <= _EMPTY_BYTES and not any(
        base.__flags__ & _BUILT_IN or vars(base).get("__slots__") or not _HOOKS.isdisjoint(vars(base))
        for base in kind.__mro__[:-1]
    )


def is_sentinel(value: Any) -> bool:
    return value is not UNBOUND and can_be_sentinel(type(value)) and not getattr(value, "__dict__", None)


class Sentinels:
    """The sentinels that one actor's state may have."""

    def __init__(self, cls: type, reach: Reach) -> None:
        self._user = UserCode(cls)
        self._names: dict[int, tuple[Any, Any, Variable]] = {}
        """By id: the sentinel, where to search for its variable, and that variable."""
        self._modules_searched = 0
        self._add(_ACTOR, list(reach.variables.values()))
        self.kinds = {type(value) for value, _, _ in self._names.values()} | {object}

    def _add(self, origin: Any, variables: list[Variable]) -> None:
        for variable in variables:
            if is_sentinel(value := variable.value):
                self._names.setdefault(id(value), (value, origin, variable))

    def learn(self, kind: type) -> None:
        """Adds the sentinels of a class of which the state has an instance."""
        if self._user.has_class(kind):
            self._add(kind, list(Reach(UserCode(kind), [kind]).variables.values()))
        else:
            self._add(kind, [attribute_of(kind, name) for name, value in vars(kind).items() if type(value) is object])
        if kind.__module__ != "__main__" and can_be_sentinel(kind):
            self._search(kind.__module__, kind)
        self.kinds.update(type(value) for value, _, _ in self._names.values())

    def _search(self, module: str, kind: type) -> None:
        space = getattr(sys.modules.get(module), "__dict__", {})
        if space.get("__name__") == module:
            self._add(_MODULE, [global_of(space, name) for name, value in list(space.items()) if type(value) is kind])

    def has(self, value: Any) -> bool:
        return type(value) in self.kinds and self.reduce(value) is not NotImplemented

    def reduce(self, value: Any, in_class: bool = False) -> Any:
        """Reduces a sentinel, or returns NotImplemented for any other value. `in_class`: it is a part of a class that
        is pickled by value."""
        if id(value) not in self._names and type(value) is object and self._modules_searched != len(sys.modules):
            self._modules_searched = len(sys.modules)
            for module in sorted(sys.modules.keys() - {"__main__"}):
                self._search(module, object)
        _, origin, variable = self._names.get(id(value), (None, None, None))
        if variable is None or getattr(value, "__dict__", None) or (in_class and type(origin) is not str):
            return NotImplemented
        return loaded_by("load_sentinel", (origin, *variable.key), Call(object.__new__, type(value)))


def find_sentinel(key: tuple[Any, ...], default: Any) -> Any:
    """The object that `Sentinels.reduce` has named, or `default` if its variable no longer holds a sentinel."""
    origin, kind, scope, name = key
    variable: Variable | None
    if origin == _MODULE:
        try:
            variable = global_of(vars(import_module(scope)), name)
        except ImportError:
            return default
    else:
        actor_class, searched = loading.get((object, {}))
        cls = actor_class if origin == _ACTOR else origin
        if cls not in searched:
            searched[cls] = Reach(UserCode(cls), [cls])
        variable = searched[cls].variables.get((kind, scope, name))
        if variable is None and kind == "class attribute":
            variable = attribute_of(cls, name)
    return variable.value if variable is not None and is_sentinel(variable.value) else default
