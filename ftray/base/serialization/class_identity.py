"""Gives a class of the main program the same id in every run that defines it alike.

Role: shell. Processes recognise a class that is sent by value by its id, which cloudpickle draws at random. A detached
actor would then have one class for each start of a job, and equal enum members or dataclasses would differ there.

Rule: each arrival replaces a class's methods and attributes, so the id covers all code and values that the class
reaches. A class that reaches a value without a plain text, such as an array, keeps a random id.

Rejected: the name alone (two programs that share an actor would run each other's methods).
"""

from __future__ import annotations

import sys
from enum import Enum
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from cloudpickle import cloudpickle
from xxhash import xxh3_128_hexdigest

from ftray.base import system
from ftray.base.origins import loaded_attribute, namespace_of
from ftray.base.serialization.deferred_names import annotations_of
from ftray.base.serialization.instructions import uses_of_globals
from ftray.base.serialization.reached_code import closure_of, functions_in
from ftray.base.serialization.reductions import SCALARS
from ftray.base.wire.user_signals import raised_by_handler

VALUES_MAX = 10_000


class _UnknownError(Exception):
    """A value has no text that is the same in each run."""


def assign_id(kind: type) -> None:
    """Call it before a class is first pickled. A second class with the same definition keeps a random id."""
    ids = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS
    if vars(kind).get("__module__") != "__main__" or "<" in kind.__qualname__ or kind in ids:
        return
    try:
        class_id = xxh3_128_hexdigest(_Definition().text_of(kind).encode(errors="backslashreplace"))
    except Exception as error:  # Also for a value that another thread changes, or that contains itself.
        if raised_by_handler(error):
            raise
        return
    with cloudpickle._DYNAMIC_CLASS_TRACKER_LOCK:
        if kind not in ids and cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.setdefault(class_id, kind) is kind:
            ids[kind] = class_id


def find(class_id: str, name: str) -> type | None:
    """This process's class with that id, which the program may have defined without sending it."""
    known = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID
    if class_id not in known and system.owns_interpreter:  # Simulated workers share the driver's main module.
        own: Any = namespace_of(sys.modules.get("__main__")).get(name)
        if issubclass(type(own), type):
            assign_id(own)
    found: type | None = known.get(class_id)
    return found


def text_of_constant(constant: object) -> str:
    """Like `repr`, but without the address of code, and without the order of a set, which depends on hashes."""
    if type(constant) is CodeType:
        return f"{constant.co_code!r}{constant.co_names}({','.join(map(text_of_constant, constant.co_consts))})"
    if type(constant) is frozenset:
        return repr(sorted(map(text_of_constant, constant)))
    return repr(constant)


class _Definition:
    """The text of a class, with all of the main program that it uses. `text_of` raises _UnknownError."""

    def __init__(self) -> None:
        self._room = VALUES_MAX
        self._seen: set[int] = set()

    def text_of(self, value: Any) -> str:
        kind = type(value)
        self._room -= 1
        if self._room < 0:
            raise _UnknownError
        if kind in SCALARS:
            return repr(value)
        if kind in (tuple, list, set, frozenset, dict):
            items = list(map(self.text_of, value.items() if kind is dict else value))
            return f"{kind.__name__}({','.join(sorted(items) if kind in (set, frozenset) else items)})"
        if kind is ModuleType:
            return str(value.__name__)
        if issubclass(kind, type):
            return self._text_of_class(value)
        if issubclass(kind, Enum):
            return f"{self._text_of_class(kind)}.{value._name_}"
        if kind is FunctionType:
            return self._text_of_function(value)
        if kind not in (MethodType, partial) and (functions := functions_in(value)):
            return kind.__name__ + self.text_of(functions)
        if kind.__module__.partition(".")[0] not in sys.stdlib_module_names:
            raise _UnknownError
        return repr(value)

    def _text_of_class(self, kind: Any) -> str:
        name = f"{kind.__module__}.{kind.__qualname__}"
        if kind.__module__ != "__main__" or id(kind) in self._seen:
            return name
        self._seen.add(id(kind))
        members = {key: each._value_ for key, each in kind.__members__.items()} if issubclass(kind, Enum) else {}
        attributes = {key: each for key, each in vars(kind).items() if functions_in(each) or not _is_internal(key)}
        return name + self.text_of((type(kind), kind.__bases__, list(annotations_of(kind)), members, attributes))

    def _text_of_function(self, function: FunctionType) -> str:
        name = f"{function.__module__}.{function.__qualname__}"
        if id(function) in self._seen:
            return name
        self._seen.add(id(function))
        scope = function.__globals__
        if scope.get("__name__") != "__main__":
            return name + self.text_of(vars(function).get("__wrapped__"))
        used = [_read(scope.get(key), step) for key, step in uses_of_globals(function) if not _is_internal(key)]
        used += (each.space.get(key, None) for key, each in closure_of(function).items())
        values = used, function.__defaults__, function.__kwdefaults__
        return name + text_of_constant(function.__code__) + self.text_of(values)


def _read(value: Any, step: tuple[bool, Any] | None) -> Any:
    """Of a dict or the command line's options, only the part that some code names."""
    if step is not None and type(value) is (dict if step[0] else loaded_attribute("argparse", "Namespace")):
        return (value if step[0] else vars(value)).get(step[1], value)
    return value


def _is_internal(name: str) -> bool:
    return name[0] == name[-1] == "_" or name == "_abc_impl"
