"""Pickles and restores functions and classes that are sent by value.

Role: shell, called by the pickler and by its pickles. cloudpickle does the basic work. This module adds:

- A class defined in this process is unchanged when it comes back in a value, and its instances belong to that same
  class. (cloudpickle would overwrite its methods and attributes with the copies.)
- A class has its slots, fields or members (`class_skeletons.py`), and all its attributes in their order.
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

import abc
import annotationlib
import collections.abc
import copyreg
import dataclasses
import dis
import functools
import inspect
import numbers
import sys
import typing
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from types import CodeType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any

import msgspec
from cloudpickle import cloudpickle

from ftray.base import system
from ftray.base.pickled_names import stable_name
from ftray.base.serialization import class_identity
from ftray.base.serialization.class_skeletons import (
    hook_of,
    is_importable,
    remedy_for,
    skeleton_of,
    slots_of,
    struct_annotations,
)
from ftray.base.serialization.deferred_names import annotations_of
from ftray.base.serialization.foreign_code import PYTHON_MINOR, has_disarmed, runnable
from ftray.base.serialization.instructions import codes_of
from ftray.base.serialization.reached_code import closure_values
from ftray.base.serialization.reductions import PROTOCOL
from ftray.base.serialization.sources import learn, source_of
from ftray.base.wire.user_signals import raised_by_handler
from ftray.exceptions import SerializationError

_received_classes: weakref.WeakKeyDictionary[type, int] = weakref.WeakKeyDictionary()
"""Classes that were not defined in this process, and how often their attributes have been set."""
lacking_slots: set[int] = set()
"""The ids of the received classes that declare slots, and have a `__dict__` instead: those of pickles from before
0.4.0, and enums."""
_making = system.RLock()
"""Held while a class is created."""


class _State:
    modules: dict[str, dict[str, Any]] | None = None
    """The global variables of each module, once `share_globals` was called."""
    arrived: list[type] | None = None
    """None outside `noting_arrivals`."""
    is_kept: Callable[[type], bool] | None = None


_state = system.process_local(_State)

_ID_AT = {cloudpickle._make_skeleton_class: 4, cloudpickle._make_skeleton_enum: 5}
"""cloudpickle's makers of classes, with the argument index of the id by which it tracks a class across processes."""
_ALIAS_VALUE = "_ftray_value"
SOURCE = "_ftray_source"
"""The key of the source in a function's state."""
_KINDS_OF_CODE = (FunctionType, type, ModuleType, staticmethod, classmethod, property)


def reduced(parts: Any, thing: Any, left_out: tuple[tuple[str, str], ...] = ()) -> Any:
    """Adapts cloudpickle's reduction of a function or class to use our restore functions. `left_out` is that of
    `WithReducer`."""
    if type(parts) is not tuple or len(parts) < 3:
        return parts  # pickled by name
    make, arguments, state = parts[:3]
    if make is cloudpickle._make_function:
        _add_for_inner_code(thing, state[1])
        for module, name in left_out:
            if thing.__globals__.get("__name__") == module:
                state[1]["__globals__"].pop(name, None)
        source = source_of(thing.__code__)
        if source is not None:
            state[1][SOURCE] = source
        return make_function, (*arguments, PYTHON_MINOR), state, None, None, set_function_state
    if make in _ID_AT:
        skeleton = (make, arguments) if _is_old_copy(thing) else skeleton_of(thing)
        return make_class, skeleton, _class_state(thing, state[0]), None, None, set_class_state
    return parts


def named(parts: Any, thing: Any) -> Any:
    """Like `reduced`, but for digests: it cannot be loaded. A function counts with its code and its captured values.

    Attributes count only if a task may have made the definition. Those of any other depend on the worker's past."""
    name = f"{thing.__module__}:{thing.__qualname__}"
    is_local = "<" in thing.__qualname__
    if type(thing) is FunctionType:
        values = thing.__closure__, thing.__defaults__, thing.__kwdefaults__, vars(thing) if is_local else None
        return str, (name + class_identity.text_of_constant(thing.__code__),), values
    if not is_local or thing in _received_classes or len(parts) < 3:
        return str, (name,)
    attributes = sorted(parts[2][0].items())  # Libraries keep their bookkeeping in private ones.
    return str, (name,), [(key, value) for key, value in attributes if key[0] != "_" or type(value) is FunctionType]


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
    used = [*variables.values(), *closure_values(function)]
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
        for each in codes_of(code):
            names.update(dict.fromkeys(each.co_names))
            if not each.co_flags & inspect.CO_OPTIMIZED:  # the body of a class
                steps = dis.get_instructions(each)
                read.update({step.argval: None for step in steps if step.opname in _READS and step.argval[:2] != "__"})
        self.co_names = tuple(names)
        self.read = tuple(read)
        """Names that class bodies read, local or global."""


