"""Actor handles and actor method calls.

Role: shell. A handle is a counted reference to the actor's handle object (return 0 of its creation task) plus the
actor's metadata (`actor_facts.py`). Pickling a handle pickles that reference, so handles are counted in any process.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Self, overload

import msgspec

from ftray.api.calls.actor_facts import HandleFacts, MethodFacts, unknown_group
from ftray.api.calls.arguments import NOTHING, pack
from ftray.api.calls.options import IDEMPOTENCY_KEY_CHARS_MAX, METHOD_OPTIONS, check_checkpoint, check_options
from ftray.api.calls.signatures import arity_from, text_of
from ftray.api.calls.typed import Method, Of, P, R, T_co, remote_attribute
from ftray.api.generators import generator_result
from ftray.base import system
from ftray.base.ids import INDEX0, ActorID, return_ids, task_id_of
from ftray.exceptions import UsageValueError
from ftray.features.current_core import get_core, process
from ftray.owner.shell.objects.refs import ObjectRef, check_current
from ftray.owner.shell.runtime.context import current_task
from ftray.owner.tasks.actor_calls import REFUSING, ActorCalls
from ftray.owner.tasks.records import FunctionInfo, TaskRecord

if TYPE_CHECKING:
    from ftray.api.calls.typed import References, Several
    from ftray.features.core import Core

Prepare = Callable[..., Callable[[ActorCalls, TaskRecord, bytes], None] | None]
"""Sees each call of an actor with checkpointed methods, and may return what submits it (`checkpoints/methods.py`)."""


class _Method:
    """One method of one actor with its call options, shared by `ActorMethod` objects."""

    __slots__ = (
        "arity", "calls", "core", "facts", "handle_id", "info", "name", "is_journaled", "num_returns", "options",
        "retries", "prepare",
    )  # fmt: skip

    def __init__(self, name: str, facts: MethodFacts, handle: ActorHandle, info: FunctionInfo | None = None) -> None:
        actor = handle._ftray_facts
        config = handle._ftray_core.runtime.config
        # Each call needs these three, and the attributes of a class with `__getattr__` are slow to read.
        self.core: Core = handle._ftray_core
        self.calls: ActorCalls = handle._ftray_calls
        self.handle_id: bytes = handle._ftray_ref._id
        self.name = name
        self.facts = facts
        self.info = info or FunctionInfo(b"", f"{actor.class_name}.{name}", facts.name)
        self.options = facts.task_options(config.generator_ahead_max, handle._ftray_calls.labels)
        self.num_returns = facts.num_returns
        self.retries = actor.max_task_retries if facts.max_task_retries is None else facts.max_task_retries
        self.arity = arity_from(facts.takes)
        self.is_journaled = actor.durable and not (facts.read_only or facts.idempotent or name in _WITHOUT_EFFECT)
        """Whether a call without an idempotency key may repeat one of an earlier attempt."""
        self.prepare: Prepare | None = handle._ftray_prepare

    def with_options(self, options: dict[str, Any], handle: ActorHandle) -> _Method:
        """Returns a copy with some options replaced."""
        info = FunctionInfo(b"", self.info.name, options["name"]) if options.get("name") else self.info
        return _Method(self.name, self.facts.with_options(options), handle, info)

    def resolved_facts(self, handle: ActorHandle) -> MethodFacts:
        """Returns the metadata that rebuilds this method in another process, with this process's defaults filled in."""
        ahead_max = self.facts.ahead_max
        if ahead_max is None:
            ahead_max = handle._ftray_core.runtime.config.generator_ahead_max
        return msgspec.structs.replace(
            self.facts, max_task_retries=self.retries, ahead_max=ahead_max, takes=text_of(self.arity.signature)
        )


BUILTIN_METHODS = {
    "__ftray_ready__": MethodFacts(takes="()"),
    "__ftray_call__": MethodFacts(takes="(function, /, *args, **kwargs)"),
    "__ftray_terminate__": MethodFacts(takes="()", max_task_retries=0),
}
"""Methods that every actor has: a liveness check, a call of a function on the instance, and graceful termination. Ray's
names for them (`__ray_ready__`, ...) also work."""
_WITHOUT_EFFECT = ("__ftray_ready__", "__ftray_terminate__")


def _facts_of(name: str, of: HandleFacts) -> tuple[str, MethodFacts | None]:
    """Returns the method's name in the worker and its metadata, which is None if there is no such method."""
    if name.startswith(("__ray_", "__ftray_")):
        own = name.replace("__ray_", "__ftray_")
        if own in BUILTIN_METHODS:
            return own, BUILTIN_METHODS[own]
    return name, of.methods.get(name)


