"""The metadata in an actor handle: the methods, their options, and how calls are submitted.

Role: pure. The metadata is derived from the actor's class and options. It is serialized with handles, and stored in the
GCS for lookups by name.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Mapping
from typing import Any

import msgspec

from ftray.api.calls.options import backpressure_limit, exception_names, return_count
from ftray.api.calls.signatures import Arity, signature_of, text_of
from ftray.base.wire.task_messages import TaskOptions

_NOT_CALLED = frozenset(("__annotate_func__", "__class_getitem__", "__deepcopy__", "__del__", "__getattr__"))
"""Special methods that other code probes for on a handle, or that make no sense as remote calls. (The first one
computes the class's annotations.)"""
_FIELDS_OF_OPTIONS = {
    "accept_differences": "accept_differences",
    "checkpoint": "checkpoint",
    "concurrency_group": "group",
    "idempotent": "idempotent",
    "max_task_retries": "max_task_retries",
    "name": "name",
    "read_only": "read_only",
}
"""The options that need no conversion -> their fields in `MethodFacts`."""


class MethodFacts(msgspec.Struct, array_like=True, frozen=True):
    """The `@ftray.method` options of one method."""

    num_returns: int = 1
    group: str = ""
    """The concurrency group; empty for the default group."""
    max_task_retries: int | None = None
    """The method's retry limit; None selects the actor's."""
    retry_exceptions: bool | tuple[str, ...] = False
    name: str = ""
    """The name used in errors instead of `Class.method`."""
    ahead_max: int | None = None
    """For a generator: the maximum number of unread items (0: no limit). None uses the cluster's setting."""
    takes: str = ""
    """The signature without `self`, as text (`signatures.py`); empty if unknown."""
    read_only: bool = False
    """The method is declared not to change the state. False in the handles of earlier releases."""
    accept_differences: bool = False
    retry_delay_s: float = 0.0
    checkpoint: bool = False
    idempotent: bool = False

    def with_options(self, options: Mapping[str, Any]) -> MethodFacts:
        """Returns a copy with the valid options of `ftray.method` or `.options()` applied. None leaves one as it is."""
        changes = {field: options[name] for name, field in _FIELDS_OF_OPTIONS.items() if options.get(name) is not None}
        if options.get("num_returns") is not None:
            changes["num_returns"] = return_count(options, None)
        if options.get("retry_exceptions") is not None:
            changes["retry_exceptions"] = exception_names(options["retry_exceptions"])
        if options.get("retry_delay_s") is not None:
            changes["retry_delay_s"] = float(options["retry_delay_s"])
        if (ahead_max := backpressure_limit(options, -1)) >= 0:
            changes["ahead_max"] = ahead_max
        return msgspec.structs.replace(self, **changes)

    def task_options(self, default_ahead_max: int, labels: tuple[tuple[str, str], ...]) -> TaskOptions:
        """Returns the options that the method's calls share. `labels` are those of the actor."""
        ahead_max = default_ahead_max if self.ahead_max is None else self.ahead_max
        return TaskOptions(
            name=self.name,
            retry_exceptions=self.retry_exceptions,
            retry_delay_s=self.retry_delay_s,
            ahead_max=ahead_max if self.num_returns < 0 else 0,
            concurrency_group=self.group,
            labels=labels,
            accept_differences=self.accept_differences,
        )


class HandleFacts(msgspec.Struct, array_like=True, frozen=True):
    """The metadata shared by all handles of one actor."""

    class_name: str
    methods: dict[str, MethodFacts]
    max_task_retries: int = 0
    max_pending_calls: int = -1
    groups: tuple[str, ...] = ()
    out_of_order: bool = False
    durable: bool = False
    is_internal: bool = False
    """Whether ftray makes the actor's calls, so that a user cannot give them options."""
    checkpoints: bytes = b""
    """The actor's key, if the results of some methods are stored (`api/checkpoints/methods.py`)."""
    concurrency: int = 1
    """How many calls run at once, in all groups together."""
    group_limits: dict[str, int] = {}


class NamedFacts(msgspec.Struct, array_like=True, frozen=True):
    """The data needed to build a handle from an actor's name."""

    owner_endpoint: str
    facts: HandleFacts
    handle_owner: bytes = b""
    """The process that counts the actor's handles, if that is not the actor's owner."""


class ClassFacts:
    """The result of inspecting a class, cached for all actors that this process creates from it."""

    def __init__(self, cls: type) -> None:
        self._cls = cls
        self._members = inspect.getmembers(cls, callable)
        self.asynchronous = any(
            inspect.iscoroutinefunction(member) or inspect.isasyncgenfunction(member) for _, member in self._members
        )
        """Whether this is an async actor: some method is a coroutine function or an async generator."""

    @functools.cached_property
    def methods(self) -> dict[str, MethodFacts]:
        """The remotely callable methods."""
        return _method_table(self._cls, self._members)

    @functools.cached_property
    def checkpointed(self) -> dict[str, MethodFacts]:
        """The methods with `checkpoint=True`."""
        return {name: facts for name, facts in self.methods.items() if facts.checkpoint}

    @functools.cached_property
    def arity(self) -> Arity:
        """The constructor's arity."""
        return Arity(signature_of(self._cls))


def _method_table(cls: type, members: list[tuple[str, Any]]) -> dict[str, MethodFacts]:
    """Returns the callable methods of a class, including inherited ones and special methods that it defines."""
    table = {}
    for name, member in members:
        if name.startswith("__") and name.endswith("__") and name != "__call__":
            if hasattr(object, name) or name in _NOT_CALLED:
                continue
        takes = _signature_text(defined_as(cls, name), member)
        defaults = MethodFacts(num_returns=return_count({}, member), takes=takes)
        options = getattr(member, "__ftray_method_options__", None)
        table[name] = defaults.with_options(options) if options else defaults
    return table


def defined_as(cls: type, name: str) -> Any:
    """Returns the raw, unbound attribute from the class or the first base that defines it."""
    for base in cls.__mro__:
        if name in base.__dict__:
            return base.__dict__[name]
    return None


def needs_instance(defined: Any, member: Any) -> bool:
    """Whether `member`, as read from a class, is an instance method that is still unbound.

    `defined` is the raw attribute (`defined_as`). For a static method, for example, it is a different object.
    """
    return defined is member and callable(member) and hasattr(type(member), "__get__")


def _signature_text(defined: Any, member: Any) -> str:
    """Returns the method's signature as a caller sees it, as text."""
    if needs_instance(defined, member):
        return text_of(signature_of(member), bound=True)
    if defined is member or isinstance(defined, staticmethod | classmethod):
        return text_of(signature_of(member))
    return ""  # another kind of descriptor: its value depends on the instance


def check_groups(facts: HandleFacts) -> None:
    """Raises ValueError if a method names a concurrency group that the class lacks."""
    for name, method in facts.methods.items():
        if method.group and method.group not in facts.groups:
            raise unknown_group(method.group, f"{facts.class_name}.{name}", facts.groups)


def unknown_group(group: str, what: str, groups: tuple[str, ...]) -> ValueError:
    known = f"it has {', '.join(map(repr, groups))}" if groups else "it has none (option concurrency_groups)"
    return ValueError(f"the actor of {what} has no concurrency group {group!r}: {known}")


def check_durable(options: Mapping[str, Any], known: ClassFacts, class_name: str) -> None:
    """Raises ValueError if the options of a durable actor contradict each other."""
    what = f"the remote class {class_name}"
    if not options.get("durable"):
        for name in ("checkpoint_every", "max_idempotency_keys"):
            if options.get(name) is not None and options.get("durable") is None:
                raise ValueError(f"{name} of {what} is an option of durable actors: add durable=True")
        return
    if known.checkpointed:
        raise ValueError(
            f"durable=True of {what} cannot be combined with checkpoint=True of its method {min(known.checkpointed)}: "
            "a skipped call would leave the state out of date. Remove one of the two."
        )
    asynchronous = known.asynchronous
    concurrency = options.get("max_concurrency")
    if options.get("concurrency_groups"):
        cause = "concurrency_groups"
        remedy = "Remove that option"
    elif concurrency is not None and concurrency > 1:
        cause = f"max_concurrency={concurrency}"
        remedy = "Remove that option"
    elif asynchronous and concurrency is None:
        cause = "async methods that run concurrently"
        remedy = "Use plain methods"
    else:
        return
    if asynchronous:
        remedy = "Set max_concurrency=1 and no groups, so that each coroutine ends before the next call begins"
    raise ValueError(
        f"durable=True of {what} cannot be combined with {cause}: the state is saved between calls, and is "
        f"consistent only while none runs. {remedy}."
    )


def restart_limit(options: Mapping[str, Any], name: str) -> int:
    """The value of `max_restarts` or `max_task_retries`. A durable actor has no limit unless one is given."""
    limit: int | None = options.get(name)
    if limit is None:
        return -1 if options.get("durable") else 0
    return limit


def max_concurrency(options: Mapping[str, Any], asynchronous: bool) -> int:
    """How many calls of the default group run at once."""
    return int(options.get("max_concurrency") or (1000 if asynchronous else 1))


def out_of_order(options: Mapping[str, Any], asynchronous: bool, class_name: str) -> bool:
    """Whether the actor's options allow calls to run out of order.

    Raises ValueError if the options require ordering but calls run concurrently.
    """
    several = asynchronous or (options.get("max_concurrency") or 1) > 1 or bool(options.get("concurrency_groups"))
    declared: bool | None = options.get("allow_out_of_order_execution")
    if declared is False and several:
        kind = "async methods" if asynchronous else "several threads"
        raise ValueError(
            f"allow_out_of_order_execution=False of the remote class {class_name}: an actor with {kind} runs several "
            "calls at the same time, and cannot keep their order"
        )
    return several if declared is None else declared
