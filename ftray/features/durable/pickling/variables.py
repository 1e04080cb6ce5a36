"""Finds the code that an actor's class reaches, and the variables of that code: globals, closures, class attributes.

Role: shell; it inspects live objects and runs none of their code.

Only the user's code is followed: that of the class's own package, and whatever is not installed. A variable is named
by its scope and its name, which are the same in every process, also for code that was sent by value.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import os
import sys
from collections.abc import Iterable
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from ftray.base.serialization.sources import codes_of

FUNCTIONS_MAX = 1_000
MISSING = object()
_LIBRARY_FOLDERS = (
    os.path.dirname(os.__file__) + os.sep,
    __file__.rsplit(os.sep, 4)[0] + os.sep,
    "<frozen",
)
_CachedFunction = type(functools.cache(len))


class Variable(NamedTuple):
    kind: str
    """One of "global", "class attribute", "closure variable" and "default"."""
    scope: str
    name: str
    container: Any
    """The mapping or cell that has the value."""
    owner: type = object
    """The class of a class attribute."""

    @property
    def key(self) -> tuple[str, str, str]:
        return self[:3]

    @property
    def value(self) -> Any:
        if self.kind != "closure variable":
            return self.container.get(self.name, MISSING)
        try:
            return self.container.cell_contents
        except ValueError:
            return MISSING

    def __str__(self) -> str:
        return f"the {self.kind} " + (f"{self.scope}." if self.kind == "class attribute" else "") + self.name


def global_of(space: dict[str, Any], name: str) -> Variable:
    return Variable("global", str(space.get("__name__")), name, space)


def attribute_of(cls: type, name: str) -> Variable:
    """Returns the attribute as a variable of the class that defines it, or else of `cls`."""
    owner = next((each for each in cls.__mro__ if name in vars(each)), cls)
    return Variable("class attribute", owner.__name__, name, vars(owner), owner)


def closure_of(function: FunctionType) -> dict[str, Variable]:
    """Returns a function's closure variables, without the cells that the compiler adds, such as `__classdict__`."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or ())
    scope = function.__qualname__.rpartition(".<locals>")[0]
    return {name: Variable("closure variable", scope, name, cell) for name, cell in cells if name[:2] != "__"}


def names_of(function: FunctionType) -> list[str]:
    """The globals and attributes that a function mentions."""
    return list(dict.fromkeys(name for code in codes_of(function.__code__) for name in code.co_names))


def functions_in(value: Any) -> list[FunctionType]:
    """The functions of a method, property or cached function."""
    kind = type(value)
    if kind is FunctionType:
        return [value]
    if kind is staticmethod or kind is classmethod or kind is MethodType:
        return functions_in(value.__func__)
    if kind is property:
        return [each for part in (value.fget, value.fset, value.fdel) for each in functions_in(part)]
    if kind is functools.cached_property or kind is functools.partial:
        return functions_in(value.func)
    return functions_in(value.__wrapped__) if kind is _CachedFunction else []


def is_library_file(path: str) -> bool:
    return "/site-packages/" in path or "/dist-packages/" in path or path.startswith(_LIBRARY_FOLDERS)


class UserCode:
    """Tells the user's code from libraries, for one actor class."""

    def __init__(self, cls: type) -> None:
        package = str(cls.__module__).partition(".")[0]
        self._package = "" if package == "ftray" or package in sys.stdlib_module_names else package

    def has_function(self, function: FunctionType) -> bool:
        own = str(function.__globals__.get("__name__")).partition(".")[0] == self._package
        return own or not is_library_file(function.__code__.co_filename)

    def has_module(self, name: str) -> bool:
        package = name.partition(".")[0]
        if package in (self._package, "__main__"):
            return True
        if package in sys.stdlib_module_names:
            return False
        if name not in sys.modules:  # sent by value
            return package not in sys.modules or self.has_module(package)
        path = getattr(sys.modules[name], "__dict__", {}).get("__file__")
        return isinstance(path, str) and not is_library_file(path)

    def has_class(self, cls: type) -> bool:
        return self.has_module(str(cls.__module__))


class Reach:
    """The user's functions that `roots` mention, directly or not, and their variables.

    With `whole_classes`, a class counts with all its methods. Otherwise only methods of `cls` count, once mentioned.
    """

    def __init__(self, cls: type, roots: Iterable[Any], whole_classes: bool) -> None:
        self.functions: list[FunctionType] = []
        self.variables: dict[tuple[str, str, str], Variable] = {}
        self.names: set[str] = set()
        self._cls = cls
        self._user = UserCode(cls)
        self._whole_classes = whole_classes
        self._ahead = list(roots)
        seen: set[int] = set()
        for value in self._ahead:
            if id(value) not in seen and len(self.functions) < FUNCTIONS_MAX:
                seen.add(id(value))
                self._visit(value)
        self._ahead = []

    def _visit(self, value: Any) -> None:
        if type(value) is FunctionType:
            self._visit_function(value)
        elif functions := functions_in(value):
            self._ahead += functions
        elif not self._whole_classes:
            return
        elif issubclass(type(value), type):
            for base in filter(self._user.has_class, value.__mro__):
                for name, attribute in list(vars(base).items()):
                    if not name.startswith("__") and not issubclass(base, enum.Enum):
                        self._add(attribute_of(base, name))
                    self._ahead += functions_in(attribute)
        elif self._user.has_class(type(value)):
            self._ahead.append(type(value))

    def _visit_function(self, function: FunctionType) -> None:
        if not self._user.has_function(function):
            self._ahead += functions_in(vars(function).get("__wrapped__"))
            return
        self.functions.append(function)
        names = names_of(function)
        self.names.update(names)
        spaces = [function.__globals__]
        for variable in closure_of(function).values():
            self._add(variable, spaces)
        for space in spaces:  # It grows by the user's modules that the function mentions.
            for name in names:
                if name in space and not name.startswith("__"):
                    self._add(global_of(space, name), spaces)
        defaults = {str(index): each for index, each in enumerate(function.__defaults__ or ())}
        defaults |= function.__kwdefaults__ or {}
        for name in defaults:
            self._add(Variable("default", function.__qualname__, name, defaults))
        if not self._whole_classes:
            for base in self._cls.__mro__:
                self._ahead += [vars(base)[name] for name in names if name in vars(base)]

    def _add(self, variable: Variable, spaces: list[dict[str, Any]] | None = None) -> None:
        self.variables.setdefault(variable.key, variable)
        value = variable.value
        if type(value) is not ModuleType:
            self._ahead.append(value)
            return
        with contextlib.suppress(AttributeError):  # a module without a name
            if spaces and self._user.has_module(value.__name__) and all(x is not vars(value) for x in spaces):
                spaces.append(vars(value))
