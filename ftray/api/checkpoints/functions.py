"""Connects `init(checkpoint_dir=...)` and remote functions to `ftray/features/checkpoints`.

Role: shell. In a job with a checkpoint directory, every function is exported inside a `Runner`, and every call gets a
ticket (`checkpoints/keys.py`), since any task may submit checkpointed ones. Other jobs do not import this module.
"""

from __future__ import annotations

import logging
import operator
from collections.abc import Callable, Generator, Mapping
from contextlib import closing, suppress
from functools import cache, cached_property, partial
from itertools import islice
from sys import getsizeof
from types import GeneratorType, NoneType
from typing import Any, Self

import msgspec

from ftray.api.calls.arguments import serialize_code
from ftray.api.calls.options import PLACING_OPTIONS, RESOURCE_OPTIONS, return_count
from ftray.api.checkpoints.evidence import (
    caller_of,
    examine,
    probe,
    reporter_of,
    site_of,
    source_of,
    substitute,
)
from ftray.api.checkpoints.footprints import checks_for, examine_files, on_actor_call
from ftray.api.checkpoints.function_keys import Code, first_hasher, hash_arguments
from ftray.base import system
from ftray.base.pickled_names import stable_name
from ftray.base.serialization.codec import Serialized, serialize
from ftray.base.serialization.reductions import SCALARS
from ftray.base.serialization.reductions import Call as LoadsAs
from ftray.exceptions import SerializationError
from ftray.features.checkpoints import class_ids, results
from ftray.features.checkpoints.calls import Call, Function
from ftray.features.checkpoints.fingerprint import (
    Fingerprinter,
    UnstableError,
    VersionedFingerprinter,
    class_name,
    combine,
    encode_plain,
)
from ftray.features.checkpoints.footprints.cached_files import Cache
from ftray.features.checkpoints.footprints.traces import Trace, Tracer, has_traced_parent
from ftray.features.checkpoints.formats import Large
from ftray.features.checkpoints.identities import Identity
from ftray.features.checkpoints.keys import NO_SCOPE, Scope, name_in, placeholders, sketch, ticket_of
from ftray.features.checkpoints.locations import is_url, open_storage
from ftray.features.checkpoints.reporter import Reporter, Source
from ftray.features.checkpoints.requests import Address, Job
from ftray.features.checkpoints.session import Checkpoints, checkpoints_of, untimed
from ftray.features.checkpoints.store import CheckpointStore
from ftray.features.checkpoints.stubs import Stub
from ftray.features.checkpoints.tally import decode_profile
from ftray.features.checkpoints.watching import Note
from ftray.features.core import Core, core_or_none, get_core
from ftray.gcs.state.commands import JobKvPut
from ftray.gcs.state.namespaces import CHECKPOINT_JOBS
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.interrupts import interruptible
from ftray.owner.tasks.records import FunctionInfo, TaskRecord

log = logging.getLogger("ftray.checkpoints")

RECORD_BYTES = 32 << 10
"""A call's results beyond this size get files of their own."""
SMALL_BYTES = 512
"""A stub is no smaller than such a value."""
ACTOR_COUNT = -100
"""In place of the number of results, in a `Runner` that only carries an actor's class."""
_NUMBERS = frozenset((int, float, bool, NoneType))
"""Results of these types can be stored, so they need not be serialized to find that out."""

Args = tuple[Any, ...]
Submit = Callable[[TaskRecord, bytes], None]


def begin(core: Core, location: str) -> None:
    """Gives a driver's job its checkpoint directory. Raises CheckpointError."""
    runtime = core.runtime
    store = CheckpointStore(open_storage(location))
    job = Job(store.storage.location, Address(runtime.worker_id, runtime.endpoint))
    checkpoints = checkpoints_of(core)
    checkpoints.scopes[b""] = Scope(b"")
    checkpoints.join(core, job, hash_value, hash_first, store)
    stored = JobKvPut(runtime.job_id, CHECKPOINT_JOBS, runtime.job_id, msgspec.msgpack.encode(job))
    ask_gcs(core, "recording the job's checkpoint directory", core.gcs.command, stored)


