"""Describes and rebuilds the skeleton of a class that is sent by value: all that has to be known when it is created.

Role: shell, for `by_value.py`, which sets the attributes afterwards, because they may refer to the class. cloudpickle's
skeleton is an empty class. These also have the slots, the members of an enum, and the fields of a `msgspec.Struct`.

Rules:
- A metaclass that is sent by value does not run again. It ran where the class was defined, its arguments are lost, and
  its effects are among the attributes. An importable metaclass runs with an empty class body.
- A class is refused if a compiled metaclass keeps state for it that is not rebuilt here.

Rejected: running the class statement again (its source may be gone, and it may have side effects); refusing all
compiled metaclasses (subclasses of torch's and pybind11's classes arrive whole).
"""

from __future__ import annotations

import annotationlib
import gc
import inspect
import sys
import typing
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from pickle import PicklingError
from types import FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any

import msgspec
from cloudpickle import cloudpickle

from ftray.base.pickled_names import stable_name

Skeleton = tuple[Callable[..., type], tuple[Any, ...]]
"""A function that makes the class, and its arguments: the bases, the class's id, its metaclass, its name, and more."""

_IMMUTABLE_TYPE = 1 << 8
_SIMPLE_MEMBER_TYPES = (object, int, float, str, bytes, tuple)
_STRUCT_OPTIONS = (
    "array_like", "cache_hash", "dict", "eq", "forbid_unknown_fields", "frozen", "gc", "omit_defaults", "order",
    "repr_omit_defaults", "tag_field", "weakref",
)  # fmt: skip


def remedy_for(name: str) -> str:
    return f"Move the class {name} to a module that the workers can import."


def is_importable(thing: Any) -> bool:
    """Whether a class, function or module is pickled by name."""
    return bool(cloudpickle._should_pickle_by_reference(thing))


def skeleton_of(kind: type) -> Skeleton:
    """Raises PicklingError if the class cannot be rebuilt."""
    head = kind.__bases__, cloudpickle._get_or_create_tracker_id(kind), type(kind), kind.__name__
    if issubclass(kind, Enum):
        values = {name: member._value_ for name, member in kind.__members__.items()}
        return make_enum, (*head, values, _contents_of(kind), getattr(kind, "_boundary_", None))
    own = vars(kind)
    body = {name: own[name] for name in ("__module__", "__orig_bases__") if name in own}
    if isinstance(own.get("__dict__"), property):
        body["__dict__"] = own["__dict__"]
    if issubclass(kind, msgspec.Struct):
        body["__qualname__"] = kind.__qualname__
        if hasattr(kind, "__post_init__"):
            body["__post_init__"] = run_post_init
        meta = None if type(kind) is type(msgspec.Struct) else type(kind)  # It has no name before msgspec 0.20.
        return make_struct, (*head[:2], meta, kind.__name__, body, *_struct_parts(kind))
    _check_metaclass(kind)
    if "__slots__" in own and (slots_of(kind) or "__dict__" not in own):
        body["__slots__"] = (*slots_of(kind), *(name for name in ("__dict__", "__weakref__") if name in own))
    return make_plain_class, (*head, body)


def slots_of(kind: type) -> list[str]:
    """The names of a class's own slots, as they are after mangling."""
    return [
        name
        for name, value in vars(kind).items()
        if type(value) is MemberDescriptorType and value.__objclass__ is kind and value.__name__ == name
    ]


# --- metaclasses ------------------------------------------------------------------------------------------------------


def _check_metaclass(kind: type) -> None:
    for meta in inspect.getmro(type(kind))[:-2]:
        if meta.__flags__ & _IMMUTABLE_TYPE and (not is_importable(meta) or _keeps_state(meta, kind)):
            raise PicklingError(f"the compiled metaclass {meta.__name__} keeps state that cannot be sent")


