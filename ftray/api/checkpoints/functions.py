"""Connects `init(checkpoint_dir=...)` and remote functions to `ftray/features/checkpoints`.

Role: shell. In a job with a checkpoint directory, every function is exported inside a `Runner` (`runner.py`), and every
call gets a ticket (`checkpoints/keys.py`), since any task may submit checkpointed ones. Other jobs do not import this
module.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, cached_property, partial
from typing import Any

import msgspec

from ftray.api.calls.options import PLACING_OPTIONS, RESOURCE_OPTIONS, return_count
from ftray.api.checkpoints.evidence import (
    caller_of,
    examine,
    probe,
    site_of,
    source_of,
    substitute,
)
from ftray.api.checkpoints.footprints import checks_for, examine_files
from ftray.api.checkpoints.function_keys import Code, first_hasher, hash_arguments
from ftray.api.checkpoints.runner import Runner, hash_first, hash_value, joined, warn_not_checkpointed
from ftray.base import system
from ftray.base.serialization.reductions import SCALARS
from ftray.base.wire.task_messages import TaskOptions
from ftray.driver.restarts import begin_series, restart_of
from ftray.features.checkpoints.calls import Call, Function
from ftray.features.checkpoints.fingerprint import (
    Fingerprinter,
    UnstableError,
    VersionedFingerprinter,
    combine,
    encode_plain,
)
from ftray.features.checkpoints.footprints.aftermath import Terms
from ftray.features.checkpoints.footprints.traces import Trace
from ftray.features.checkpoints.keys import NO_SCOPE, Scope, name_in, placeholders, sketch, ticket_of
from ftray.features.checkpoints.locations import open_storage
from ftray.features.checkpoints.reporter import Source
from ftray.features.checkpoints.requests import Address, Job
from ftray.features.checkpoints.session import checkpoints_of
from ftray.features.checkpoints.store import CheckpointStore
from ftray.features.core import Core
from ftray.gcs.state.commands import JobKvPut
from ftray.gcs.state.namespaces import CHECKPOINT_JOBS
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.tasks.records import TaskRecord

log = logging.getLogger("ftray.checkpoints")

NO_NAME = "it was submitted by a thread or actor that a task started, or by an actor's task"

Args = tuple[Any, ...]
Submit = Callable[[TaskRecord, bytes], None]


def begin(core: Core, location: str) -> None:
    """Gives a driver's job its checkpoint directory. Raises CheckpointError."""
    runtime = core.runtime
    store = CheckpointStore(open_storage(location))
    series = begin_series(core, store.storage.location)
    job = Job(store.storage.location, Address(runtime.worker_id, runtime.endpoint), series)
    checkpoints = checkpoints_of(core)
    checkpoints.scopes[b""] = Scope(b"")
    checkpoints.join(core, job, hash_value, hash_first, store, partial(_terms, core, _is_trusting()))
    stored = JobKvPut(runtime.job_id, CHECKPOINT_JOBS, runtime.job_id, msgspec.msgpack.encode(job))
    ask_gcs(core, "recording the job's checkpoint directory", core.gcs.command, stored)


def _is_trusting() -> bool:
    return os.environ.get("FTRAY_TRUST_CHECKPOINTS", "").strip().lower() in ("1", "true", "yes", "on")


def _terms(core: Core, trusts: bool) -> Terms:
    """A submitted job is identified by its first start. A job's id is unique only in its cluster."""
    runtime = core.runtime
    restart = restart_of(core)
    first = restart.earlier_jobs[0] if restart is not None and restart.earlier_jobs else runtime.job_id
    job = combine(runtime.reactor.cluster_id, first) if runtime.endpoint else runtime.worker_id
    return Terms(job[:8], trusts or not runtime.config.watch_checkpoint_files)