def _joined(core: Core, job: Job) -> Checkpoints:
    checkpoints = checkpoints_of(core)
    if checkpoints.job is None:
        checkpoints.join(core, job, hash_value, hash_first)
    return checkpoints


def _job_of(core: Core, ask: bool) -> Job | None:
    """`ask`: also if no `Runner` has told this worker, as in an actor."""
    job = checkpoints_of(core).job
    if job is not None or not ask or core.runtime.is_driver:
        return job
    found = ask_gcs(
        core, "reading the job's checkpoint directory", core.gcs.read_kv, CHECKPOINT_JOBS, core.runtime.job_id
    )
    return None if found is None else msgspec.msgpack.decode(found, type=Job)


# --- hashing ----------------------------------------------------------------------------------------------------------


@stable_name
def hash_value(value: Any) -> Identity:
    """The identity of an object's value. Also runs as a task."""
    return _identity(Fingerprinter(partial(substitute, None)), value)


@stable_name
def hash_first(value: Any) -> Identity:
    """The identity of a value, as the first release computed it."""
    return _identity(first_hasher(None), value)


def _identity(hasher: Fingerprinter, value: Any) -> Identity:
    try:
        return hasher.digest(value, "the value of a reference among its arguments")
    except UnstableError as error:
        return str(error)


# --- submitting -------------------------------------------------------------------------------------------------------


def bind(
    core: Core,
    function: Any,
    options: Mapping[str, Any],
    shared: dict[Any, Any],
    make_remote: Callable[[Any, dict[str, Any]], Any],
) -> Submitter | None:
    """The submitter of a remote function's calls; None in a job without a checkpoint directory. `shared` lasts for the
    session, and is common to the function's option sets."""
    marked = bool(options.get("checkpoint"))
    job = _job_of(core, ask=marked)
    if job is not None:
        return Submitter(core, job, function, options, return_count(options, function), shared, make_remote)
    if marked and not shared.get("warned"):
        shared["warned"] = True
        log.warning(
            "%s has checkpoint=True, but its results are not stored: the job has no checkpoint directory. Call "
            "ftray.init(checkpoint_dir=...), or set FTRAY_CHECKPOINT_DIR",
            function.__qualname__,
        )
    return None