class ActorHandle(Of[T_co]):
    """A handle to an actor: `handle.method.remote(...)`. It can be passed to tasks and other actors.

    Annotate it as `ActorHandle[Class]`.
    """

    _ftray_methods: dict[str, _Method] = {}
    """Cache of the methods called. The class-level value serves only handles created without `__init__`."""

    def __init__(self, ref: ObjectRef[Any], facts: HandleFacts, prepare: Prepare | None = None) -> None:
        self._ftray_ref = ref
        self._ftray_prepare = prepare
        self._ftray_facts = facts
        core = get_core()
        self._ftray_core = core
        self._ftray_methods = {}
        with core.runtime.lock:
            self._ftray_calls: ActorCalls = core.actors.watch(task_id_of(ref._id), facts.class_name)
            self._ftray_calls.out_of_order = facts.out_of_order
            self._ftray_calls.concurrency = facts.concurrency
            self._ftray_calls.group_limits = facts.group_limits
            self._ftray_calls.pending_max = facts.max_pending_calls
            self._ftray_calls.inflight_max = max(self._ftray_calls.inflight_max, facts.concurrency)
            if facts.durable:
                core.actors.mark_durable(self._ftray_calls)
            core.runtime.flush()
        if facts.durable:
            core.repetitions.on_durable_handle(task_id_of(ref._id))

    @property
    def _actor_id(self) -> ActorID:
        return ActorID(task_id_of(self._ftray_ref._id))

    def _ftray_kill(self, no_restart: bool) -> None:
        check_current(self._ftray_ref)
        get_core().actors.kill(task_id_of(self._ftray_ref._id), no_restart)

    def __getattr__(self, name: str) -> ActorMethod[..., Any]:
        found = self._ftray_methods.get(name)
        if found is not None:
            return ActorMethod(self, found)
        if name.startswith("_ftray"):
            raise AttributeError(name)
        own, facts = _facts_of(name, self._ftray_facts)
        if facts is None:
            raise AttributeError(
                f"actor {self._ftray_facts.class_name} has no method {name!r} (other attributes can't be reached "
                "through its handle: let a method return them)"
            )
        found = self._ftray_methods[name] = _Method(own, facts, self)
        return ActorMethod(self, found)

    def __dir__(self) -> list[str]:
        return sorted({*super().__dir__(), *self._ftray_facts.methods} - {*BUILTIN_METHODS})

    def __reduce__(self) -> tuple[Any, ...]:
        arguments = self._ftray_ref, msgspec.msgpack.encode(self._ftray_facts)
        return _load_handle, arguments if self._ftray_prepare is None else (*arguments, self._ftray_prepare)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ActorHandle) and task_id_of(other._ftray_ref._id) == task_id_of(self._ftray_ref._id)

    def __hash__(self) -> int:
        return hash(task_id_of(self._ftray_ref._id))

    def __repr__(self) -> str:
        state = ""
        if self._ftray_core.runtime.closed:
            state = ", of a session that has ended"
        elif self._ftray_calls.state in REFUSING:
            state = f", {self._ftray_calls.state.lower()}"
        return f"Actor({self._ftray_facts.class_name}, {self._actor_id}{state})"


def _load_handle(ref: ObjectRef[Any], facts: bytes, prepare: Prepare | None = None) -> ActorHandle:
    return ActorHandle(ref, msgspec.msgpack.decode(facts, type=HandleFacts), prepare)


def _load_method(handle: ActorHandle, name: str, facts: bytes, idempotency_key: str = "") -> ActorMethod:
    return ActorMethod(handle, _Method(name, msgspec.msgpack.decode(facts, type=MethodFacts), handle), idempotency_key)


