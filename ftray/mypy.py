"""A mypy plugin that types `.remote` beyond what Python's types can express.

    [tool.mypy]
    plugins = ["ftray.mypy"]

mypy ignores a class decorator's return type, so without the plugin it flags `Class.remote`. With it, `Class.remote` and
handle methods have exact types, and any positional or keyword argument of `.remote` may be a reference.

Role: mypy hooks, never called at run time. Rule: where a type is unknown, any type is accepted.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from mypy.checker import TypeChecker
from mypy.errorcodes import ATTR_DEFINED, OPERATOR
from mypy.nodes import ARG_STAR, ARG_STAR2, TypeInfo
from mypy.plugin import AttributeContext, ClassDefContext, FunctionContext, Plugin
from mypy.plugins.common import add_attribute_to_class
from mypy.types import (
    AnyType,
    CallableType,
    FunctionLike,
    Instance,
    Overloaded,
    Parameters,
    ParamSpecType,
    Type,
    TypeOfAny,
    UnionType,
    UnpackType,
    get_proper_type,
)

REMOTE = "ftray.api.remote_function.remote"
FUNCTION = "ftray.api.task_function.RemoteFunction"
CLASS = "ftray.api.actor.ActorClass"
HANDLE = "ftray.api.actor_handles.ActorHandle"
METHOD = "ftray.api.actor_handles.ActorMethod"
REFERENCE = "ftray.owner.shell.objects.refs.ObjectRef"

MARK = "ftray"
"""Key in the metadata of a decorated class."""
ADDED = ("remote", "options", "bind", "__wrapped__")
EVERY_ACTORS = ("__ftray_", "__ray_")
"""Prefixes of the methods that every actor has."""


def plugin(version: str) -> type[Plugin]:
    """The entry point for mypy."""
    return FtrayPlugin


class FtrayPlugin(Plugin):
    def get_class_decorator_hook(self, fullname: str) -> Callable[[ClassDefContext], None] | None:
        return _decorated if fullname == REMOTE else None

    def get_function_hook(self, fullname: str) -> Callable[[FunctionContext], Type] | None:
        if fullname == REMOTE:
            return self._made_remote
        return _instance if self._is_decorated(fullname) else None

    def get_class_attribute_hook(self, fullname: str) -> Callable[[AttributeContext], Type] | None:
        owner, _, name = fullname.rpartition(".")
        return partial(self._of_class, name) if name in ADDED and self._is_decorated(owner) else None

    def get_attribute_hook(self, fullname: str) -> Callable[[AttributeContext], Type] | None:
        owner, _, name = fullname.rpartition(".")
        if owner == HANDLE:
            return partial(self._of_handle, name)
        return self._call if name == "remote" and owner in (FUNCTION, CLASS, METHOD) else None

    def _is_decorated(self, fullname: str) -> bool:
        found = self.lookup_fully_qualified(fullname)
        return found is not None and isinstance(found.node, TypeInfo) and MARK in found.node.metadata

    # --- what is decorated -------------------------------------------------------------------------------------------

    def _made_remote(self, context: FunctionContext) -> Type:
        """Types `remote(function)`. For an overloaded function, mypy would use only the first signature."""
        given = [get_proper_type(each) for each in context.arg_types[0]]
        if len(given) == 1 and isinstance(given[0], Overloaded) and not given[0].is_type_obj():
            return self._named(FUNCTION, [_whatever(), _any()])
        return context.default_return_type

    def _of_class(self, name: str, context: AttributeContext) -> Type:
        """Types `Class.remote` and the other attributes that the decorator adds."""
        plain = context.type
        if name == "__wrapped__" or not isinstance(plain, FunctionLike) or not plain.is_type_obj():
            return plain
        parameters = _parameters(plain) if isinstance(plain, CallableType) else _whatever()
        actor = plain.items[0].ret_type
        if name == "remote":
            return self._function(context, name, parameters, self._named(HANDLE, [actor]))
        if name == "bind":
            return _any()
        options = Parameters([_any()], [ARG_STAR2], ["options"])
        return self._function(context, name, options, self._named(CLASS, [actor, parameters]), references=False)

    # --- what is called ----------------------------------------------------------------------------------------------

    def _of_handle(self, name: str, context: AttributeContext) -> Type:
        """Types `handle.name`."""
        handle = context.type
        if not isinstance(handle, Instance) or handle.type.get(name) or name.startswith(EVERY_ACTORS):
            return context.default_attr_type
        actor = get_proper_type(handle.args[0]) if handle.args else None
        api = context.api
        if not isinstance(actor, Instance) or not isinstance(api, TypeChecker):
            return context.default_attr_type
        info = actor.type
        if info.get(name) is None:
            if not info.fallback_to_any and info.get("__getattr__") is None:
                api.fail(f'The actor "{info.name}" has no method "{name}"', context.context, code=ATTR_DEFINED)
            return context.default_attr_type
        method = get_proper_type(api.expr_checker.analyze_external_member_access(name, actor, context.context))
        if not isinstance(method, CallableType) or method.is_type_obj():
            return context.default_attr_type
        return self._named(METHOD, [_parameters(method), method.ret_type])

    def _call(self, context: AttributeContext) -> Type:
        """Types `function.remote`, `method.remote` and `class.remote`, whose result type is already known."""
        call = get_proper_type(context.default_attr_type)
        if isinstance(call, Instance):
            return self._function(context, "remote", call.args[0], call.args[1])
        return call

    def _function(
        self, context: AttributeContext, name: str, parameters: Type, result: Type, *, references: bool = True
    ) -> Type:
        """A function with these parameters, each of which may also be a reference."""
        known = get_proper_type(parameters)
        if not isinstance(known, Parameters):
            known = _whatever()
        types = [self._or_reference(each) for each in known.arg_types] if references else known.arg_types
        function = context.api.named_generic_type("builtins.function", [])
        return CallableType(types, known.arg_kinds, known.arg_names, result, function, name, variables=known.variables)

    def _or_reference(self, parameter: Type) -> Type:
        if isinstance(parameter, UnpackType | ParamSpecType):
            return parameter
        return UnionType.make_union([parameter, self._named(REFERENCE, [parameter])])

    def _named(self, fullname: str, of: list[Type]) -> Instance:
        found = self.lookup_fully_qualified(fullname)
        assert found is not None and isinstance(found.node, TypeInfo), f"ftray.mypy does not fit ftray: {fullname}"
        return Instance(found.node, of)


def _decorated(context: ClassDefContext) -> None:
    """Adds the decorator's attributes to a class. Their types are computed on use."""
    info = context.cls.info
    info.metadata[MARK] = {}
    for name in ADDED:
        if name not in info.names:
            add_attribute_to_class(context.api, context.cls, name, _any(), is_classvar=True)


def _instance(context: FunctionContext) -> Type:
    """Rejects `Class()`."""
    context.api.fail(
        "Actors are not created by calling the class: use its remote() method", context.context, code=OPERATOR
    )
    return context.default_return_type


def _parameters(function: CallableType) -> Parameters:
    return Parameters(function.arg_types, function.arg_kinds, function.arg_names, variables=function.variables)


def _whatever() -> Parameters:
    return Parameters([_any(), _any()], [ARG_STAR, ARG_STAR2], [None, None], is_ellipsis_args=True)


def _any() -> AnyType:
    return AnyType(TypeOfAny.special_form)