def _keeps_state(meta: type, kind: type) -> bool:
    """Whether a compiled metaclass has a field in which the class differs from its base."""
    fields = [name for name, each in vars(meta).items() if type(each) in (MemberDescriptorType, GetSetDescriptorType)]
    fields = [name for name in fields if not hasattr(type, name)]
    base = next((each for each in kind.__bases__ if isinstance(each, meta)), None)
    return any(getattr(kind, name, None) != getattr(base, name, None) for name in fields)


def hook_of(meta: type, name: str) -> Any:
    """A metaclass's method for creating or changing a class, without the overrides that must not run again."""
    return next(getattr(each, name) for each in meta.__mro__ if name in vars(each) and _must_run(each, name))


def _must_run(meta: type, name: str) -> bool:
    """A method that is sent by value runs only if it uses a library, which may have to hear of the class here too."""
    if meta.__flags__ & _IMMUTABLE_TYPE or is_importable(meta):
        return True
    method = getattr(meta, name)
    if type(method) is not FunctionType or name in ("__setattr__", "__delattr__"):
        return False
    return any(_is_of_a_library(method.__globals__.get(each)) for each in method.__code__.co_names)


def _is_of_a_library(thing: Any) -> bool:
    if not isinstance(thing, ModuleType | FunctionType | type) or not is_importable(thing):
        return False
    module = thing.__name__ if isinstance(thing, ModuleType) else thing.__module__
    return module == "copyreg" or module.partition(".")[0] not in sys.stdlib_module_names


def _create(meta: type, name: str, bases: tuple[type, ...], body: dict[str, Any], **options: Any) -> type:
    """Does what a class statement does, with `hook_of`."""
    namespace = hook_of(meta, "__prepare__")(name, bases, **options)
    for key, value in body.items():
        namespace[sys.intern(key)] = value
    made: type = hook_of(meta, "__new__")(meta, name, bases, namespace, **options)
    hook_of(meta, "__init__")(made, name, bases, namespace, **options)
    return made


@stable_name
def make_plain_class(bases: tuple[type, ...], class_id: str, meta: type, name: str, body: dict[str, Any]) -> type:
    if meta.__name__ == "_TypedDictMeta":  # It rejects the bases that it has given the class.
        return type.__new__(meta, name, bases, body)
    return _create(meta, name, bases, body)


# --- enums ------------------------------------------------------------------------------------------------------------


def _contents_of(kind: Any) -> list[tuple[Any, ...]] | None:
    """For each member, the arguments from which its data type makes it. None if its value serves as these."""
    data_type = kind._member_type_
    members = kind.__members__.values()
    if data_type in _SIMPLE_MEMBER_TYPES and getattr(kind._new_member_, "__module__", None) in (None, "enum"):
        return None
    if hasattr(data_type, "__getnewargs__"):
        return [data_type.__getnewargs__(each) for each in members]
    if data_type.__new__ is object.__new__:
        return [() for _ in members]
    if data_type.__init__ is object.__init__ and data_type.__reduce__ is not object.__reduce__:
        return [data_type.__reduce__(each)[1] for each in members]
    return None


@stable_name
def make_enum(
    bases: tuple[type, ...],
    class_id: str,
    meta: type,
    name: str,
    values: dict[str, Any],
    contents: list[tuple[Any, ...]] | None,
    boundary: Any,
) -> type:
    """An enum whose members lack only their attributes. With `contents`, no constructor of the program runs."""
    factory: Any = type(bases[-1])
    body = hook_of(factory, "__prepare__")(name, bases)
    if contents is not None:
        ahead = zip(values.values(), contents, strict=True)

        def new_member(kind: Any, *_: Any) -> Any:
            value, arguments = next(ahead)
            member = kind._member_type_.__new__(kind, *arguments)
            object.__setattr__(member, "_value_", value)
            return member

        body["__new__"] = new_member
        body["__init__"] = lambda *_: None
    for key, value in values.items():
        body[key] = value
    options = {} if boundary is None else {"boundary": boundary}
    made: type = hook_of(factory, "__new__")(meta, name, bases, body, **options)
    if contents is not None:
        type.__delattr__(made, "__init__")
        type.__delattr__(made, "__new_member__")
    return made