class ActorMethod(Method[P, R]):
    """A method of an actor. Like a handle, it can be passed to tasks and other actors."""

    __slots__ = ("_handle", "_idempotency_key", "_method")

    def __init__(self, handle: ActorHandle, method: _Method, idempotency_key: str = "") -> None:
        self._handle = handle
        self._method = method
        self._idempotency_key = idempotency_key

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self._method.name == "__ftray_ready__":
            return self.remote(*args, **kwargs)  # handle.__ftray_ready__() also works
        raise TypeError(f"actor methods are not called directly: use {self._method.name}.remote(...)")

    @overload
    def options(self, *, num_returns: None = None, **options: Any) -> Self: ...
    @overload
    def options(self, *, num_returns: Several, **options: Any) -> ActorMethod[P, References]: ...
    @overload
    def options(self, *, num_returns: int | str, **options: Any) -> ActorMethod[P, Any]: ...
    def options(self, **options: Any) -> Any:
        """Returns the method with other options. Raises TypeError, or ValueError (also for an unknown group).

        `idempotency_key` (str of at most 1,000 characters) is for durable actors. Of all calls with the same key, from
        any caller, only the first runs. The others get its result or error, unless their `retry_exceptions` covers that
        error.
        """
        handle = self._handle
        facts = handle._ftray_facts
        key: Any = options.get("idempotency_key")
        is_common_key = type(key) is str and 0 < len(key) <= IDEMPOTENCY_KEY_CHARS_MAX and key.isascii()
        if is_common_key and len(options) == 1 and facts.durable:  # Every keyed call pays for this method.
            return ActorMethod(handle, self._method, key)
        check_options(options, METHOD_OPTIONS, f"the method {self._method.name}")
        if self._method.facts.checkpoint:
            check_checkpoint({**options, "checkpoint": True}, None, f"the method {self._method.name}")
        if key and not facts.durable:
            raise UsageValueError(
                f"idempotency_key is an option of calls of durable actors, and {facts.class_name} is not durable: it "
                "would forget its keys in a restart. Create it with durable=True"
            )
        group = options.get("concurrency_group")
        if group is not None and group not in facts.groups:
            raise unknown_group(group, f"{facts.class_name}.{self._method.name}", facts.groups)
        key = str.__str__(key or self._idempotency_key)  # A subclass, such as an enum, counts by its characters.
        return ActorMethod(handle, self._method.with_options(options, handle), key)

    def __reduce__(self) -> tuple[Any, ...]:
        facts = self._method.resolved_facts(self._handle)
        args = self._handle, self._method.name, msgspec.msgpack.encode(facts)
        return _load_method, (*args, self._idempotency_key) if self._idempotency_key else args

    def __repr__(self) -> str:
        return f"{self._handle!r}.{self._method.name}"

    def bind(self, /, *args: Any, **kwargs: Any) -> Any:
        """Describes a call without making it, as a node of a graph (`ftray.dag`), or a tuple of nodes if `num_returns`
        > 1. Arguments may be other nodes. Raises TypeError if they do not match the signature."""
        from ftray.api.graphs import bind_method

        method = self._method
        method.arity.check(method.info.name, args, kwargs)
        return bind_method(self, method.name, method.num_returns, args, kwargs)

    def _remote(self, args: Any = (), kwargs: Any = None, **options: Any) -> Any:
        """Ray's legacy way to call with options."""
        return (self.options(**options) if options else self).remote(*args, **(kwargs or {}))

    @remote_attribute
    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the method. Returns an ObjectRef, a list if `num_returns` > 1, or an ObjectRefGenerator for a
        generator.

        Raises NotInitializedError, ForeignRefError, PendingCallsLimitExceeded, SerializationError naming the argument,
        and TypeError if the arguments do not match the signature.
        """
        handle = self._handle
        method = self._method
        core = method.core
        if core is not process.core:
            check_current(handle._ftray_ref)
        arity = method.arity
        if kwargs or not arity.low <= len(args) <= arity.high:
            arity.check(method.info.name, args, kwargs)
        context = current_task.get() or core.runtime.root_context
        follow = None
        if core.on_actor_call is not None and not method.facts.read_only:
            follow = core.on_actor_call(core, method.calls.actor_id, handle._ftray_facts, method.name)
        submit = method.prepare and method.prepare(handle, method.name, method.facts, context, args, kwargs)
        data, deps, holds, kept = pack(core, args, kwargs, method.info.name) if args or kwargs else NOTHING
        count = method.num_returns
        task_id = method.calls.latest_id = context.prefix + context.counter().to_bytes(4, "little")
        task = TaskRecord(
            task_id,
            method.info,
            count,
            method.retries,
            method.options,
            (*holds, method.handle_id),
            b"",
            deps,
            None,
            False,
            None,
            0,
            context.task_id,
            system.wall_time(),
        )
        task.method = method.name
        task.idempotency_key = self._idempotency_key
        if core.runtime.features.watches_all and core.outbox is not None and not handle._ftray_facts.durable:
            task.actor = method.calls
            if earlier := core.outbox.results_of_earlier_run(task, data):
                return earlier
        attempt = None
        if method.is_journaled and not self._idempotency_key:
            core.consumers.tell_pool(context)
            attempt = core.repetitions.describe(context, method.calls.actor_id, task, args, kwargs)
        (submit or core.actors.submit)(method.calls, task, data)
        if attempt is not None:
            attempt.add(task)
        if follow is not None:
            with core.runtime.lock:
                follow(task)
        if kept:
            kept.clear()
        if count == 1:
            return ObjectRef(task_id + INDEX0, core.objects)
        if count == 0:
            return None
        if count < 0:
            return generator_result(core, task_id, count)
        return [ObjectRef(object_id, core.objects) for object_id in return_ids(task_id, count)]
