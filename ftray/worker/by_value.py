"""Functions and classes that travel by value: what goes with them, and what becomes of them where they arrive.

Role: shell, called by the pickler and by what it has written. cloudpickle takes functions and classes apart, and puts
them together again; here is what their own program expects beyond that:

- A class that was defined in this process stays as it is when it comes back with a value: its objects come back as
  objects of that very class. (cloudpickle would overwrite the class's methods and attributes with the copies.)
- Nested and local classes keep their qualified names, by which `retry_exceptions` recognizes them.
- Enums have their aliases and the attributes of their members, cached functions and properties travel without their
  caches, and so do other things that Python would send by a name which only the main program knows (`TABLE`).
- Submodules that only an inner function, a lambda, a comprehension or a class body names are imported too, and the
  body of an inner class finds its global variables.
- Functions that were defined in no file bring their source along (`sources.py`).
- `share_globals()`: functions of one module share their global variables in this process, as long as it lives. That is
  what a process of a pool wants, in which an initializer sets what the tasks read.

Rejected: replacing functions inside cloudpickle (a replacement is a function like others, and travels along by value).
"""

from __future__ import annotations

import dis
import functools
import typing
import weakref
from collections.abc import Callable
from enum import Enum
from inspect import CO_OPTIMIZED
from types import CodeType, FunctionType, ModuleType
from typing import Any

from cloudpickle import cloudpickle

from ftray import system
from ftray.worker.sources import learn, source_of

_arrived: weakref.WeakKeyDictionary[type, bool] = weakref.WeakKeyDictionary()
"""Classes that were not defined in this process, and whether their attributes have been set."""
_making = system.RLock()
"""Held while a class is made."""


class _State:
    modules: dict[str, dict[str, Any]] | None = None
    """The global variables of each module, once `share_globals` was called."""


_state = system.process_local(_State)

_ID_AT = {cloudpickle._make_skeleton_class: 4, cloudpickle._make_skeleton_enum: 5}
"""Where the arguments of these have the id by which cloudpickle knows a class in all processes."""
SOURCE = "_ftray_source"
"""What a function's state has its source under."""
_KINDS_OF_CODE = (FunctionType, type, ModuleType, staticmethod, classmethod, property)


def reduced(parts: Any, thing: Any) -> Any:
    """What cloudpickle has made of a function or class, with our functions to put it together again."""
    if type(parts) is not tuple or len(parts) < 3:
        return parts  # it travels by its name
    make, arguments, state = parts[:3]
    if make is cloudpickle._make_function:
        _add_for_inner_code(thing, state[1])
        source = source_of(thing.__code__)
        if source is not None:
            state[1][SOURCE] = source
        return make_function, arguments, state, None, None, set_function_state
    if make in _ID_AT:
        if issubclass(thing, Enum):
            _add_members(thing, arguments[3], *state)
        elif thing.__qualname__ != thing.__name__:
            state[0]["__qualname__"] = thing.__qualname__
        return make_class, (make, arguments), state, None, None, set_class_state
    return parts


# --- what inner code uses ---------------------------------------------------------------------------------------------


def _add_for_inner_code(function: FunctionType, slots: dict[str, Any]) -> None:
    """cloudpickle looks for `package.submodule` in a function's own code, and for global variables not in class bodies.
    Here is what the code inside it names."""
    code = function.__code__
    if not any(type(constant) is CodeType for constant in code.co_consts):
        return
    inner = _inner.get(code)
    if inner is None:
        inner = _inner[code] = _InnerCode(code)
    variables = slots["__globals__"]
    for name in inner.read:
        if name in function.__globals__ and name not in variables:
            variables[name] = function.__globals__[name]
    used = [*variables.values(), *map(cloudpickle._get_cell_contents, function.__closure__ or ())]
    packages = [each for each in used if isinstance(each, ModuleType)]
    if packages:
        slots["_cloudpickle_submodules"] = cloudpickle._find_imported_submodules(inner, packages)


class _InnerCode:
    """What the code of a function and all code inside it names. It stands for that code where cloudpickle asks."""

    def __init__(self, code: CodeType) -> None:
        names: dict[str, None] = {}
        read: dict[str, None] = {}
        ahead = [code]
        while ahead:
            each = ahead.pop()
            names.update(dict.fromkeys(each.co_names))
            if not each.co_flags & CO_OPTIMIZED:  # the body of a class
                steps = dis.get_instructions(each)
                read.update({step.argval: None for step in steps if step.opname in _READS and step.argval[:2] != "__"})
            ahead += [constant for constant in each.co_consts if type(constant) is CodeType]
        self.co_names = tuple(names)
        self.read = tuple(read)
        """Names that the bodies of classes read: their own, or global ones."""


_inner: weakref.WeakKeyDictionary[CodeType, _InnerCode] = weakref.WeakKeyDictionary()
_READS = frozenset(("LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"))


# --- classes ----------------------------------------------------------------------------------------------------------


def _add_members(kind: type[Enum], values: dict[str, Any], attributes: dict[str, Any], slots: dict[str, Any]) -> None:
    """What cloudpickle leaves out of an enum: other names of members, and what its `__init__` or `__new__` has set."""
    for name, member in kind.__members__.items():
        if name not in values:
            values[name] = member.value
            attributes.pop(name, None)
        own = {key: value for key, value in vars(member).items() if key not in _OF_MEMBERS}
        if own and member.name == name:
            slots[name] = own


_OF_MEMBERS = frozenset(("_value_", "_name_", "__objclass__", "_sort_order_"))


