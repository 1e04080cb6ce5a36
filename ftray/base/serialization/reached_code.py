"""Walks the user's code: finds the functions that a function or class reaches, and the variables of that code.

Role: shell; it inspects live objects and runs none of their code.

The walk follows globals, attributes of the user's modules, closures, defaults, wrappers and classes. A variable is
named by its kind, scope and name, which are the same in every process, also for code that was sent by value. Durable
states store these names for their sentinels, so they must not change.

`api/calls/redefinitions.py` also looks into data, and the hashes of checkpoints are a stored format. So these two have
walks of their own, from the same parts.
"""

from __future__ import annotations

import enum
import functools
import sys
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from types import CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import msgspec

from ftray.base.origins import is_users_file, is_users_module, namespace_of
from ftray.base.serialization.class_skeletons import is_importable
from ftray.base.serialization.instructions import codes_of

FUNCTIONS_MAX = 1_000
CACHED_FUNCTION = type(functools.cache(len))
WRAPPED: dict[type, tuple[str, ...]] = {
    MethodType: ("__func__",),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    property: ("fget", "fset", "fdel"),
    functools.cached_property: ("func",),
    functools.partial: ("func",),
    CACHED_FUNCTION: ("__wrapped__",),
}
"""The attributes in which each of Python's wrappers has its functions."""
_CLASS_MAKERS = "abc", "types"
"""A class that these modules make for other code has their name as its module."""
UNBOUND: Any = object()
"""The value of a variable that does not exist."""
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)


class Variable(msgspec.Struct):
    kind: str
    """One of "global", "class attribute", "closure variable" and "default"."""
    scope: str
    name: str
    space: Any
    """The mapping that has the value."""
    owner: type = object
    """The class of a class attribute."""

    @property
    def key(self) -> tuple[str, str, str]:
        return self.kind, self.scope, self.name

    @property
    def value(self) -> Any:
        return self.space.get(self.name, UNBOUND)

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
    scope = function.__qualname__.rpartition(".<locals>")[0]
    cells = [(name, space_of(function, index)) for index, name in enumerate(function.__code__.co_freevars)]
    return {name: Variable("closure variable", scope, name, cell) for name, cell in cells if name[:2] != "__"}


def closure_values(function: Any) -> list[Any]:
    """Returns the values of all cells of a function that have one."""
    values = []
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):
            values.append(cell.cell_contents)
    return values


def functions_in(value: Any) -> list[FunctionType]:
    """Returns a function, or the functions in one of Python's wrappers."""
    if type(value) is FunctionType:
        return [value]
    return [each for name in WRAPPED.get(type(value), ()) for each in functions_in(getattr(value, name, None))]


def is_of_library(cls: type) -> bool:
    """Whether a class comes with Python, ftray or an installed package."""
    module = str(cls.__module__)
    return not (is_users_module(module) or (module in _CLASS_MAKERS and not is_importable(cls)))


class UserCode:
    """Says which code a walk follows: all that is not installed, and the package of `cls` even if it is."""

    def __init__(self, cls: type = object) -> None:
        package = str(cls.__module__).partition(".")[0]
        self._package = "" if package == "ftray" or package in sys.stdlib_module_names else package

    def has_function(self, function: FunctionType) -> bool:
        is_own = str(function.__globals__.get("__name__")).partition(".")[0] == self._package
        return is_own or is_users_file(function.__code__.co_filename)

    def has_module(self, name: str) -> bool:
        return name.partition(".")[0] == self._package or is_users_module(name)

    def has_class(self, cls: type) -> bool:
        return self.has_module(str(cls.__module__))


class SentCode(UserCode):
    """Follows only the main program, and the module of the function or class that is being sent."""

    def __init__(self, root: Any) -> None:
        self._modules = "__main__", getattr(root, "__module__", None)

    def has_function(self, function: FunctionType) -> bool:
        return self.has_module(str(function.__globals__.get("__name__")))

    def has_module(self, name: str) -> bool:
        return name in self._modules and not name.startswith("ftray.")


class Reach:
    """The user's functions that `roots` mention, directly or not, with their variables and the names in their code.

    A class counts with all its methods. With `methods_of`, only the methods of that class count, once they are
    mentioned. `with_remote` also follows callable objects such as remote functions, whose code runs elsewhere.
    """

    def __init__(
        self, user: UserCode, roots: Iterable[Any], methods_of: type | None = None, with_remote: bool = False
    ) -> None:
        self.functions: list[FunctionType] = []
        self.variables: dict[tuple[str, str, str], Variable] = {}
        self.names: set[str] = set()
        self._user = user
        self._methods_of = methods_of
        self._with_remote = with_remote
        self._ahead = list(roots)
        seen: set[int] = set()
        for value in self._ahead:
            if id(value) not in seen and len(self.functions) < FUNCTIONS_MAX:
                seen.add(id(value))
                self._visit(value)
        self._ahead = []

    def _visit(self, value: Any) -> None:
        kind = type(value)
        if kind is FunctionType:
            self._visit_function(value)
        elif kind in WRAPPED:
            self._ahead += [getattr(value, name, None) for name in WRAPPED[kind]]
        elif self._methods_of is not None:
            return
        elif issubclass(kind, type):
            for base in filter(self._user.has_class, value.__mro__):
                for name, attribute in list(vars(base).items()):
                    if not name.startswith("__") and not issubclass(base, enum.Enum):
                        self._add(attribute_of(base, name))
                    self._ahead += functions_in(attribute)
        elif self._with_remote and callable(value):
            self._ahead += kind, namespace_of(value).get("__wrapped__")
        elif self._user.has_class(kind):
            self._ahead.append(kind)

    def _visit_function(self, function: FunctionType) -> None:
        if not self._user.has_function(function):  # It may be a decorator's wrapper.
            self._ahead += vars(function).get("__wrapped__"), *closure_values(function)
            return
        self.functions.append(function)
        names = dict.fromkeys(name for code in codes_of(function.__code__) for name in code.co_names)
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
        for base in self._methods_of.__mro__ if self._methods_of is not None else ():
            self._ahead += [vars(base)[name] for name in names if name in vars(base)]

    def _add(self, variable: Variable, spaces: list[dict[str, Any]] | None = None) -> None:
        self.variables.setdefault(variable.key, variable)
        value = variable.value
        if type(value) is not ModuleType:
            self._ahead.append(value)
        elif spaces and (name := vars(value).get("__name__")) and self._user.has_module(str(name)):
            if all(space is not vars(value) for space in spaces):
                spaces.append(vars(value))


# --- reading and setting a variable -----------------------------------------------------------------------------------


class _Slot:
    """What a descriptor stores, used like a dict with one item."""

    __slots__ = ("_instance", "_member")

    def __init__(self, member: Any, instance: object) -> None:
        self._member = member
        self._instance = instance

    def get(self, key: Any, default: object) -> Any:
        try:
            return self._member.__get__(self._instance)
        except AttributeError, ValueError:
            return default

    def __setitem__(self, key: Any, value: Any) -> None:
        self._member.__set__(self._instance, value)

    def __delitem__(self, key: Any) -> None:
        self._member.__delete__(self._instance)


def space_of(holder: Any, key: Any) -> Any:
    """Returns the mapping that has a variable under its key. That of a class is read-only.

    The *holder* and the key are: a dict (also of globals) and the key of an item; a function and the index of a closure
    cell; or a function, class or instance and the name of an attribute."""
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