# --- structs ----------------------------------------------------------------------------------------------------------


def _struct_parts(kind: Any) -> tuple[dict[str, dict[str, Any]], dict[str, Any], tuple[Any, ...]]:
    """The arguments of `msgspec.field` for the class's own fields, the class's options, and its `_outline`."""
    names = kind.__struct_fields__
    encoded = dict(zip(names, kind.__struct_encode_fields__, strict=True))
    defaults = dict(zip(reversed(names), reversed(kind.__struct_defaults__)))
    fields: dict[str, dict[str, Any]] = {}
    for name in filter(encoded.__contains__, struct_annotations(kind)):
        fields[name] = {"name": encoded[name]}
        default = defaults.get(name, msgspec.NODEFAULT)
        if type(default).__name__ == "Factory" and type(default).__module__.startswith("msgspec"):
            fields[name]["default_factory"] = default.factory
        elif default is not msgspec.NODEFAULT:
            fields[name]["default"] = default
    config = kind.__struct_config__
    options = {name: getattr(config, name) for name in _STRUCT_OPTIONS}
    options["kw_only"] = not any(name in kind.__match_args__ for name in fields)
    return fields, options | _naming_rules(kind), _outline(kind)


def _naming_rules(kind: Any) -> dict[str, Any]:
    """The options `tag` and `rename` as they were given, which subclasses inherit. msgspec shows only their results,
    but lists them for the garbage collector: behind three tuples, and before `__post_init__` and the attributes."""
    tag = kind.__struct_config__.tag
    post_inits = getattr(kind, "__post_init__", None), run_post_init
    given = []
    for each in gc.get_referents(kind)[3:5]:
        is_namespace = type(each) is dict and "__slots__" in each
        if each in post_inits or is_namespace or not (callable(each) or isinstance(each, int | str | Mapping)):
            break
        given.append(each)
    rules: dict[str, Any] = {"tag": tag is not None}
    if tag is not None and given and (isinstance(given[0], int) or given[0] == tag or callable(given[0])):
        rules["tag"] = given.pop(0)
    if given:
        rules["rename"] = given[0]
    return rules


def _outline(kind: Any) -> tuple[Any, ...]:
    return kind.__struct_config__.tag, kind.__struct_fields__, kind.__struct_encode_fields__, kind.__match_args__


def struct_annotations(kind: type) -> dict[str, Any]:
    """A struct's own annotations, evaluated if possible, because the receiver lacks the globals that they name."""
    own = annotationlib.get_annotations(kind, format=annotationlib.Format.FORWARDREF)
    with suppress(Exception):  # Evaluating them runs user code.
        hints = typing.get_type_hints(kind, include_extras=True)
        return {name: hints[name] for name in own}
    return own


@stable_name
def run_post_init(instance: Any) -> None:
    """msgspec keeps the `__post_init__` that a class has when it is created, which is before its methods arrive."""
    if (method := getattr(instance, "__post_init__", None)) is not None:
        method()


@stable_name
def make_struct(
    bases: tuple[type, ...],
    class_id: str,
    meta: type | None,
    name: str,
    body: dict[str, Any],
    fields: dict[str, dict[str, Any]],
    options: dict[str, Any],
    outline: tuple[Any, ...],
) -> type:
    """Raises TypeError if the result differs from the original."""
    meta = meta or type(msgspec.Struct)
    body = {**body, "__annotations__": dict.fromkeys(fields, Any)}
    body.update((field, msgspec.field(**arguments)) for field, arguments in fields.items())
    made = _create(meta, name, bases, body, **options)
    if _outline(made)[0] != outline[0]:  # The tag follows from more than the class's name.
        made = _create(meta, name, bases, body, **{**options, "tag": outline[0]})
    if _outline(made) != outline:
        raise TypeError(f"its copy would have the fields {_outline(made)[1]}")
    if "__post_init__" in body:
        delattr(made, "__post_init__")
    return made