def make_class(make: Callable[..., type], arguments: tuple[Any, ...]) -> type:
    """The class of this process that is meant, or a new one whose attributes are set afterwards.

    `__init_subclass__` of bases that travel by value has run where the class was defined, with arguments that nobody
    knows any more; what it did is among the attributes.
    """
    known = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(arguments[_ID_AT[make]])
    if known is not None:
        found: type = known
        return found
    with _making:
        hooks = [
            (base, vars(base)["__init_subclass__"])
            for base in dict.fromkeys(base for each in _classes_in(arguments) for base in each.__mro__)
            if "__init_subclass__" in vars(base) and not cloudpickle._should_pickle_by_reference(base)
        ]
        try:
            for base, _ in hooks:
                delattr(base, "__init_subclass__")
            made = make(*arguments)
        finally:
            for base, hook in hooks:
                setattr(base, "__init_subclass__", hook)  # noqa: B010
    _arrived.setdefault(made, False)
    return made


def _classes_in(arguments: tuple[Any, ...]) -> list[type]:
    """The bases among the arguments of one of cloudpickle's makers; generic ones stand for their classes."""
    bases = next(each for each in arguments if type(each) is tuple)
    plain = [getattr(each, "__origin__", each) for each in bases]
    return [each for each in plain if isinstance(each, type)]


def set_class_state(made: type, state: Any) -> None:
    """Sets a class's attributes as they are where it comes from, unless it is from here.

    Where globals are shared, variables of a class that is there already keep what this process has made of them.
    """
    complete = _arrived.get(made)
    if complete is None:
        return
    attributes, slots = state
    if complete and _state.modules is not None:
        there = vars(made)
        attributes = {
            name: value
            for name, value in attributes.items()
            if name not in there or name == "_abc_impl" or isinstance(value, _KINDS_OF_CODE)
        }
    cloudpickle._class_setstate(made, (attributes, {}))
    for name, own in slots.items():
        member: Any = made[name]  # type: ignore[index]
        member.__dict__.update(own)
    _arrived[made] = True


# --- functions --------------------------------------------------------------------------------------------------------


def share_globals() -> None:
    """From now on functions of one module that arrive here have one set of global variables, until the process ends."""
    if _state.modules is None:
        _state.modules = {}


def make_function(code: CodeType, variables: dict[str, Any], name: Any, defaults: Any, closure: Any) -> Any:
    """A function whose attributes and global variables are set afterwards."""
    if _state.modules is not None:
        module = variables.get("__name__")
        if module is not None:
            variables = _state.modules.setdefault(module, variables)
    return cloudpickle._make_function(code, variables, name, defaults, closure)


def set_function_state(function: Any, state: Any) -> None:
    """Sets a function's attributes, and the global variables that it uses.

    Where these are shared, a variable that is there already keeps its value. Functions, classes and modules are always
    taken from what arrives: a function that was defined anew takes the place of the old one.
    """
    learn(state[1].pop(SOURCE, None))
    if _state.modules is not None:
        slots = state[1]
        there = function.__globals__
        slots["__globals__"] = {
            name: value
            for name, value in slots["__globals__"].items()
            if name not in there or isinstance(value, _KINDS_OF_CODE)
        }
    cloudpickle._function_setstate(function, state)


# --- what else has a name in the main program -------------------------------------------------------------------------


def _has_a_name(thing: Any) -> bool:
    """Whether a thing can be found by its name everywhere."""
    found = cloudpickle._lookup_module_and_qualname(thing, getattr(thing, "__qualname__", None) or thing.__name__)
    return found is not None and not cloudpickle._is_registered_pickle_by_value(found[0])


def _reduce_cached_function(function: Any) -> Any:
    if _has_a_name(function):
        return function.__reduce__()
    kept = function.cache_parameters()
    return make_cached_function, (function.__wrapped__, kept["maxsize"], kept["typed"]), vars(function).copy()


def make_cached_function(function: Any, size_max: int | None, typed: bool) -> Any:
    """An empty cache before a function."""
    return functools.lru_cache(size_max, typed)(function)


def _reduce_cached_property(cached: Any) -> Any:
    """Without the lock that it has before Python 3.12."""
    return functools.cached_property, (cached.func,), {k: v for k, v in vars(cached).items() if k != "lock"}


def _reduce_new_type(kind: Any) -> Any:
    if _has_a_name(kind):
        return kind.__reduce__()
    return typing.NewType, (kind.__name__, kind.__supertype__), {"__module__": kind.__module__}


def _reduce_type_parameter(parameter: Any) -> Any:
    return parameter.__name__ if _has_a_name(parameter) else (type(parameter), (parameter.__name__,))


def _reduce_type_alias(alias: Any) -> Any:
    if _has_a_name(alias):
        return alias.__name__
    return make_type_alias, (alias.__name__, alias.__value__, alias.__type_params__)


def make_type_alias(name: str, value: Any, parameters: tuple[Any, ...]) -> Any:
    """What `type name[parameters] = value` makes, since Python 3.12."""
    kind: Any = getattr(typing, "TypeAliasType")  # noqa: B009
    return kind(name, value, type_params=parameters)


def _reduce_weak_dict(weak: Any) -> Any:
    return type(weak), (dict(weak),)


TABLE: dict[type, Callable[[Any], Any]] = {
    type(functools.lru_cache(_reduce_weak_dict)): _reduce_cached_function,
    functools.cached_property: _reduce_cached_property,
    typing.NewType: _reduce_new_type,
    typing.ParamSpec: _reduce_type_parameter,
    typing.TypeVarTuple: _reduce_type_parameter,
    weakref.WeakKeyDictionary: _reduce_weak_dict,
    weakref.WeakValueDictionary: _reduce_weak_dict,
}
"""Reducers of ours for types whose own ones fail, or give a name that no other process knows."""
if hasattr(typing, "TypeAliasType"):
    TABLE[typing.TypeAliasType] = _reduce_type_alias
