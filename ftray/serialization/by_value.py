"""Pickles and restores functions and classes that are sent by value.

Role: shell, called by the pickler and by its pickles. cloudpickle does the basic work. This module adds:

- A class defined in this process is unchanged when it comes back in a value, and its instances belong to that same
  class. (cloudpickle would overwrite its methods and attributes with the copies.)
- An instance of a class with `__slots__` loads in the process that has defined the class.
- Nested and local classes keep their qualified names, which `retry_exceptions` matches.
- Enums keep their aliases and member attributes. Cached functions and properties are sent without their caches. Other
  objects that Python would pickle by a name known only to the main program are sent by value too (`TABLE`).
- Submodules named only in an inner function, lambda, comprehension or class body are imported too, and the body of an
  inner class finds its globals.
- Functions with no source file carry their source (`sources.py`).
- `share_globals()`: functions of one module share their globals for the life of this process. Pool processes need this,
  because an initializer sets what the tasks read.

Rejected: patching functions inside cloudpickle (the replacement would itself be pickled by value).
"""

from __future__ import annotations

import copyreg
import dis
import functools
import sys
import typing
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from inspect import CO_OPTIMIZED
from types import CodeType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any

from cloudpickle import cloudpickle

from ftray import system
from ftray.serialization.pickled_names import stable_name
from ftray.serialization.reductions import PROTOCOL
from ftray.serialization.sources import learn, source_of

_received_classes: weakref.WeakKeyDictionary[type, int] = weakref.WeakKeyDictionary()
"""Classes that were not defined in this process, and how often their attributes have been set."""
lacking_slots: set[int] = set()
"""The ids of the received classes that declare slots. cloudpickle's copy of a class has a `__dict__` instead."""
_making = system.RLock()
"""Held while a class is created."""


class _State:
    modules: dict[str, dict[str, Any]] | None = None
    """The global variables of each module, once `share_globals` was called."""
    arrived: list[type] | None = None
    """None outside `noting_arrivals`."""


_state = system.process_local(_State)

_ID_AT = {cloudpickle._make_skeleton_class: 4, cloudpickle._make_skeleton_enum: 5}
"""Argument index of the id by which cloudpickle tracks a class across processes."""
SOURCE = "_ftray_source"
"""The key of the source in a function's state."""
_KINDS_OF_CODE = (FunctionType, type, ModuleType, staticmethod, classmethod, property)


def reduced(parts: Any, thing: Any) -> Any:
    """Adapts cloudpickle's reduction of a function or class to use our restore functions."""
    if type(parts) is not tuple or len(parts) < 3:
        return parts  # pickled by name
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
        if vars(thing).get("__slots__") == ():
            state[0]["__slots__"] = ()  # cloudpickle omits what a base has too.
        for name, value in list(state[0].items()) if "__slots__" in state[0] else ():
            if type(value) is MemberDescriptorType and value.__objclass__ is thing:
                del state[0][name]  # cloudpickle overlooks a slot with a mangled name.
        return make_class, (make, arguments), state, None, None, set_class_state
    return parts


def named(parts: Any, thing: Any) -> Any:
    """Like `reduced`, but for digests: it cannot be loaded. A function counts with its code and its captured values.

    Attributes count only if a task may have made the definition. Those of any other depend on the worker's past."""
    name = f"{thing.__module__}:{thing.__qualname__}"
    is_local = "<" in thing.__qualname__
    if type(thing) is FunctionType:
        values = thing.__closure__, thing.__defaults__, thing.__kwdefaults__, vars(thing) if is_local else None
        return str, (name + _text_of(thing.__code__),), values
    if not is_local or thing in _received_classes or len(parts) < 3:
        return str, (name,)
    attributes = sorted(parts[2][0].items())  # Libraries keep their bookkeeping in private ones.
    return str, (name,), [(key, value) for key, value in attributes if key[0] != "_" or type(value) is FunctionType]


def _text_of(constant: object) -> str:
    """Like `repr`, but without the address of code, and without the order of a set, which depends on hashes."""
    if type(constant) is CodeType:
        return f"{constant.co_code!r}{constant.co_names}({','.join(map(_text_of, constant.co_consts))})"
    if type(constant) is frozenset:
        return repr(sorted(map(_text_of, constant)))
    return repr(constant)


# --- what inner code uses ---------------------------------------------------------------------------------------------


