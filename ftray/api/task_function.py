"""Remote functions, which `@ftray.remote` makes of plain ones.

Role: the submission fast path. A function is serialized and exported once per session, and options are resolved once. A
call then only checks that what the function reads is unchanged, packs its arguments, makes an id, and takes the lock
once.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Self, overload

import msgspec

from ftray.api.calls.arguments import NOTHING, pack
from ftray.api.calls.copies import check_nodes
from ftray.api.calls.options import check_task_options, resource_needs, retry_limits, return_count, task_options
from ftray.api.calls.placing import Placing, environment_for, is_placed, placing_of, portable_options, with_fallback
from ftray.api.calls.redefinitions import Watch
from ftray.api.calls.signatures import Arity, signature_of
from ftray.api.calls.typed import F, Runs, remote_attribute
from ftray.api.calls.versions import Snapshot
from ftray.api.entry import get_core
from ftray.api.generators import generator_result
from ftray.api.placement_groups import captured
from ftray.base import system
from ftray.base.caller_settings import for_call as settings_for_call
from ftray.base.ids import GROUP_ID_BYTES, INDEX0, return_ids
from ftray.base.wire.ancestry import in_cleanup
from ftray.base.wire.task_messages import MAY_SLICE, NO_SLICES, SLICES_MIN, TaskOptions, with_surroundings
from ftray.base.wire.user_signals import deferred
from ftray.exceptions import SerializationError
from ftray.features.current_core import process
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.context import current_task
from ftray.owner.shell.runtime.interrupts import deliver_after_pickling
from ftray.owner.tasks.dispatch import ClassQueue
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.worker.execution.variables import CHANGES

if TYPE_CHECKING:
    from ftray.api.calls.typed import P, References, Several
    from ftray.api.checkpoints.functions import Submitter
    from ftray.api.graphs import FunctionNode
    from ftray.features.core import Core

_LAZY_ATTRIBUTES = frozenset(("_function", "_ftray_info", "_ftray_class"))
"""Attributes of a remote function that are set late."""


class _Binding(msgspec.Struct, kw_only=True):
    """A function's resolved options in one session. `__getattr__` would slow each read of them from the function."""

    core: Core
    arity: Arity
    num_returns: int
    max_retries: int
    node_retries: int | None
    options: TaskOptions
    slices: int
    solo: bool
    checkpointing: Submitter | None
    watch: Watch | None
    changes: Any