_inner: weakref.WeakKeyDictionary[CodeType, _InnerCode] = weakref.WeakKeyDictionary()
_READS = frozenset(("LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"))


# --- classes ----------------------------------------------------------------------------------------------------------


def _is_old_copy(kind: type) -> bool:
    """Whether the class was loaded from a stored pickle that has no description of its slots."""
    return id(kind) in lacking_slots and not issubclass(kind, Enum)


def _class_state(kind: type, found: dict[str, Any]) -> tuple[Any, ...]:
    """The argument of `set_class_state`. `found` are the attributes as cloudpickle would send them.

    An attribute may contain instances of the class, as in a table of constants. Loading them needs the methods, so two
    `_Preset`s come first."""
    if issubclass(kind, Enum):
        attributes = {name: value for name, value in found.items() if name not in kind.__members__}
        attributes.update((name, vars(kind)[name]) for name in ("_new_member_", "_use_args_"))
        return attributes, _member_attributes(kind)
    attributes = _attributes_of(kind, found)
    first = {name: attributes[name] for name in _FOR_INSTANCES if name in attributes}
    code = {
        name: value
        for name, value in attributes.items()
        if name not in first and name != "__slots__" and (_is_special(name) or isinstance(value, _KINDS_OF_CODE))
    }
    abcs = _standard_registrations(abc.get_cache_token()).get(weakref.ref(kind), ())
    return *(_Preset(kind, each) for each in (first, code) if each), abcs, attributes, {}


def _attributes_of(kind: type, found: dict[str, Any]) -> dict[str, Any]:
    """A class's attributes in their order. cloudpickle sorts them, and omits those that any base has too."""
    own = dict(vars(kind))
    slots = slots_of(kind)
    attributes = {
        "".join(name): found.get(name, value)  # Whether a name is interned must not show in the pickle.
        for name, value in own.items()
        if name not in slots and name not in _NOT_SENT and (name in found or not _can_inherit(kind, name, value))
    }
    if kind.__qualname__ != kind.__name__:
        attributes["__qualname__"] = kind.__qualname__
    if "__slots__" in own:
        attributes["__slots__"] = tuple(slots) if isinstance(own["__slots__"], Iterator) else own["__slots__"]
    if issubclass(kind, msgspec.Struct):
        attributes["__annotations__"] = struct_annotations(kind)
        for name in _OF_STRUCT_SKELETONS:
            attributes.pop(name, None)
    elif own.get("__annotate_func__") is not None:  # Annotations are evaluated on access.
        attributes["__annotations__"] = annotations_of(kind)
    if "__firstlineno__" in attributes:  # Setting `__module__` deletes it, so its place would vary between the copies.
        attributes["__firstlineno__"] = attributes.pop("__firstlineno__")
    return attributes


def _can_inherit(kind: type, name: str, value: Any) -> bool:
    """Whether an attribute is left to a base. An ordinary one is left only to an importable base, whose own object it
    has to be."""
    base = next((each for each in kind.__mro__[1:] if name in vars(each)), None)
    if base is None or vars(base)[name] is not value:
        return False
    return _is_special(name) or (type(value) not in _SCALARS and is_importable(base))


def _is_special(name: str) -> bool:
    return name[:2] == name[-2:] == "__"


@functools.lru_cache(maxsize=1)
def _standard_registrations(cache_token: object) -> dict[weakref.ref[type], tuple[Any, ...]]:
    """The standard abstract classes with which each class is registered. A registration changes the token."""
    found: dict[weakref.ref[type], tuple[Any, ...]] = {}
    for abstract in (getattr(module, name) for module in (collections.abc, numbers) for name in module.__all__):
        for registered in abc._get_dump(abstract)[0]:  # type: ignore[attr-defined]
            found[registered] = (*found.get(registered, ()), abstract)
    return found


_FOR_INSTANCES = ("__hash__", "__eq__", "__setstate__", "__dataclass_fields__")
_NOT_SENT = frozenset(("__dict__", "__weakref__", "__annotate_func__", "__msgspec_cache__"))
_OF_STRUCT_SKELETONS = ("__struct_fields__", "__struct_encode_fields__", "__struct_defaults__", "__match_args__")
_SCALARS = frozenset((type(None), bool, int, float, str, bytes))


class _Preset:
    """Sets attributes of a class when it is unpickled."""

    def __init__(self, kind: type, attributes: dict[str, Any]) -> None:
        self._arguments = kind, attributes

    def __reduce__(self) -> Any:
        return preset_class, self._arguments