def _add_for_inner_code(function: FunctionType, slots: dict[str, Any]) -> None:
    """Adds what nested code names: cloudpickle looks for `package.submodule` only in a function's own code, and ignores
    globals in class bodies."""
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
    # cloudpickle scans all imported modules for each package, so it gets only those of which the code names a module.
    packages = [
        each
        for each in used
        if isinstance(each, ModuleType) and any(f"{each.__name__}.{name}" in sys.modules for name in inner.co_names)
    ]
    if packages:
        slots["_cloudpickle_submodules"] = cloudpickle._find_imported_submodules(inner, packages)


class _InnerCode:
    """The names used by a function and its nested code. Passed to cloudpickle as a code object."""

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
        """Names that class bodies read, local or global."""


_inner: weakref.WeakKeyDictionary[CodeType, _InnerCode] = weakref.WeakKeyDictionary()
_READS = frozenset(("LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"))


# --- classes ----------------------------------------------------------------------------------------------------------


def _add_members(kind: type[Enum], values: dict[str, Any], attributes: dict[str, Any], slots: dict[str, Any]) -> None:
    """Adds what cloudpickle omits from an enum: aliases, and attributes set by `__init__` or `__new__`."""
    slot_names = copyreg._slotnames(kind) if getattr(kind, "__slots__", ()) else ()  # type: ignore[attr-defined]
    for name, member in kind.__members__.items():
        if name not in values:
            values[name] = member.value
            attributes.pop(name, None)
        own = {key: value for key, value in vars(member).items() if key not in _OF_MEMBERS}
        own.update((key, getattr(member, key)) for key in slot_names if hasattr(member, key))
        if own and member.name == name:
            slots[name] = own


_OF_MEMBERS = frozenset(("_value_", "_name_", "__objclass__", "_sort_order_"))