def job_of(core: Core, ask: bool) -> Job | None:
    """`ask`: also if no `Runner` has told this worker, as in an actor."""
    job = checkpoints_of(core).job
    if job is not None or not ask or core.runtime.is_driver:
        return job
    found = ask_gcs(
        core, "reading the job's checkpoint directory", core.gcs.read_kv, CHECKPOINT_JOBS, core.runtime.job_id
    )
    return None if found is None else msgspec.msgpack.decode(found, type=Job)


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
    job = job_of(core, ask=marked)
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
        self._checkpoints = joined(core, job)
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
        self._of_driver = core.runtime.root_context if b"" in self._checkpoints.scopes else None
        self._source: Source | None = None
        # What the driver submits without a mark is no part of a checkpointed call: its results count by content.
        self._in_task = not core.runtime.is_driver or not core.runtime.endpoint
        self._is_internal = internal = function in (examine, examine_files, hash_value, hash_first)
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
        self.runner = Runner(function, function.__name__, self._name, job, count, self._source, reports)
        where = (*RESOURCE_OPTIONS, *PLACING_OPTIONS, "runtime_env")
        placed = {name: value for name, value in options.items() if name in where}
        self._hashers = cache(lambda hasher: make_remote(hasher, {**placed, "max_calls": 0}))

    def _hash_code(self, function: Any) -> Code | None:
        try:
            return Code(self._core, function, self._name, self._count, self._version, self._job.driver)
        except UnstableError as error:
            warn_not_checkpointed(self._core, self._name, "code", str(error))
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
                checks_for(core, self._make_remote, self._name, source.site),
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

    def prepare(
        self, context: TaskContext, args: Args, kwargs: dict[str, Any], options: TaskOptions
    ) -> tuple[TaskContext, Args, Submit | None]:
        """Returns the context that numbers a call, its arguments with its ticket, and the function that submits it if
        it is checkpointed or traced. The calls of a traced task's threads are that task's children."""
        if directory := options.directory:  # The same relative path means another file there, like another argument.
            kwargs = {**kwargs, "current directory": directory.removeprefix(self._core.runtime.directory.home + "/")}
        if options.settings:
            kwargs = {**kwargs, "decimal context and locale": options.settings}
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
        if not self._marked and not self._is_internal:
            self._checkpoints.count_unmarked(self._name)
        scope = self._checkpoints.scopes[b""] if context is self._of_driver else scope_of(core, self._job, context)
        if scope is None:
            if self._marked:
                warn_not_checkpointed(core, self._name, "scope", NO_NAME)
            return NO_SCOPE, None
        if self._function is not None:
            try:
                call = make_call(self._function, scope, args, kwargs, next(self._placeholders))
            except UnstableError as error:
                warn_not_checkpointed(core, self._name, "arguments", str(error))
            else:
                return call.ticket, partial(self._submit, call)
        summary = sketch(args, kwargs)
        try:
            with core.runtime.lock:
                return ticket_of(scope.name_call(self._name.encode(), summary), stores=False), None
        except OSError:
            return NO_SCOPE, None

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


def make_call(function: Function, scope: Scope, args: Args, kwargs: dict[str, Any], placeholder: int) -> Call:
    """Raises UnstableError."""
    if not kwargs and SCALARS.issuperset(map(type, args)):
        call = Call(function, scope, encode_plain(args), (), (), placeholder)
        call.first_arguments = call.arguments
        return call
    inputs: list[bytes] = []
    hasher = (Fingerprinter if function.source else VersionedFingerprinter)(partial(substitute, inputs))
    call = Call(function, scope, hash_arguments(hasher, args, kwargs), inputs, hasher.classes, placeholder)
    call.first_arguments = None
    if function.first_key is not None:
        with suppress(UnstableError):
            call.first_arguments = hash_arguments(first_hasher([]), args, kwargs)
    return call


def scope_of(core: Core, job: Job, context: TaskContext) -> Scope | None:
    """What names the calls of this context; None if it has no name."""
    scope: Scope | int | None = getattr(context, "scope", None)
    if isinstance(scope, int):
        scope = context.scope = Scope(name_in(scope))
    if scope is not None:
        return scope
    scopes = checkpoints_of(core).scopes
    place = core.worker_state
    if place is None:
        return scopes.get(b"")
    if place.creation is None:
        return None
    incarnation = place.creation.task_id + b"%d" % place.incarnation
    if incarnation not in scopes:
        scopes.setdefault(incarnation, _actor_scope(core, job, place.creation, place.incarnation))
    return scopes[incarnation]


def _actor_scope(core: Core, job: Job, creation: Any, incarnation: int) -> Scope | None:
    """The driver numbers its equal actors. A task's actors have no name: the next run may skip that task."""
    if creation.owner != job.driver.worker_id:
        return None
    name = checkpoints_of(core).requests.ask(job.driver, "name_actor", creation.task_id, _description(creation))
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
