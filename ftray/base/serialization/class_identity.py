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
from types import CodeType, MethodType, ModuleType
from typing import Any

from cloudpickle import cloudpickle
from xxhash import xxh3_128_hexdigest

from ftray.base import system
from ftray.base.origins import namespace_of
from ftray.base.serialization.deferred_names import annotations_of
from ftray.base.serialization.reached_code import UNBOUND, Reach, SentCode, functions_in
from ftray.base.serialization.reductions import SCALARS
from ftray.base.wire.user_signals import raised_by_handler

VALUES_MAX = 10_000
_BOOKKEEPING = "_abc_impl"


class _UnknownError(Exception):
    """A value has no text that is the same in each run."""


def assign_id(kind: type) -> None:
    """Call it before a class is first pickled. A second class with the same definition keeps a random id."""
    ids = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS
    if vars(kind).get("__module__") != "__main__" or "<" in kind.__qualname__ or kind in ids:
        return
    try:
        class_id = xxh3_128_hexdigest(_Definition(kind).text().encode(errors="backslashreplace"))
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
    def __init__(self, kind: type) -> None:
        self._kind = kind
        self._room = VALUES_MAX
        self._code: dict[int, Any] = {}
        """The classes and functions among the values, by id. `Reach` does not look into containers."""

    def text(self) -> str:
        """Raises _UnknownError."""
        parts = [self._text_of([self._kind, type(self._kind)])]
        walked = 0
        while ahead := list(self._code.values())[walked:]:
            walked += len(ahead)
            reach = Reach(SentCode(self._kind), ahead)
            parts += (each.__qualname__ + text_of_constant(each.__code__) for each in reach.functions)
            parts += (self._text_of((key, x.value)) for key, x in reach.variables.items() if x.name != _BOOKKEEPING)
        return repr(parts)

    def _text_of(self, value: Any) -> str:
        kind = type(value)
        self._room -= 1
        if self._room < 0:
            raise _UnknownError
        if kind in SCALARS:
            return repr(value)
        if kind in (tuple, list, set, frozenset, dict):
            items = list(map(self._text_of, value.items() if kind is dict else value))
            return f"{kind.__name__}({','.join(sorted(items) if kind in (set, frozenset) else items)})"
        if kind is ModuleType:
            return str(value.__name__)
        if issubclass(kind, type):
            return self._text_of_class(value)
        if issubclass(kind, Enum):
            return f"{self._text_of_class(kind)}.{value._name_}"
        if value is UNBOUND or (kind not in (MethodType, partial) and functions_in(value)):
            self._code[id(value)] = value
            return repr([(each.__module__, each.__qualname__) for each in functions_in(value)])
        if kind.__module__.partition(".")[0] not in sys.stdlib_module_names:
            raise _UnknownError
        return repr(value)

    def _text_of_class(self, kind: Any) -> str:
        names = [f"{base.__module__}.{base.__qualname__}" for base in kind.__mro__]
        if kind.__module__ != "__main__" or id(kind) in self._code:
            return names[0]
        self._code[id(kind)] = kind
        members = [(name, each._value_) for name, each in kind.__members__.items()] if issubclass(kind, Enum) else []
        return self._text_of((names, members, list(annotations_of(kind)), kind.__bases__))