class Submitter:
    """Names the calls of one remote function with one set of options. `runner` is what to export, under `variant`."""

    def __init__(
        self,
        core: Core,
        job: Job,
        function: Any,
        options: Mapping[str, Any],
        count: int,
        shared: dict[Any, Any],
        make_remote: Callable[[Any, dict[str, Any]], Any],
    ) -> None:
        self._core = core
        self._job = job
        self._checkpoints = _joined(core, job)
        self._name: str = function.__qualname__.encode(errors="replace").decode()
        self._marked = bool(options.get("checkpoint"))
        self._version = options.get("checkpoint_version")
        self._callable = function
        self._count = count
        self._shared = shared
        self._make_remote = make_remote
        self._function: Function | None = None
        self._placeholders = placeholders(system.urandom(16)) if self._marked else iter(())
        self._code: Code | None = None
        self._source: Source | None = None
        # What the driver submits without a mark is no part of a checkpointed call: its results count by content.
        self._in_task = not core.runtime.is_driver or not core.runtime.endpoint
        internal = function in (examine, examine_files, hash_value, hash_first)
        site = site_of(core, options, 1.0) if self._marked or (self._in_task and not internal) else None
        self.variant: tuple[Any, ...] = (
            ("checkpointed", count, self._version, site) if self._marked else ("named", site)
        )
        # The hash is taken when the function is exported, so both have the same values of its globals.
        if self._marked:
            if (*self.variant, "code") not in shared:
                shared[*self.variant, "code"] = self._hash_code(function)
            self._code = shared[*self.variant, "code"]
        if site is not None:
            line = getattr(getattr(function, "__code__", None), "co_firstlineno", 0)  # Lambdas share their name.
            label = ascii((function.__module__, self._name, line)).encode() + (self._code.digest if self._code else b"")
            self._source = source_of(label, site, job.driver)
        versioned = self._marked and self._version is not None
        reports = system.owns_interpreter and not versioned
        self.runner = Runner(function, function.__name__, self._name, job, count, self._source if reports else None)
        if self._source is not None:
            self.runner.site = self._source.site
        where = (*RESOURCE_OPTIONS, *PLACING_OPTIONS, "runtime_env")
        placed = {name: value for name, value in options.items() if name in where}
        self._hashers = cache(lambda hasher: make_remote(hasher, {**placed, "max_calls": 0}))

    def _hash_code(self, function: Any) -> Code | None:
        earlier = self._checkpoints.requests.ask(self._job.driver, "profile", self._name)
        profile = None if earlier is None else decode_profile(earlier)
        try:
            return Code(self._core, function, self._name, self._count, self._version, profile)
        except UnstableError as error:
            self._warn("code", str(error))
            return None

    def set_environment(self, environment: str) -> None:
        """Completes the construction with the calls' packed runtime environment."""
        core = self._core
        code = self._code
        source = self._source
        hashers = self._hashers
        if code is None or source is None:
            return
        if (shared := self._shared.get((*self.variant, environment))) is None:
            verdicts = self._checkpoints.verdicts(
                self._name, source, self._in_task, partial(probe, core, self._make_remote)
            )
            shared = self._shared[*self.variant, environment] = (
                *code.keys(environment, core.runtime.environment),
                verdicts,
                checks_for(core, self._make_remote, source.site),
            )
            if system.owns_interpreter:
                called = shared[0].tag, code.definitions, code.variables
                self._checkpoints.requests.ask(self._job.driver, "record_use", self._name, *called)
        evidence = source.name if self._version is None else b""
        self._function = Function(
            self._name,
            code.classes,
            evidence,
            lambda ref: hashers(hash_value).remote(ref),
            lambda ref: hashers(hash_first).remote(ref),
            *shared,
        )

    def _warn(self, topic: str, why: str) -> None:
        with self._core.runtime.lock:
            self._checkpoints.calls.warn(self._name, topic, why)
            self._core.runtime.flush()

    def prepare(
        self, context: TaskContext, args: Args, kwargs: dict[str, Any], directory: str
    ) -> tuple[TaskContext, Args, Submit | None]:
        """Returns the context that numbers a call, its arguments with its ticket, and the function that submits it if
        it is checkpointed or traced. The calls of a traced task's threads are that task's children."""
        if directory:  # The same relative path means another file there, so it counts like an argument.
            kwargs = {**kwargs, "current directory": directory.removeprefix(self._core.runtime.directory.home + "/")}
        ticket, submit = self._ticket(context, args, kwargs)
        tracer = self._checkpoints.tracer
        if tracer.traces and self._source is not None and (trace := tracer.current()) is not None:
            return trace.context, (*args, ticket), partial(self._submit_traced, trace, submit)
        return context, (*args, ticket), submit

    def _submit_traced(self, trace: Trace, submit: Submit | None, task: TaskRecord, payload: bytes) -> None:
        core = self._core
        (submit or core.submitter.submit)(task, payload)
        with core.runtime.lock:
            may_pass_handle = bool(task.pinned_ids) and not core.actors.handles.isdisjoint(task.pinned_ids)
            trace.follow(task, lambda: may_pass_handle or self._finds_actors)

    @cached_property
    def _finds_actors(self) -> bool:
        """Whether the function's code, or that of its subtasks, may look an actor up."""
        hasher = Fingerprinter(partial(substitute, None))
        try:
            hasher.digest(self._callable)
        except UnstableError:
            return True
        return "get_actor" in hasher.names or "get_if_exists" in hasher.strings

    def _ticket(self, context: TaskContext, args: Args, kwargs: dict[str, Any]) -> tuple[int, Submit | None]:
        core = self._core
        core.runtime.check_entry()
        if self._in_task and self._source is not None and (caller := caller_of(core)) is not None:
            self._checkpoints.tell_call(caller, self._source.name)
        scope = self._scope(context)
        if scope is None:
            if self._marked:
                self._warn("scope", "it was submitted by a thread or actor that a task started, or by an actor's task")
            return NO_SCOPE, None
        if self._function is not None:
            try:
                call = self._call(self._function, scope, args, kwargs)
            except UnstableError as error:
                self._warn("arguments", str(error))
            else:
                return call.ticket, partial(self._submit, call)
        summary = sketch(args, kwargs)
        try:
            with core.runtime.lock:
                return ticket_of(scope.name_call(self._name.encode(), summary), stores=False), None
        except OSError:
            return NO_SCOPE, None

    def _call(self, function: Function, scope: Scope, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        placeholder = next(self._placeholders)
        if not kwargs and SCALARS.issuperset(map(type, args)):
            call = Call(function, scope, encode_plain(args), (), (), placeholder)
            call.first_arguments = call.arguments
            return call
        inputs: list[bytes] = []
        hasher = (Fingerprinter if self._version is None else VersionedFingerprinter)(partial(substitute, inputs))
        call = Call(function, scope, hash_arguments(hasher, args, kwargs), inputs, hasher.classes, placeholder)
        call.first_arguments = None
        if function.first_key is not None:
            with suppress(UnstableError):
                call.first_arguments = hash_arguments(first_hasher([]), args, kwargs)
        return call

    def _submit(self, call: Call, task: TaskRecord, payload: bytes) -> None:
        core = self._core
        call.task = task
        call.payload = payload
        core.runtime.features.on_checkpointed_call(task)
        if core.runtime.endpoint:
            if call.inputs:
                core.callbacks.prepare()
            self._checkpoints.calls.submit(call)
        else:
            with core.runtime.lock:
                for object_id in call.inputs:
                    core.runtime.table.add_local(object_id)
            core.objects.wait_ready([ObjectRef(object_id, core.objects) for object_id in call.inputs], None)
            self._checkpoints.calls.run_locally(call)

    def _scope(self, context: TaskContext) -> Scope | None:
        scope: Scope | int | None = getattr(context, "scope", None)
        if isinstance(scope, int):
            scope = context.scope = Scope(name_in(scope))
        if scope is not None:
            return scope
        place = self._core.worker_state
        if place is None:
            return self._checkpoints.scopes.get(b"")
        if place.creation is None:
            return None
        incarnation = place.creation.task_id + b"%d" % place.incarnation
        if incarnation not in self._checkpoints.scopes:
            self._checkpoints.scopes.setdefault(incarnation, self._actor_scope(place.creation, place.incarnation))
        return self._checkpoints.scopes[incarnation]

    def _actor_scope(self, creation: Any, incarnation: int) -> Scope | None:
        """The driver numbers its equal actors. A task's actors have no name: the next run may skip that task."""
        if creation.owner != self._job.driver.worker_id:
            return None
        name = self._checkpoints.requests.ask(self._job.driver, "name_actor", creation.task_id, _description(creation))
        return None if name is None else Scope(combine(name, b"%d" % incarnation) if incarnation else name, name)


def _description(creation: Any) -> bytes:
    """What equal actors have in common."""
    arguments = b"" if b"ftray" in creation.args else bytes(creation.args)
    return combine(ascii((creation.class_name, creation.name)).encode(), arguments)


def number_actor(core: Core, creation: Any) -> None:
    """A driver names its actors in the order of their creation. That of their first calls may differ between runs."""
    checkpoints = checkpoints_of(core)
    if checkpoints.job is not None and checkpoints.job.driver.worker_id == core.runtime.worker_id:
        arguments = creation.task_id, _description(creation)
        with core.runtime.lock:
            checkpoints.requests.send(checkpoints.job.driver, "name_actor", arguments, lambda name: None)


def export_actor(core: Core, kind: type, options: Mapping[str, Any]) -> tuple[FunctionInfo, bytes] | None:
    """The class of an actor that a checkpointed task may use, in a form that makes it report, and its source."""
    checkpoints = checkpoints_of(core)
    caller = caller_of(core)
    job = checkpoints.job
    if job is None or not system.owns_interpreter:
        return None
    if caller is None and not options.get("name"):
        return None
    source = source_of(class_name(kind).encode(), site_of(core, options, 0.0), job.driver)
    if caller is not None:
        checkpoints.tell_call(caller, source.name)
    runner = Runner(kind, kind.__name__, kind.__qualname__, job, ACTOR_COUNT, source)
    code = LoadsAs(getattr, runner, "_function") if core.runtime.endpoint else kind
    info, data = serialize_code(core, code, kind.__name__)
    if info.function_id not in checkpoints.exported:
        core.functions.export(info, data)
        checkpoints.exported.add(info.function_id)
    return info, source.name


# --- running ----------------------------------------------------------------------------------------------------------


_call = interruptible(operator.call)
"""Calls user code in a frame that lets a cancellation interrupt it."""


@stable_name
class Runner:
    """Calls a task's function in the scope that its ticket names, reports what it has used, and writes its large
    results to their files."""

    _makes_spares = False
    """Whether large results get store copies. Stored pickles have this name, and the earliest lack it."""

    site = b""
    """The encoded site. It is empty if no call is traced, as in the pickles that earlier releases have stored."""

    _reporter: Reporter | None = None
    _source: Source | None = None
    _notes_before: set[Note]

    def __new__(cls, *arguments: Any) -> Self:
        runner = super().__new__(cls)
        if not arguments and (core := core_or_none()) is not None:  # It is being unpickled, before its function.
            if core.worker_state is None or core.worker_state.creation is None:  # Actors' files are not watched.
                checkpoints_of(core).tracer.watch_files()
            runner._reporter = reporter = reporter_of(core)
            runner._notes_before = set() if reporter is None else set(reporter.watcher.pending)
        return runner

    def __init__(self, function: Any, name: str, qualname: str, job: Job, count: int, source: Source | None) -> None:
        self._reports_as = source and (source.name, source.site)
        self._function = function
        self.__name__ = name
        self.__qualname__ = qualname
        self._job = job
        self._count = count
        self._makes_spares = is_url(job.location)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        core = core_or_none()
        reporter = self._reporter
        if core is None or reporter is None:
            return
        reporter.watcher.pending &= self._notes_before  # The roots of the function say more exactly what it has loaded.
        if not state.get("_reports_as"):
            return
        name, site = state["_reports_as"]
        self._source = source = Source(name, site, self._job.driver)
        if self._count != ACTOR_COUNT:
            reporter.open(source, self._function, partial(substitute, None, first_release=True))
        elif reporter.running is None and core.worker_state is not None:
            _joined(core, self._job)
            reporter.open_actor(source, self._function, partial(substitute, None, first_release=True))

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        core = get_core()
        ticket = args[-1]
        context = current_task.get()
        checkpoints = _joined(core, self._job)
        if ticket != NO_SCOPE and context is not None:
            context.scope = ticket
        tracer = checkpoints.tracer
        trace = None
        if self.site and context is not None and (ticket > 0 or has_traced_parent(context)):
            core.on_actor_call = on_actor_call
            trace = Trace(context, self._label, self.site, self)
        result = None
        goes_on = False
        outer = self._enter(tracer)
        try:
            if trace is not None:
                tracer.begin(trace, (*args[:-1], *kwargs.values()))
            result = _call(self._function, *args[:-1], **kwargs)
            stores = ticket > 0 and self._count > 0
            values = self._storable(core, checkpoints, result) if stores else result
            if trace is not None and core.execution is not None and (stores or self._count == 1):
                trace.with_reply = core.execution.state.footprints
            goes_on = type(values) is GeneratorType and self._count not in (0, 1) and bool(self._source or trace)
            return self._reporting(result, tracer, trace) if goes_on else values
        except BaseException:
            if trace is not None:
                trace.has_failed = True
            raise
        finally:  # A caller may also use the error.
            self._leave(tracer, outer)
            if not goes_on:
                tracer.end(self._label, trace, result)

    def _enter(self, tracer: Tracer) -> tuple[Any, Source | None]:
        """Marks the function as running. Returns what ran before, since tasks are nested in local mode."""
        reporter = self._reporter
        outer = tracer.function, None if reporter is None else reporter.running
        tracer.function = self._function
        if reporter is not None:
            reporter.running = self._source
        return outer

    def _leave(self, tracer: Tracer, outer: tuple[Any, Source | None]) -> None:
        tracer.function = outer[0]
        if (reporter := self._reporter) is not None:
            reporter.running = outer[1]
            if self._source is None:
                reporter.forget_task()
            else:
                reporter.report(self._source)

    @cached_property
    def _label(self) -> str:
        """Identifies the function in this process. Lambdas share their name."""
        return f"{self.__qualname__} {id(self._function)}"

    def may_read_unseen(self) -> bool:
        return self._reporter is None or self._source is None or self._reporter.may_read_unseen(self._source)

    def reaches(self, cache: Cache) -> bool:
        if self._reporter is None or self._source is None:
            return False
        return self._reporter.reaches(self._source, cache.names, cache.places)

    def _reporting(
        self, items: Generator[Any, None, Any], tracer: Tracer, trace: Trace | None
    ) -> Generator[Any, None, Any]:
        """A generator runs after its task's function has returned."""
        try:
            with closing(items):
                while True:
                    outer = self._enter(tracer)
                    try:
                        item = [_call(next, items)]
                    except StopIteration as stop:
                        return stop.value
                    finally:
                        self._leave(tracer, outer)
                    if trace is not None:
                        tracer.flush(trace)
                    yield item.pop()
        finally:
            tracer.end(self._label, trace, None)

    def _storable(self, core: Core, checkpoints: Checkpoints, result: Any) -> Any:
        """The result of a checkpointed call, with stubs in place of its large values."""
        if self._count == 1:
            if type(result) in _NUMBERS and getsizeof(result) < SMALL_BYTES:
                return result
            return self._stored(core, checkpoints, [result])[0]
        if isinstance(result, str | bytes) or not hasattr(result, "__iter__"):
            return result  # which fails as for any task
        values = _call(list, result if hasattr(result, "__len__") else islice(result, self._count + 1))
        return self._stored(core, checkpoints, values) if len(values) == self._count else values

    def _stored(self, core: Core, checkpoints: Checkpoints, values: list[Any]) -> list[Any]:
        """The values with stubs in place of the large ones; unchanged if one cannot be stored."""
        try:
            packed = [serialize(value) for value in values]
        except SerializationError:
            return values  # which fails as for any task
        if any(each.refs or not results.is_storable(each.inband) for each in packed):
            with core.runtime.lock:
                checkpoints.calls.warn(self.__qualname__, "result", results.BOUND_TO_SESSION)
                core.runtime.flush()
            return values
        room = min(RECORD_BYTES, core.runtime.config.inline_bytes_max)
        stored = []
        stubs: list[tuple[int, Stub, Serialized]] = []
        for index, (value, each) in enumerate(zip(values, packed)):
            if each.size <= max(room, SMALL_BYTES):
                room -= each.size
                stored.append(value)
            elif (large := self._write(core, checkpoints, each)) is not None:
                ids = {x: x for x in class_ids.ids_in(each.inband)}
                stored.append(stub := Stub(self._job, self.__qualname__, large, ids))
                stubs.append((index, stub, each))
            else:
                return values
        if self._makes_spares and core.execution is not None:
            for index, stub, each in stubs:
                checkpoints.store_copies.write(*core.execution.runner.current(), index, stub, each)
        return stored

    def _write(self, core: Core, checkpoints: Checkpoints, value: Serialized) -> Large | None:
        with untimed(core):
            return checkpoints.large_values.write(self._job, self.__qualname__, value)