def _member_attributes(kind: type[Enum]) -> dict[str, dict[str, Any]]:
    """The attributes that `__init__` or `__new__` has set, by member."""
    slot_names = [name for each in kind.__mro__ for name in slots_of(each) if not _is_special(name)]
    if getattr(kind, "__slots__", ()):
        slot_names += copyreg._slotnames(kind)  # type: ignore[attr-defined]
    found = {}
    for name, member in kind.__members__.items():
        own = {key: value for key, value in vars(member).items() if key not in _OF_MEMBERS}
        own.update((key, getattr(member, key)) for key in slot_names if hasattr(member, key))
        if own and member.name == name:
            found[name] = own
    return found


_OF_MEMBERS = frozenset(("_value_", "_name_", "__objclass__", "_sort_order_"))


@stable_name
def make_class(make: Callable[..., type], arguments: tuple[Any, ...]) -> type:
    """The matching class of this process, or a new one whose attributes are set afterwards.

    Skips `__init_subclass__` of bases sent by value. It ran where the class was defined, its arguments are lost, and
    its effects are among the attributes. Raises SerializationError if the class cannot be made.
    """
    class_id = arguments[_ID_AT.get(make, 1)]
    name = arguments[1 if make in _ID_AT else 3]
    if (known := class_identity.find(class_id, name)) is not None:
        return known
    with _making:
        hooks = [
            (base, vars(base)["__init_subclass__"])
            for base in dict.fromkeys(base for each in _classes_in(arguments) for base in each.__mro__)
            if "__init_subclass__" in vars(base) and not is_importable(base)
        ]
        try:
            for base, _ in hooks:
                hook_of(type(base), "__delattr__")(base, "__init_subclass__")
            with _naming_failures(name):
                made: type = cloudpickle._lookup_class_or_track(class_id, make(*arguments))
        finally:
            for base, hook in hooks:
                _set_attributes(base, {"__init_subclass__": hook})
    _received_classes.setdefault(made, 0)
    return made