@stable_name
def make_class(make: Callable[..., type], arguments: tuple[Any, ...]) -> type:
    """The matching class of this process, or a new one whose attributes are set afterwards.

    Skips `__init_subclass__` of bases sent by value. It ran where the class was defined, its arguments are lost, and
    its effects are among the attributes.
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
    _received_classes.setdefault(made, 0)
    return made


def _classes_in(arguments: tuple[Any, ...]) -> list[type]:
    """The bases among the arguments of a cloudpickle class factory. Generic aliases map to their classes."""
    bases = next(each for each in arguments if type(each) is tuple)
    plain = [getattr(each, "__origin__", each) for each in bases]
    return [each for each in plain if isinstance(each, type)]


@stable_name
def set_class_state(made: type, state: Any) -> None:
    """Sets a class's attributes to the sender's, unless it was defined here.

    With shared globals, an existing class's variables keep their values in this process.
    """
    arrivals = _received_classes.get(made)
    if arrivals is None:
        return
    attributes, slots = state
    if arrivals and _state.modules is not None:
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
    _received_classes[made] = arrivals + 1
    if _state.arrived is not None:
        _state.arrived.append(made)
    if not arrivals and "__slots__" in attributes and not issubclass(made, (tuple, BaseException)):
        lacking_slots.add(id(made))
        weakref.finalize(made, lacking_slots.discard, id(made))


def reduce_with_slots(instance: Any) -> Any:
    """Reduces an instance of a class in `lacking_slots` as the original class would, which may have no `__dict__`."""
    kind = type(instance)
    if kind.__dictoffset__ and "__orig_class__" in vars(instance) and not _declares_dict(kind):
        del vars(instance)["__orig_class__"]  # `Box[int]()` sets it only if the instance has room for it.
    parts = instance.__reduce_ex__(PROTOCOL)
    if type(parts) is not tuple or not 3 <= len(parts) <= 5 or type(parts[2]) is not tuple:
        return parts
    if _has_own_state_format(kind):
        return parts
    attributes, slots = parts[2]
    others = {name: value for name, value in (attributes or {}).items() if name not in slots}
    return *parts[:2], (others or None, slots), *parts[3:]


def _declares_dict(kind: type) -> bool:
    """Whether instances have a `__dict__` where the class was defined."""
    return any("__dict__" in vars(each).get("__slots__", vars(each)) for each in kind.__mro__)


def reduce_with_slot_in_tuple(reduce: Callable[[type], Any], kind: Any) -> Any:
    """Reduces a class whose `__slots__` is one name. cloudpickle fails if the class has no attribute of that name, as
    with a private slot or in a copy."""
    with _making:
        name = kind.__slots__
        kind.__slots__ = (name,) if isinstance(name, str) else name
        try:
            return reduce(kind)
        finally:
            kind.__slots__ = name


def _has_own_state_format(kind: type) -> bool:
    """False if Python either makes or restores the state, which is then a pair of attributes and slots."""
    makers = "__getstate__", "__reduce__", "__reduce_ex__"
    return hasattr(kind, "__setstate__") and any(getattr(kind, name) is not getattr(object, name) for name in makers)


def arrivals_of(cls: type) -> int:
    """Returns how often a class has arrived by value. Each arrival replaces its attributes with new copies."""
    return _received_classes.get(cls, 0)


@contextmanager
def noting_arrivals() -> Iterator[list[type]]:
    """Collects the classes that arrive by value meanwhile."""
    outer, _state.arrived = _state.arrived, []
    try:
        yield _state.arrived
    finally:
        _state.arrived = outer


# --- functions --------------------------------------------------------------------------------------------------------


def share_globals() -> None:
    """Makes received functions of one module share their globals until the process exits."""
    if _state.modules is None:
        _state.modules = {}


@stable_name
def make_function(code: CodeType, variables: dict[str, Any], name: Any, defaults: Any, closure: Any) -> Any:
    """A function whose attributes and global variables are set afterwards."""
    if _state.modules is not None:
        module = variables.get("__name__")
        if module is not None:
            variables = _state.modules.setdefault(module, variables)
    return cloudpickle._make_function(code, variables, name, defaults, closure)


@stable_name
def set_function_state(function: Any, state: Any) -> None:
    """Sets a function's attributes and the globals that it uses.

    With shared globals, an existing variable keeps its value. Functions, classes and modules are always overwritten, so
    a redefined function replaces the old one. Copies of an unchanged function share its attributes.
    """
    learn(state[1].pop(SOURCE, None))
    if _state.modules is not None:
        slots = state[1]
        there = function.__globals__
        known = there.get(slots["__qualname__"])
        if type(known) is FunctionType and known.__code__ == function.__code__ and not function.__closure__:
            function.__dict__ = known.__dict__
            state = {name: value for name, value in state[0].items() if name not in known.__dict__}, slots
        slots["__globals__"] = {
            name: value
            for name, value in slots["__globals__"].items()
            if name not in there or isinstance(value, _KINDS_OF_CODE)
        }
    cloudpickle._function_setstate(function, state)


# --- other objects named in the main program --------------------------------------------------------------------------


def _is_importable(thing: Any) -> bool:
    """Whether every process can find the object by name."""
    found = cloudpickle._lookup_module_and_qualname(thing, getattr(thing, "__qualname__", None) or thing.__name__)
    return found is not None and not cloudpickle._is_registered_pickle_by_value(found[0])


def _reduce_cached_function(function: Any) -> Any:
    if _is_importable(function):
        return function.__reduce__()
    kept = function.cache_parameters()
    return make_cached_function, (function.__wrapped__, kept["maxsize"], kept["typed"]), vars(function).copy()


@stable_name
def make_cached_function(function: Any, size_max: int | None, typed: bool) -> Any:
    """Wraps a function in an empty cache."""
    return functools.lru_cache(size_max, typed)(function)


def _reduce_cached_property(cached: Any) -> Any:
    """Omits the lock that it has before Python 3.12."""
    return functools.cached_property, (cached.func,), {k: v for k, v in vars(cached).items() if k != "lock"}


def _reduce_new_type(kind: Any) -> Any:
    if _is_importable(kind):
        return kind.__reduce__()
    return typing.NewType, (kind.__name__, kind.__supertype__), {"__module__": kind.__module__}


def _reduce_type_parameter(parameter: Any) -> Any:
    return parameter.__name__ if _is_importable(parameter) else (type(parameter), (parameter.__name__,))


def _reduce_type_alias(alias: Any) -> Any:
    if _is_importable(alias):
        return alias.__name__
    return make_type_alias, (alias.__name__, alias.__value__, alias.__type_params__)


@stable_name
def make_type_alias(name: str, value: Any, parameters: tuple[Any, ...]) -> Any:
    """The equivalent of `type name[parameters] = value` (Python 3.12+)."""
    kind: Any = getattr(typing, "TypeAliasType")  # noqa: B009
    return kind(name, value, type_params=parameters)


def reduce_random_function(method: Any) -> Any:
    """Names a function like `random.random`, which is a method of its module's hidden generator. With a copy of that
    generator, every worker would draw the same numbers. NotImplemented for anything else."""
    if type(method.__self__).__name__ not in ("Random", "RandomState"):
        return NotImplemented
    function_name = getattr(method, "__name__", "")
    for name in ("random", "numpy.random"):
        module = sys.modules.get(name)
        if module is not None and vars(module).get(function_name) is method:
            return getattr, (module, function_name)
    return NotImplemented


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
"""Reducers for types whose own reducers fail, or give a name that no other process knows."""
if hasattr(typing, "TypeAliasType"):
    TABLE[typing.TypeAliasType] = _reduce_type_alias
