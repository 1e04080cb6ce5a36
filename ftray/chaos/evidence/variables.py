"""Finds the variables that a function or an actor's class can reach, and reduces their values to digests.

Role: reads objects, and never calls their methods. Two snapshots show which globals, class attributes and closures
have changed. Large values are read only in part, so a change may be missed, but none is invented.
"""

from __future__ import annotations

import itertools
import random
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import Any

from ftray.chaos.evidence.own_code import is_users, is_users_module
from ftray.util.durable_dict import DurableDict

VISITED_MAX = 300
ITEMS_MAX = 500
DEPTH_MAX = 6
BUFFER_BYTES_MAX = 1 << 20
_SCALARS = (type(None), bool, int, str, bytes)
_RANDOM_NAMES = frozenset(
    ("random", "default_rng", "secrets", "urandom", "uuid1", "uuid4", "rand", "randn", "randperm")
)


def _is_users_class(cls: type) -> bool:
    return cls.__module__ == "__main__" or is_users_module(sys.modules.get(cls.__module__))


def _attributes(value: object) -> dict[str, Any]:
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        return {}


def digest(value: object) -> int:
    """Equal for equal values, within one process."""
    budget = iter(range(ITEMS_MAX))

    def reduced(each: Any, depth: int) -> object:
        kind = type(each)
        if kind in _SCALARS:
            return each
        if kind in (float, itertools.count):
            return repr(each)
        for base in (dict, list, tuple, set, frozenset, deque):
            if issubclass(kind, base):
                items = dict.items(each) if base is dict else base.__iter__(each)
                taken = [item for item, _ in zip(items, budget)] if depth < DEPTH_MAX else []
                return base.__len__(each), *(reduced(item, depth + 1) for item in taken)
        if issubclass(kind, DurableDict):  # Its own methods would mark the entries as touched.
            entries = _attributes(each)["_entries"].by_key
            first = [(entry.key, entry.value) for entry in itertools.islice(entries.values(), ITEMS_MAX // 4)]
            return len(entries), reduced(first, depth)
        if kind.__module__ in ("builtins", "array", "numpy"):
            with suppress(TypeError, ValueError), memoryview(each) as view:
                return view.tobytes() if view.nbytes <= BUFFER_BYTES_MAX else view.nbytes
        if _is_users_class(kind) or kind.__name__ == "SimpleNamespace":
            return reduced(_attributes(each), depth + 1)
        return kind.__name__

    try:
        return hash(reduced(value, 0))
    except RuntimeError:  # Another thread is changing it.
        return 0


def instance_digest(instance: object) -> int:
    return digest(_attributes(instance))


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)


class Snapshot:
    """Digests of the variables that `root` can reach. `root` is a function or a class."""

    def __init__(self, root: object) -> None:
        self.digests: dict[str, int] = {}
        self.draws_random = False
        self._visited: set[int] = set()
        self._code(root)

    def changed_since(self, before: Snapshot) -> list[str]:
        return [name for name, value in self.digests.items() if before.digests.get(name) != value]

    def _code(self, value: Any) -> None:
        if id(value) in self._visited or len(self._visited) > VISITED_MAX:
            return
        self._visited.add(id(value))
        if type(value) is FunctionType:
            self._function(value)
        elif issubclass(type(value), type):
            for cls in filter(_is_users_class, value.__mro__):
                for name, each in list(vars(cls).items()):
                    if type(each) is FunctionType or not (name.startswith("__") or "ftray" in name):
                        self._variable(f"{cls.__name__}.{name}", each)
        elif type(value) in (staticmethod, classmethod, property):
            self._code(value.fget if type(value) is property else value.__func__)
        else:  # perhaps a wrapper
            for each in _attributes(value).values():
                if type(each) is FunctionType:
                    self._code(each)

    def _function(self, function: FunctionType) -> None:
        code = function.__code__
        cells = {}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # It is empty.
                cells[name] = cell.cell_contents
        if not is_users(code.co_filename):  # perhaps a decorator's wrapper
            for each in cells.values():
                if type(each) is FunctionType:
                    self._code(each)
            return
        names = dict.fromkeys(_names(code))
        self.draws_random |= not _RANDOM_NAMES.isdisjoint(names)
        for name, value in cells.items():
            self._variable(name, value)
        self._variable(f"a default argument of {function.__name__}", (function.__defaults__, function.__kwdefaults__))
        for name in [name for name in names if name in function.__globals__]:
            value = function.__globals__[name]
            if type(value) is not ModuleType:
                self._variable(f"the global {name}", value)
            elif is_users_module(value):
                for inner in [each for each in names if each in vars(value)]:
                    self._variable(f"{value.__name__}.{inner}", vars(value)[inner])

    def _variable(self, name: str, value: Any) -> None:
        kind = type(value)
        if issubclass(kind, FunctionType | type | staticmethod | classmethod | property):
            self._code(value)
        elif kind.__name__ in ("method", "builtin_function_or_method"):  # as after `from random import choice`
            self.draws_random |= isinstance(value.__self__, random.Random)
        else:
            self.digests[name] = digest(value)
            self._code(kind)