class RemoteFunction(Runs[F]):
    """A function that runs on the cluster. `f.remote(...)` immediately returns an ObjectRef (several with
    `num_returns`). Other attributes are read from the plain function, `__wrapped__`."""

    # A recursive remote function is part of the plain function's pickle, and is rebuilt while that function still lacks
    # its defaults and attributes. So the function is inspected only on the first call (`_ftray_bind`).

    def __init__(self, function: Any, options: dict[str, Any], shared: dict[Any, Any] | None = None) -> None:
        functools.update_wrapper(self, function, ("__module__", "__doc__"), ())  # type: ignore[arg-type]
        self._function: Any = function
        self._options = options
        self._what = f"the remote function {getattr(function, '__qualname__', function)}"
        check_task_options(options, function, self._what)
        self._placing = placing_of(options, resource_needs(options, 1.0), self._what)
        self._needs = self._placing.needs
        self._by_placement_group: dict[bytes, RemoteFunction[F]] = {}
        """Variants of this function, one for each placement group that captures its calls."""
        self._shared: dict[Any, Any] = {} if shared is None else shared
        """Session -> the function's latest `Snapshot`; shared by all option sets of one function."""
        self._binding: _Binding | None = None
        self._ftray_info: FunctionInfo
        self._ftray_class: ClassQueue

    if not TYPE_CHECKING:  # so that type checkers reject the call too

        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            name = self._function.__name__
            raise TypeError(
                f"the remote function {name!r} cannot be called directly: use {name}.remote(...) to run it on the "
                f"cluster, or {name}.__wrapped__(...) to run it here"
            )

    @overload
    def options(self, *, num_returns: None = None, **options: Any) -> Self: ...
    @overload
    def options(
        self: RemoteFunction[Callable[P, Any]], *, num_returns: Several, **options: Any
    ) -> RemoteFunction[Callable[P, References]]: ...
    @overload
    def options(
        self: RemoteFunction[Callable[P, Any]], *, num_returns: int | str, **options: Any
    ) -> RemoteFunction[Callable[P, Any]]: ...
    def options(self, **options: Any) -> Any:
        """Returns a copy of this function whose calls use the given options. Raises as `remote` does."""
        return RemoteFunction(self._function, {**self._options, **options}, self._shared)

    def bind(self, /, *args: Any, **kwargs: Any) -> FunctionNode:
        """Describes a call without making it, as a node of a graph (`ftray.dag`). Arguments may be other nodes."""
        from ftray.api.graphs import FunctionNode

        return FunctionNode(self, args, kwargs)

    def _remote(self, args: Any = (), kwargs: Any = None, **options: Any) -> Any:
        """Ray's legacy way to call with options."""
        return (self.options(**options) if options else self).remote(*args, **(kwargs or {}))

    def _ftray_unbind(self) -> None:
        """Makes the next call read the job's environment again."""
        self._binding = None

    def _ftray_redefine(self, function: Any) -> None:
        """Makes the next call export this function, as it is then."""
        self._function = self.__wrapped__ = function
        self._shared.clear()
        self._ftray_unbind()

    def _ftray_bind(self, core: Core) -> _Binding:
        """Exports the function and resolves its options, at its first call in a session.

        Raises SerializationError or ValueError.
        """
        info, checkpointing, snapshot = self._ftray_export(core)
        config = core.runtime.config
        placing = self._placing
        if self._options.get("fallback_strategy"):
            chosen = with_fallback(core, self._options, 1.0)
            placing = placing_of(chosen, resource_needs(self._options, 1.0), self._what)
        num_returns = return_count(self._options, self._function)
        max_retries, node_retries = retry_limits(self._options, config)
        options = task_options(
            self._options,
            config,
            num_returns=num_returns,
            uses_gpus=bool(self._needs.get("GPU")),
            place=placing.group,
        )
        info = _measured_for(info, options)
        retriable = max_retries != 0
        # A small value is safe with its owner. A container is only as safe as the task's lineage.
        is_plain = retriable and options.copies == 1 and checkpointing is None and core.outbox is None
        may_slice = is_plain and config.pack_returns and num_returns >= SLICES_MIN
        environment = environment_for(core, self._options)
        self._ftray_class = _scheduling_class(core, info.name, placing, environment, retriable)
        if checkpointing is not None:
            checkpointing.set_environment(environment)
        self._ftray_info = info
        binding = self._binding = _Binding(
            core=core,
            arity=Arity(signature_of(self._function)),
            num_returns=num_returns,
            max_retries=max_retries,
            node_retries=node_retries,
            options=options,
            slices=MAY_SLICE if may_slice else NO_SLICES,
            solo=not retriable or options.timeout_s > 0,
            checkpointing=checkpointing,
            watch=snapshot.watch,
            changes=snapshot.changes,
        )
        return binding

    def _ftray_follow(self, binding: _Binding) -> _Binding:
        """Takes up the function's present version, and sends that if needed. Raises as `_ftray_bind` does."""
        if binding.checkpointing is not None:  # The keys of its calls change too.
            return self._ftray_bind(binding.core)
        info, _, snapshot = self._ftray_export(binding.core)
        earlier = self._ftray_info
        if info.function_id == earlier.function_id:
            info = earlier
        elif (info := _measured_for(info, binding.options)).mean_us < 0:
            info.take_estimates(earlier)
        self._ftray_info, binding.changes, binding.watch = info, snapshot.changes, snapshot.watch
        return binding

    def _ftray_export(self, core: Core) -> tuple[FunctionInfo, Submitter | None, Snapshot]:
        """Sends the function unless another option set has. Also returns its submitter in a job with checkpoints."""
        earlier: Snapshot | None = self._shared.get(core.runtime.worker_id)
        snapshot = earlier if earlier is not None and earlier.is_current() else Snapshot(core, self._function, earlier)
        if earlier is not self._shared.get(core.runtime.worker_id):  # Another thread has replaced it.
            return self._ftray_export(core)
        checkpointing = None
        if core.checkpoints is not None or self._options.get("checkpoint"):
            from ftray.api.checkpoints.functions import bind

            checkpointing = bind(core, self._function, self._options, snapshot.of_checkpoints, RemoteFunction)
        try:
            info = snapshot.info(core, checkpointing and checkpointing.variant, checkpointing and checkpointing.runner)
        except SerializationError:
            old, new = earlier and earlier.watch, snapshot.watch
            if not (earlier and old and new) or old is new or old.sent or not new.differs_only_in_caches(old):
                raise
            earlier.watch = new
            return self._ftray_export(core)
        if snapshot is not earlier:
            if earlier is None:
                self._shared.clear()
            self._shared[core.runtime.worker_id] = snapshot
            if earlier is not None and earlier.watch is not None:
                earlier.watch.expire()
        return info, checkpointing, snapshot

    @remote_attribute
    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Runs the function on the cluster. Returns an ObjectRef, a list if `num_returns` > 1, None if it is 0, or an
        ObjectRefGenerator for a generator function.

        Raises NotInitializedError, SerializationError (naming the argument), ForeignRefError, CopiesUnavailableError,
        and TypeError if the arguments do not match the signature.
        """
        binding = self._binding
        if binding is None or binding.core is not process.core:
            binding = self._ftray_bind(get_core())
        elif binding.watch is not None and not binding.watch.is_current():
            binding = self._ftray_follow(binding)
        core = binding.core
        runtime = core.runtime
        context = current_task.get() or runtime.root_context
        place = context.place or runtime.actor_place
        if place and len(place) > GROUP_ID_BYTES and not is_placed(self._options):
            inside = self._by_placement_group.get(place) or self._by_placement_group.setdefault(
                place, self.options(**captured(place, self._options))
            )
            return inside.remote(*args, **kwargs)
        arity = binding.arity
        if kwargs or not arity.low <= len(args) <= arity.high:
            arity.check(self._function.__qualname__, args, kwargs)
        if deferred:  # A loop of calls leaves the runtime too briefly for the retries of a signal to meet it outside.
            deliver_after_pickling()
        options = binding.options
        now_s = system.wall_time()
        directory, settings = runtime.directory.for_call(now_s), settings_for_call()
        if directory or settings:
            options = with_surroundings(options, directory or "", settings)
        if options.copies > 1:
            check_nodes(core, options.copies, self._what)
        submit = None
        if binding.checkpointing is not None:
            context, args, submit = binding.checkpointing.prepare(context, args, kwargs, options)
        info = self._ftray_info
        if binding.changes is not None:
            kwargs[CHANGES] = binding.changes
        data, deps, holds, kept = pack(core, args, kwargs, info.name) if args or kwargs else NOTHING
        count = binding.num_returns
        if info.captured_ids:
            holds += info.captured_ids
        task_id = (context.known_prefix or context.prefix) + context.counter().to_bytes(4, "little")
        task = TaskRecord(
            task_id,
            info,
            count,
            binding.max_retries,
            options,
            holds,
            b"",
            deps,
            self._ftray_class,
            binding.solo,
            binding.node_retries,
            0,
            context.task_id,
            now_s,
        )
        if (ancestry := context.ancestry) is None:
            ancestry = core.repetitions.ancestry_in(context)
        task.ancestry = in_cleanup(ancestry) if ancestry and sys.exception() is not None else ancestry
        if count != 1:
            task.slices = binding.slices
        if runtime.features.watches_all and core.outbox and (earlier := core.outbox.results_of_earlier_run(task, data)):
            return earlier
        first_id = task_id + INDEX0
        if submit is None:
            core.submitter.submit(task, data, first_id)
        else:
            submit(task, data)
        if kept:
            kept.clear()
        if count == 1:
            return ObjectRef(first_id, core.objects)
        if count == 0:
            return None
        if count < 0:
            return generator_result(core, task_id, count)
        return [ObjectRef(object_id, core.objects) for object_id in return_ids(task_id, count)]

    def __getattr__(self, name: str) -> Any:
        if name in _LAZY_ATTRIBUTES:
            raise AttributeError(name)
        if name == "__closure__" and "_function" not in vars(self):
            return None  # IPython's autoreload empties this object, and asks for this before it fills it again.
        return getattr(self._function, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return RemoteFunction, (self._function, portable_options(self._options))

    def __repr__(self) -> str:
        return f"<remote function {self._function.__qualname__}>"


RemoteFunction.__module__ = "ftray.api.remote_function"  # Stored pickles and the keys of checkpoints have this name.


def _measured_for(info: FunctionInfo, options: TaskOptions) -> FunctionInfo:
    """Tasks with some options get their own estimates of time and memory, apart from the function's others."""
    kind = options.max_calls, bool(options.place), options.speculative, options.timeout_s > 0, options.copies > 1
    if any(kind) or options.name or options.labels:
        return info.measured_separately(options.name, (*kind, bool(options.labels)))
    return info


def _scheduling_class(core: Core, name: str, placing: Placing, environment: str, retriable: bool) -> ClassQueue:
    """Returns the queue of all tasks with these requirements. Call it without the lock."""
    key: tuple[Any, ...] = (retriable, *sorted(placing.needs.items()))
    if environment:
        key = (*key, environment)
    if placing.spread or placing.where is not None:
        key = (*key, placing.spread, placing.where)
    dispatcher = core.submitter.dispatcher
    with core.runtime.lock:
        cls = dispatcher.class_for(key, placing.needs, name, retriable)
        cls.environment = environment
        cls.spread = placing.spread
        cls.where = placing.where
        if placing.group and not cls.group:
            cls.group = placing.group[:GROUP_ID_BYTES]
            core.groups.use(cls)
        dispatcher.join_siblings(cls, bool(core.runtime.config.share_leases))
    return cls
