"""Actor classes, and functions that look up and kill actors.

Role: shell. Method calls are in `actor_handles.py`.

Rejected: a remote class that is a type derived from the plain class. Metaclasses and `__init_subclass__` would run
twice, and the instance in the worker would not have the driver's class.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from types import FunctionType
from typing import TYPE_CHECKING, Any, Union, overload

import msgspec

from ftray.api.actor_handles import ActorHandle as ActorHandle
from ftray.api.actor_handles import ActorMethod as ActorMethod
from ftray.api.actor_handles import _load_handle as _load_handle  # pickled handles use this path
from ftray.api.calls import actor_facts
from ftray.api.calls.actor_facts import ClassFacts, HandleFacts, NamedFacts
from ftray.api.calls.adoption import complete_adoption, have_adopted
from ftray.api.calls.arguments import pack, serialize_watched
from ftray.api.calls.options import (
    ACTOR_OPTIONS,
    DECLARED_METHOD_OPTIONS,
    check_checkpoint,
    check_options,
    check_text,
    labels_of,
    resource_needs,
)
from ftray.api.calls.placing import environment_for, is_placed, placing_of, portable_options, with_fallback
from ftray.api.calls.redefinitions import Watch, watch_of
from ftray.api.calls.typed import Makes, P, T, remote_attribute
from ftray.api.entry import OWN_THREADS, get_core, running_core
from ftray.api.job_config import default_lifetime
from ftray.api.placement_groups import captured
from ftray.base import caller_settings, system
from ftray.base.ids import GROUP_ID_BYTES, INDEX0
from ftray.base.serialization.codec import NONE_PICKLED
from ftray.base.wire.messages import ActorCreation
from ftray.base.wire.placement import Where
from ftray.driver.restarts import free_actor_name, warn_if_from_earlier_start
from ftray.exceptions import (
    ActorDiedError,
    ActorExit,
    GetTimeoutError,
    SerializationError,
    UsageTypeError,
    UsageValueError,
    also,
)
from ftray.features.durable.caller.recorder import ActorOptions
from ftray.gcs.state.commands import JobKvPut, RegisterActor, RegisterLateActor
from ftray.gcs.state.namespaces import HANDLES
from ftray.gcs.state.tables import ActorRecord, ActorState
from ftray.owner.references.objects import FAILED, PENDING
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.context import current_task
from ftray.owner.tasks.records import FunctionInfo, TaskRecord

if TYPE_CHECKING:
    from ftray.api.calls.typed import F
    from ftray.api.graphs import ClassNode
    from ftray.features.core import Core

HELD_WAIT_S = 1.0


@overload
def method(function: F, /) -> F: ...
@overload
def method(*, num_returns: None = None, **options: Any) -> Callable[[F], F]: ...
@overload
def method(*, num_returns: int | str, **options: Any) -> Callable[[Callable[P, Any]], Callable[P, Any]]: ...
def method(*functions: Any, **options: Any) -> Any:
    """Sets options of an actor method: `@ftray.method(num_returns=2)`.

    Method options:
    - `name` (str; default: `Class.method`): the call's name in errors and `ftray status`.
    - `num_returns` (int, `"streaming"` or `"dynamic"`; default: 1, or `"streaming"` for a generator): the number of
      results, each with its own reference.
    - `max_task_retries` (int; default: the actor's): how often the call is retried after the actor's process dies.
    - `accept_differences` (bool; default: `False`): as for a task.
    - `retry_exceptions` (bool or list of types; default: `False`): the method's exceptions that also cause a retry.
      Set `max_task_retries` too, which is 0 for an ordinary actor.
    - `retry_delay_s` (number; default: 0): as for a task, but only after an exception. Later calls run meanwhile.
    - `concurrency_group` (str; default: the default group): one of the actor's `concurrency_groups` to run in.
    - `read_only` (bool; default: `False`): the method changes no state. A durable actor saves nothing after its calls,
      and they are no part of the keys of checkpointed methods. `.options` cannot set this.
    - `idempotent` (bool; default: `False`): a repeated call does no harm. When a task runs again, a durable actor then
      runs its calls again, and does not compare them with those of the earlier attempt. `.options` cannot set this.
    - `checkpoint` (bool; default: `False`): stores each result in the job's `checkpoint_dir`, as for a task. A later
      call with the same arguments, of an actor with the same class and constructor's arguments, is skipped. `.options`
      cannot set this.
    - `checkpoint_version` (str or int; default: none): as for a task.
    - `generator_backpressure_num_objects` (int; default: 1,000): a generator pauses while this many of its items are
      unread; -1 is unlimited.
    - `enable_task_events` (bool; default: `True`): accepted for Ray's programs. Calls are always recorded.

    Raises TypeError for an unknown option, ValueError for a value out of range.
    """
    if len(functions) == 1 and callable(functions[0]) and not options:
        return functions[0]
    if functions:
        raise also(TypeError, AssertionError)(
            "use @ftray.method(option=value, ...) above a method of an actor's class: options are keywords"
        )
    try:
        check_options(options, DECLARED_METHOD_OPTIONS, "an actor method")
    except UsageTypeError as error:
        raise also(TypeError, ValueError, AssertionError)(*error.args) from None

    def mark(function: Any) -> Any:
        check_checkpoint(options, function, f"the method {getattr(function, '__name__', function)}")
        getattr(function, "__func__", function).__ftray_method_options__ = options
        return function

    return mark


class _Definition:
    """A plain class and its cached data, shared by all option sets of one remote class."""

    __slots__ = ("cls", "exported", "facts", "statics", "watch")

    def __init__(self, cls: type) -> None:
        self.cls = cls
        self.exported: dict[bytes, FunctionInfo] = {}
        """Session -> the exported class."""
        self.facts: ClassFacts | None = None
        self.watch: Watch | None = None
        self.statics: set[str] = set()
        """Names of static methods that were replaced."""

    def inspected(self) -> ClassFacts:
        """Returns the facts of the class, and caches them."""
        if self.facts is None:
            self.facts = ClassFacts(self.cls)
        return self.facts

    def changed(self) -> None:
        """Clears the caches after a class attribute changed, so that new actors see the change."""
        self.facts = None
        self.exported.clear()


class ActorClass(Makes[T, P]):
    """An actor class. `Class.remote(...)` creates an actor in a dedicated worker and returns its handle.

    Otherwise it is a proxy for the plain class, `__wrapped__`: attributes, static and class methods and nested classes
    are read and set through it, and `isinstance` accepts it. The names defined below take precedence.
    """

    # A remote class used in its own methods is part of the plain class's pickle, and is rebuilt while that class is
    # still empty. So the constructor must cache nothing about the class; `remote` inspects it again.

    def __init__(self, cls: type, options: dict[str, Any], definition: _Definition | None = None) -> None:
        vars(self).update(
            __wrapped__=cls,
            __doc__=cls.__doc__,
            __module__=cls.__module__,
            # For methods that call the constructor by class name: `Class.__init__(self)`.
            __init__=functools.partial(_initialise, cls),
            _ftray_options=options,
            _ftray_definition=_Definition(cls) if definition is None else definition,
        )
        check_options(options, ACTOR_OPTIONS, f"the remote class {cls.__name__}")
        if options.get("get_if_exists") and not options.get("name"):
            raise ValueError(f"get_if_exists=True of the remote class {cls.__name__} needs a name: add name=...")
        placing_of(options, resource_needs(options, 0.0), f"the remote class {cls.__name__}")
        known = self._ftray_definition.facts or ClassFacts(cls)
        actor_facts.out_of_order(options, known.asynchronous, cls.__name__)
        actor_facts.check_durable(options, known, cls.__name__)
        if options.get("concurrency_groups"):
            actor_facts.check_groups(self._ftray_handle_facts(known))

    def __mro_entries__(self, bases: tuple[Any, ...]) -> tuple[type, ...]:
        name = self.__wrapped__.__name__
        raise TypeError(f"{name} is a remote class: inherit from the plain class, and decorate the subclass")

    if not TYPE_CHECKING:  # so that type checkers reject the call too

        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            name = self.__wrapped__.__name__
            raise TypeError(
                f"an actor class cannot be instantiated directly: use {name}.remote(...), or "
                f"{name}.__wrapped__(...) for a local object"
            )

    # --- making actors ------------------------------------------------------------------------------------------------

    def options(self, **options: Any) -> ActorClass[T, P]:
        """Returns a copy of this class that creates actors with the given options."""
        return ActorClass(self.__wrapped__, {**self._ftray_options, **options}, self._ftray_definition)

    def bind(self, /, *args: Any, **kwargs: Any) -> ClassNode:
        """Describes an actor without creating it, as a node of a graph (`ftray.dag`). Arguments may be other nodes."""
        from ftray.api.graphs import ClassNode

        cls = self.__wrapped__
        own = actor_facts.defined_as(cls, "bind")
        if own is not None and (not isinstance(own, FunctionType) or (args and isinstance(args[0], cls))):
            return cls.bind(*args, **kwargs)  # type: ignore[no-any-return]  # a local call of the class's own `bind`
        return ClassNode(self, args, kwargs)

    def _remote(self, args: Any = (), kwargs: Any = None, **options: Any) -> Any:
        """Ray's legacy way to create an actor with options."""
        return (self.options(**options) if options else self).remote(*args, **(kwargs or {}))

    @remote_attribute
    def remote(self, *args: Any, **kwargs: Any) -> ActorHandle:
        """Creates an actor and returns immediately. A constructor error is raised by the first `get` on a call.

        Raises ActorExistsError if the name is taken, ValueError if a method names an unknown concurrency group,
        SerializationError naming the argument, NotInitializedError, TypeError if the arguments do not match.
        """
        core = get_core()
        options = self._ftray_options
        place = core.runtime.place()
        if len(place) > GROUP_ID_BYTES and not is_placed(options):
            return self.options(**captured(place, options)).remote(*args, **kwargs)  # type: ignore[no-any-return]
        definition = self._ftray_definition
        core.functions.note_use(definition.cls)
        known = definition.inspected()
        facts = self._ftray_handle_facts(known)
        actor_facts.check_groups(facts)
        known.arity.check(facts.class_name, args, kwargs)
        watched = None
        if core.checkpoints is not None or known.checkpointed:
            from ftray.api.checkpoints.functions import number_actor
            from ftray.api.checkpoints.methods import export_actor

            is_detached = _is_detached(core, options)
            watched = export_actor(core, definition.cls, options, known.checkpointed, (args, kwargs), is_detached)
            facts = msgspec.structs.replace(facts, checkpoints=b"" if watched is None else watched.key)
        info = self._ftray_exported(core) if watched is None else watched.info
        lasting_class = facts.class_name if _may_rerun_constructor_on_another_cluster(core, options) else ""
        packed, deps, holds, kept = pack(core, args, kwargs, facts.class_name, lasting_class)
        context = core.runtime.context()
        while True:
            actor_id = context.prefix + context.counter().to_bytes(4, "little")
            creation, register = self._ftray_specs(core, actor_id, info, packed, facts, known.asynchronous)
            if core.checkpoints is not None:
                number_actor(core, creation)
            register = _adopted_if_creator_is_durable(core, creation, register)
            if register.name:
                if not options.get("get_if_exists"):
                    free_actor_name(core, register.namespace, register.name)
                named = msgspec.msgpack.encode(NamedFacts(core.runtime.endpoint, facts, _handle_owner(creation)))
                with core.runtime.lock:
                    core.gcs.command(JobKvPut(core.runtime.job_id, HANDLES, actor_id, named), lambda result: None)
                if watched is not None:
                    from ftray.api.checkpoints.evidence import describe_actor

                    describe_actor(core, actor_id, watched.source, definition.cls, (args, kwargs))
            if register.detached or creation.adopted or creation.durable:  # it may start without this process
                core.functions.keep(info.function_id)
            made = core.actors.creation.create(
                creation, register, deps, holds, bool(register.name), info.export, info.captured_ids
            )
            handle_ref: ObjectRef[Any] = ObjectRef(actor_id + INDEX0, core.objects)
            if made == actor_id:
                break
            with core.runtime.lock:
                core.actors.creation.abort_creation(actor_id)
                core.runtime.flush()
            found = core.on_cluster(_find, core, register.name, register.namespace)
            if found is not None:
                return found
            # The actor with that name has died in the meantime. Retry: creation may now succeed.
        if creation.adopted:
            complete_adoption(core, register)
        if core.outbox is not None:
            constructor = TaskRecord(
                actor_id,
                FunctionInfo(b"", f"{facts.class_name} {register.name}"),
                1,
                0,
                pinned_ids=holds,
                deps=deps,
                parent_id=context.task_id,
                method="__init__",
            )
            observable = ActorOptions(register.resources, getattr(register, "where", None), creation.environment)
            is_private = creation.adopted and not options.get("get_if_exists")
            core.outbox.on_created(constructor, packed, observable, is_private)
        if kept:
            kept.clear()
        handle = _handle_of(handle_ref, facts)
        handle._ftray_calls.labels = labels_of(options)
        return handle

    def _ftray_handle_facts(self, known: ClassFacts) -> HandleFacts:
        options = self._ftray_options
        name = self.__wrapped__.__name__
        pending_max = options.get("max_pending_calls")
        groups = options.get("concurrency_groups") or {}
        return HandleFacts(
            class_name=name,
            methods=known.methods,
            max_task_retries=actor_facts.restart_limit(options, "max_task_retries"),
            max_pending_calls=-1 if pending_max is None else pending_max,
            groups=tuple(groups),
            out_of_order=actor_facts.out_of_order(options, known.asynchronous, name),
            durable=bool(options.get("durable")),
            is_internal=hasattr(self.__wrapped__, "__ftray_internal__"),
            concurrency=actor_facts.max_concurrency(options, known.asynchronous) + sum(groups.values()),
            group_limits=dict(groups),
        )

    def _ftray_redefine(self, cls: type) -> None:
        """Makes the next actor one of this class, as it is then."""
        vars(self).update(__wrapped__=cls, __init__=functools.partial(_initialise, cls))
        self._ftray_definition.cls = cls
        self._ftray_definition.changed()

    def _ftray_exported(self, core: Core) -> FunctionInfo:
        definition = self._ftray_definition
        info: FunctionInfo | None = definition.exported.get(core.runtime.worker_id)
        if info is None or (definition.watch is not None and not definition.watch.is_current()):
            watch = watch_of(definition.cls, core.runtime.config)
            try:
                info, data = serialize_watched(core, definition.cls, definition.cls.__name__, watch)
            except SerializationError:
                if not (info and watch and definition.watch and watch.differs_only_in_caches(definition.watch)):
                    raise
                definition.watch = watch
                return info
            core.functions.export(info, data, droppable=True)
            definition.watch = watch
            definition.exported.clear()
            definition.exported[core.runtime.worker_id] = info
        return info

    def _ftray_specs(
        self, core: Core, actor_id: bytes, info: FunctionInfo, packed: bytes, facts: HandleFacts, asynchronous: bool
    ) -> tuple[ActorCreation, RegisterActor]:
        options = self._ftray_options
        detached = _is_detached(core, options)
        max_restarts = actor_facts.restart_limit(options, "max_restarts")
        name = options.get("name") or ""
        environment = environment_for(core, options)
        placing = placing_of(
            with_fallback(core, options, 0.0), resource_needs(options, 0.0), f"the remote class {facts.class_name}"
        )
        creation = ActorCreation(
            task_id=actor_id,
            class_id=info.function_id,
            class_name=facts.class_name,
            args=packed,
            deps=(),
            inline=(),
            max_concurrency=actor_facts.max_concurrency(options, asynchronous),
            max_task_retries=facts.max_task_retries,
            asynchronous=(options.get("event_loop") or "asyncio") if asynchronous else "",
            owner=core.runtime.worker_id,
            owner_endpoint=core.runtime.endpoint,
            max_restarts=max_restarts,
            name=name,
            concurrency_groups=dict(options.get("concurrency_groups") or {}),
            out_of_order=facts.out_of_order,
            environment=environment,
            place=placing.group,
            durable=facts.durable,
            checkpoint_every=options.get("checkpoint_every") or 0,
            max_idempotency_keys=options.get("max_idempotency_keys") or 0,
            directory=core.runtime.directory.for_call(system.wall_time()) or "",
            ancestry=b"" if detached else core.repetitions.ancestry_in(core.runtime.context()),
            settings=caller_settings.for_call(),
        )
        where = Where(soft=True, hard=placing.where.hard if placing.where else ()) if placing.spread else placing.where
        return creation, RegisterLateActor(
            actor_id=actor_id,
            job_id=core.runtime.job_id,
            owner_worker_id=None if detached else core.runtime.worker_id,
            owner_node_id=core.runtime.node_id,
            class_name=facts.class_name,
            name=name,
            namespace=options.get("namespace") or core.runtime.namespace,
            max_restarts=max_restarts,
            detached=detached,
            resources=placing.needs,
            get_if_exists=bool(options.get("get_if_exists")),
            where=where,
        )

    # --- standing for the plain class ---------------------------------------------------------------------------------

    def __getattr__(self, name: str) -> Any:
        # Methods read class attributes through here, possibly in inner loops.
        cls = self.__dict__.get("__wrapped__")
        if cls is None:
            raise AttributeError(name)  # created without `__init__`
        if name == "__mro__":
            raise AttributeError(f"{cls.__name__} is a remote class: put other decorators of it below @ftray.remote")
        member = getattr(cls, name)
        if not hasattr(type(member), "__get__") or not actor_facts.needs_instance(
            actor_facts.defined_as(cls, name), member
        ):
            return member
        return _of_instances(cls, member)

    def __setattr__(self, name: str, value: Any) -> None:
        """Sets the attribute on the plain class. Instances and actors created later have it too."""
        if name in vars(ActorClass):
            object.__setattr__(self, name, value)
            return
        definition = self._ftray_definition
        if isinstance(actor_facts.defined_as(definition.cls, name), staticmethod):
            definition.statics.add(name)
        if isinstance(value, FunctionType):
            value = getattr(value, "__ftray_method__", value)
        if name in definition.statics and callable(value) and not isinstance(value, staticmethod):
            value = staticmethod(value)  # reading a static method from a class returns a plain function
        setattr(definition.cls, name, value)
        definition.changed()

    def __delattr__(self, name: str) -> None:
        if name in vars(self):
            object.__delattr__(self, name)
            return
        definition = self._ftray_definition
        delattr(definition.cls, name)
        definition.changed()

    def __dir__(self) -> list[str]:
        return sorted({*dir(self.__wrapped__), "options", "remote"})

    def __instancecheck__(self, instance: object) -> bool:
        return isinstance(instance, self.__wrapped__)

    def __subclasscheck__(self, subclass: Any) -> bool:
        return issubclass(subclass.__wrapped__ if isinstance(subclass, ActorClass) else subclass, self.__wrapped__)

    def __getitem__(self, parameters: Any) -> ActorClass:
        """Supports `Class[int]` for a generic class, in annotations and before `.remote`."""
        self.__wrapped__[parameters]
        return self

    def __or__(self, other: Any) -> Any:
        """Supports `Class | None` in annotations."""
        return Union[self, other]  # noqa: UP007

    def __ror__(self, other: Any) -> Any:
        return Union[other, self]  # noqa: UP007

    def __copy__(self) -> ActorClass:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> ActorClass:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return ActorClass, (self.__wrapped__, portable_options(self._ftray_options)), self.__doc__

    def __setstate__(self, doc: str | None) -> None:
        self.__doc__ = doc

    def __repr__(self) -> str:
        return f"<remote class {self.__wrapped__.__qualname__}>"


def _initialise(cls: Any, *args: Any, **kwargs: Any) -> None:
    _of_instances(cls, cls.__init__)(*args, **kwargs)


def _of_instances(cls: type, function: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a method accessed on the class, so that it runs only on a local instance, as inside an actor."""

    @functools.wraps(function)
    def method(*args: Any, **kwargs: Any) -> Any:
        if args and isinstance(args[0], cls):
            return function(*args, **kwargs)
        name = f"{cls.__name__}.remote(...)"
        raise TypeError(
            f"{function.__qualname__} is a method of actors: make one with {name}, and call "
            f"its {function.__name__}.remote(...)"
        )

    method.__ftray_method__ = function  # type: ignore[attr-defined]
    return method


def get_actor(name: str, namespace: str | None = None) -> ActorHandle:
    """Returns the handle of a named actor. Raises ValueError if no live actor has that name.

    `namespace` defaults to that of this program.
    """
    core = get_core()
    if not isinstance(name, str) or not name:
        raise UsageValueError(f"get_actor takes the name of an actor as a non-empty string, not {name!r:.80}")
    if namespace is not None and not isinstance(namespace, str):
        raise UsageValueError(f"namespace must be a string or None, not {namespace!r:.80}")
    wanted = core.runtime.namespace if namespace is None else namespace
    check_text("the name of an actor", name)
    check_text("namespace", str(wanted))
    found = core.on_cluster(_find, core, name, wanted)
    if found is None:
        raise ValueError(f"no live actor is named {name!r} in namespace {wanted!r}")
    if core.checkpoints is not None:
        from ftray.api.checkpoints.evidence import on_actor_found

        on_actor_found(core, name, wanted, found._ftray_ref.binary()[: -len(INDEX0)])
    return found


def _find(core: Core, name: str, namespace: str) -> ActorHandle | None:
    """Returns the live actor with that name. None also if it has just died, or is dying because it has no handles."""
    what = f"looking for actor {name!r}"
    record = ask_gcs(core, what, core.gcs.named_actor, namespace, name)
    if record is None or (stored := ask_gcs(core, what, core.gcs.read_kv, HANDLES, record.actor_id)) is None:
        return None
    named = msgspec.msgpack.decode(stored, type=NamedFacts)
    if not named.facts.durable:
        warn_if_from_earlier_start(core, record)
    handle = _new_handle(core, record, named.handle_owner, named.owner_endpoint, named.facts)
    return handle if named.handle_owner or _keeps_actor_alive(core, handle._ftray_ref) else None


def _keeps_actor_alive(core: Core, ref: ObjectRef[Any]) -> bool:
    """Whether a new handle keeps its actor alive, that is, the owner counted it before the last other handle was
    released. If the owner is too busy to reply soon, the GCS record is trusted."""
    try:
        core.objects.wait_ready((ref,), HELD_WAIT_S)
    except GetTimeoutError:
        return True
    entry = core.runtime.entries.get(ref._id)
    return entry is not None and entry.state is not FAILED


def _is_detached(core: Core, options: Mapping[str, Any]) -> bool:
    return (options.get("lifetime") or default_lifetime(core.runtime.environment)) == "detached"


def _may_rerun_constructor_on_another_cluster(core: Core, options: Mapping[str, Any]) -> bool:
    """Whether the actor is detached and restarts by running its constructor again."""
    if options.get("durable") or not _is_detached(core, options):
        return False
    return actor_facts.restart_limit(options, "max_restarts") != 0


def _adopted_if_creator_is_durable(core: Core, creation: ActorCreation, register: RegisterActor) -> RegisterActor:
    worker = core.worker_state
    if worker is not None and worker.creation is not None and worker.creation.durable and not register.detached:
        return have_adopted(core, worker.actor_id, creation, register)
    return register


def _handle_owner(creation: ActorCreation) -> bytes:
    return creation.owner if creation.adopted else b""


def _new_handle(
    core: Core, record: ActorRecord, handle_owner: bytes, owner_endpoint: str, facts: HandleFacts
) -> ActorHandle:
    object_id = record.actor_id + INDEX0
    owner = handle_owner or record.owner_worker_id
    with core.runtime.lock:
        if owner is None or owner == core.runtime.worker_id:
            entry = core.runtime.table.add_owned(object_id)
            if entry.state is PENDING:
                core.runtime.states.resolve(object_id, entry, NONE_PICKLED)
        else:
            core.runtime.table.add_borrowed(object_id, owner, owner_endpoint).local += 1
            core.runtime.table.register(object_id)
        core.runtime.tick_soon()  # Only a tick notices that an idle process has dropped the handle.
        core.runtime.flush()
    return _handle_of(ObjectRef(object_id, core.objects), facts)


def _handle_of(ref: ObjectRef[Any], facts: HandleFacts) -> ActorHandle:
    if not facts.checkpoints:
        return ActorHandle(ref, facts)
    from ftray.api.checkpoints.methods import prepare_call

    return ActorHandle(ref, facts, prepare_call)


def current_actor(core: Core) -> ActorHandle:
    """Returns a handle to the actor in this process. Raises RuntimeError if there is none."""
    worker = core.worker_state
    creation = worker.creation if worker is not None else None
    if worker is None or creation is None:
        raise RuntimeError("current_actor is available only in the methods of actors, and this code runs outside one")
    facts = HandleFacts(
        creation.class_name,
        ClassFacts(worker.actor_class).methods,
        creation.max_task_retries,
        groups=tuple(creation.concurrency_groups),
        out_of_order=creation.out_of_order,
        durable=creation.durable,
        concurrency=creation.max_concurrency + sum(creation.concurrency_groups.values()),
        group_limits=dict(creation.concurrency_groups),
    )
    record = ask_gcs(core, "current_actor", core.gcs.actor, worker.actor_id)
    if record is None:
        raise RuntimeError("current_actor is not available: the GCS no longer has a record of this actor")
    return _new_handle(core, record, _handle_owner(creation), creation.owner_endpoint, facts)


def list_named_actors(all_namespaces: bool = False) -> list[Any]:
    """Lists the names of live actors in this namespace; with `all_namespaces`, dicts of `name` and `namespace`."""
    core = running_core()
    records = ask_gcs(core, "list_named_actors()", core.gcs.actors)
    if records is None:
        raise ActorDiedError("the named actors could not be listed: the GCS is unreachable")
    live = [r for r in records if r.name and r.state != ActorState.DEAD]
    if all_namespaces:
        return [{"name": r.name, "namespace": r.namespace} for r in live]
    return [r.name for r in live if r.namespace == core.runtime.namespace]


def kill(actor: ActorHandle, *, no_restart: bool = True) -> None:
    """Kills an actor immediately, without finishing its calls. With `no_restart=False` it restarts if it may.

    Raises TypeError if `actor` is not a handle.
    """
    if not isinstance(actor, ActorHandle):
        raise UsageTypeError(f"ftray.kill takes an actor handle, not {type(actor).__name__}")
    actor._ftray_kill(no_restart)


def exit_actor() -> None:
    """Exits the calling actor immediately, without a restart. Its pending calls fail with ActorDiedError.

    Any thread or coroutine of the actor may call this, also in the background. Raises RuntimeError outside an actor.
    """
    worker = running_core().worker_state
    if worker is None or worker.actor is None:
        raise also(RuntimeError, TypeError)("exit_actor can be called only in the methods of actors")
    worker.request_exit("exit_actor was called")
    thread = system.current_thread()
    if current_task.get() is None and thread is not system.main_thread() and not thread.name.startswith(OWN_THREADS):
        raise SystemExit  # any other exception would be reported as a failure of the user's thread
    raise ActorExit