@contextmanager
def _naming_failures(name: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if raised_by_handler(error):
            raise
        raise SerializationError(
            f"the class {name} was sent by value, and cannot be rebuilt here: {error!r}. {remedy_for(name)}"
        ) from error


def _classes_in(arguments: tuple[Any, ...]) -> list[type]:
    """The bases among the arguments of a cloudpickle class factory. Generic aliases map to their classes."""
    bases = next(each for each in arguments if type(each) is tuple)
    plain = [getattr(each, "__origin__", each) for each in bases]
    return [each for each in plain if isinstance(each, type)]


def _set_attributes(made: type, attributes: dict[str, Any]) -> None:
    assign = hook_of(type(made), "__setattr__")
    with _naming_failures(made.__name__):
        for name, value in attributes.items():
            if name == "_abc_impl":
                for subclass in value:
                    abc.ABCMeta.register(made, subclass)  # type: ignore[arg-type]
            else:
                assign(made, name, value)
        if "__firstlineno__" in attributes:  # Setting `__module__` deletes it.
            assign(made, "__firstlineno__", attributes["__firstlineno__"])


@stable_name
def preset_class(made: type, attributes: dict[str, Any]) -> None:
    """Sets some attributes of a class that is arriving for the first time, before the others are loaded."""
    if _received_classes.get(made) == 0:
        _set_attributes(made, attributes)


@stable_name
def set_class_state(made: type, state: Any) -> None:
    """Sets a class's attributes to the sender's, unless it was defined here, is kept, or would lose working methods.

    With shared globals, an existing class's variables keep their values in this process.
    """
    arrivals = _received_classes.get(made)
    if arrivals is None or (_state.arrived is None and _state.is_kept is not None and _state.is_kept(made)):
        return
    *earlier, attributes, members = state
    if arrivals and has_disarmed(attributes.values()):
        return
    lacks_slots = "__slots__" in attributes and "__slots__" not in vars(made)
    if earlier and not arrivals:
        for abstract in earlier[-1]:
            abstract.register(made)
        for name in attributes:
            if name in vars(made) and not _is_special(name) and isinstance(attributes[name], _KINDS_OF_CODE):
                hook_of(type(made), "__delattr__")(made, name)  # It is set again in its place in the order.
    if arrivals and _state.modules is not None:
        there = vars(made)
        attributes = {
            name: value
            for name, value in attributes.items()
            if name not in there or name == "_abc_impl" or isinstance(value, _KINDS_OF_CODE)
        }
    _set_attributes(made, attributes)
    for name, own in members.items():
        member: Any = made[name]  # type: ignore[index]
        for key, value in own.items():
            if type(inspect.getattr_static(made, key, None)) is MemberDescriptorType:
                object.__setattr__(member, key, value)
            else:
                member.__dict__[key] = value
    _received_classes[made] = arrivals + 1
    if _state.arrived is not None:
        _state.arrived.append(made)
    if lacks_slots and not issubclass(made, (tuple, BaseException)):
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


def keep_classes(is_kept: Callable[[type], bool]) -> None:
    """Makes these classes keep their attributes when they arrive outside `noting_arrivals`, as inside a value."""
    _state.is_kept = is_kept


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


def received_definition(name: str) -> Any:
    """With shared globals: the main program's global or class that has arrived under a name. Raises AttributeError."""
    classes = {each.__qualname__: each for each in list(_received_classes) if each.__module__ == "__main__"}
    known = classes | (_state.modules or {}).get("__main__", {})
    if name not in known or _is_special(name):
        raise AttributeError(f"module '__main__' has no attribute {name!r} in this worker")
    return known[name]


@stable_name
def make_function(
    code: CodeType, variables: dict[str, Any], name: Any, defaults: Any, closure: Any, python_minor: int | None = None
) -> Any:
    """A function whose attributes and global variables are set afterwards."""
    if _state.modules is not None:
        module = variables.get("__name__")
        if module is not None:
            variables = _state.modules.setdefault(module, variables)
    return cloudpickle._make_function(runnable(code, python_minor), variables, name, defaults, closure)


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


def _reduce_new_type(kind: Any) -> Any:
    if _is_importable(kind):
        return kind.__reduce__()
    return typing.NewType, (kind.__name__, kind.__supertype__), {"__module__": kind.__module__}


def _reduce_type_parameter(parameter: Any) -> Any:
    return parameter.__name__ if _is_importable(parameter) else (type(parameter), (parameter.__name__,))


def _reduce_type_alias(alias: Any) -> Any:
    if _is_importable(alias):
        return alias.__name__
    value = annotationlib.call_evaluate_function(alias.evaluate_value, annotationlib.Format.FORWARDREF)
    state = value, alias.__type_params__
    return make_empty_alias, (alias.__name__, alias.__type_params__), state, None, None, fill_alias


@stable_name
def make_type_alias(name: str, value: Any, parameters: tuple[Any, ...]) -> Any:
    """The equivalent of `type name[parameters] = value`, for pickles from before 0.4.0."""
    kind: Any = typing.TypeAliasType
    return kind(name, value, type_params=parameters)


@stable_name
def make_empty_alias(name: str, parameters: tuple[Any, ...]) -> Any:
    """An alias whose value is set afterwards, since that may contain the alias. Only the statement `type` makes one."""
    stars = {typing.ParamSpec: "**", typing.TypeVarTuple: "*"}
    declared = ", ".join(stars.get(type(each), "") + each.__name__ for each in parameters)
    variables: dict[str, Any] = {"__name__": "__main__"}
    exec(f"type {name}{declared and f'[{declared}]'} = {_ALIAS_VALUE}", variables)
    return variables[name]


@stable_name
def fill_alias(alias: Any, state: tuple[Any, tuple[Any, ...]]) -> None:
    """The statement has made new type parameters, which replace those in the value."""
    value, parameters = state
    own = {old: new for old, new in zip(parameters, alias.__type_params__) if type(old) is typing.TypeVar}
    if own and (used := getattr(value, "__parameters__", ())) and own.keys() >= set(used):
        value = value[tuple(own[each] for each in used)]
    alias.evaluate_value.__globals__[_ALIAS_VALUE] = value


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


def _reduce_missing(marker: Any) -> Any:
    """A field without a default is recognised by the identity of this marker."""
    return (getattr, (dataclasses, "MISSING")) if marker is dataclasses.MISSING else marker.__reduce_ex__(PROTOCOL)


def _reduce_weak_dict(weak: Any) -> Any:
    return type(weak), (dict(weak),)


TABLE: dict[type, Callable[[Any], Any]] = {
    type(functools.lru_cache(_reduce_weak_dict)): _reduce_cached_function,
    type(dataclasses.MISSING): _reduce_missing,
    typing.NewType: _reduce_new_type,
    typing.ParamSpec: _reduce_type_parameter,
    typing.TypeAliasType: _reduce_type_alias,
    typing.TypeVarTuple: _reduce_type_parameter,
    weakref.WeakKeyDictionary: _reduce_weak_dict,
    weakref.WeakValueDictionary: _reduce_weak_dict,
}
"""Reducers for types whose own reducers fail, or give a name that no other process knows."""
