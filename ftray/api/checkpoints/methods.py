"""Connects actors to checkpoints: exports their classes, and submits the calls of methods with `checkpoint=True`.

Role: shell, in the processes that create and call actors; the functions are not called under the lock.

An actor with such methods has a *key*, a hash of its class and its constructor's arguments, which all its handles
carry. Equal actors have equal keys, so they share their results. The constructor's files are a part of each call's
footprint. Unless the directory is new, the actor loads its class only when a call has to run.

Rule: the arguments of another method may change what a checkpointed one returns. So a caller's earlier calls with
arguments are a part of the key, unless their methods are `read_only`. The actor follows that hash too, and a result is
not reused if its caller had another.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple

import msgspec

from ftray.api.actor_handles import ActorHandle
from ftray.api.calls.actor_facts import MethodFacts
from ftray.api.calls.arguments import serialize_code
from ftray.api.calls.placing import environment_for
from ftray.api.checkpoints.evidence import caller_of, probe, site_of, source_of, substitute
from ftray.api.checkpoints.footprints import checks_for
from ftray.api.checkpoints.function_keys import Code, hash_arguments
from ftray.api.checkpoints.functions import NO_NAME, job_of, make_call, scope_of
from ftray.api.checkpoints.runner import (
    ACTOR_COUNT,
    TICKET,
    Runner,
    hash_first,
    hash_value,
    joined,
    warn_not_checkpointed,
)
from ftray.api.task_function import RemoteFunction
from ftray.base import caller_settings, system
from ftray.base.serialization.reductions import Call as LoadsAs
from ftray.features.checkpoints.calls import Call, Function, History, Key
from ftray.features.checkpoints.fingerprint import Fingerprinter, UnstableError, class_name, combine
from ftray.features.checkpoints.formats import KEY_BYTES
from ftray.features.checkpoints.identities import HashRemotely, Identity
from ftray.features.checkpoints.keys import NO_SCOPE, placeholders
from ftray.features.checkpoints.reporter import Source
from ftray.features.checkpoints.requests import Job
from ftray.features.checkpoints.session import checkpoints_of
from ftray.features.core import Core
from ftray.features.current_core import get_core
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.waiting import Answer
from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.records import FunctionInfo, TaskRecord

log = logging.getLogger("ftray.checkpoints")

Submit = Callable[[ActorCalls, TaskRecord, bytes], None]


class _MethodKey(NamedTuple):
    name: str
    key: Key
    history: History
    is_versioned: bool


class _ActorKey(NamedTuple):
    job: Job
    source: Source
    methods: dict[str, _MethodKey]


class Export(NamedTuple):
    """An actor's class, in a form that makes its worker report."""

    info: FunctionInfo
    source: bytes
    key: bytes
    """For its handles: the hash, and then the encoded `_ActorKey`. Empty if no method is checkpointed."""


# --- creating ---------------------------------------------------------------------------------------------------------


def export_actor(
    core: Core,
    kind: type,
    options: Mapping[str, Any],
    marked: Mapping[str, MethodFacts],
    arguments: tuple[tuple[Any, ...], dict[str, Any]],
    is_detached: bool,
) -> Export | None:
    """None unless the actor has `marked` methods, or a checkpointed task may use it."""
    if (job := job_of(core, ask=bool(marked))) is None or (marked and not core.runtime.endpoint):
        if marked:
            _warn_without_directory(core.runtime.worker_id, kind.__qualname__, job is not None)
        marked = {}
    caller = caller_of(core) if job is not None else None
    if job is None or not (marked or (system.owns_interpreter and (caller is not None or options.get("name")))):
        return None
    checkpoints = joined(core, job)
    source = source_of(class_name(kind).encode(), site_of(core, options, 0.0), job.driver)
    if caller is not None:
        checkpoints.tell_call(caller, source.name)
    runner = Runner(kind, kind.__name__, kind.__qualname__, job, ACTOR_COUNT, source, system.owns_interpreter)
    key = b""
    try:
        key = _key_of(core, _ActorKey(job, source, {}), kind, options, marked, arguments) if marked else b""
    except UnstableError as error:
        for name in marked:
            warn_not_checkpointed(core, f"{kind.__qualname__}.{name}", "code", str(error))
    runner.sleeps = bool(key) and not is_detached
    code = LoadsAs(getattr, runner, "_function") if core.runtime.endpoint else kind
    info, data = serialize_code(core, code, kind.__name__)
    if info.function_id not in checkpoints.exported:
        core.functions.export(info, data)
        checkpoints.exported.add(info.function_id)
    return Export(info, source.name, key)


@lru_cache(maxsize=1024)
def _warn_without_directory(session: bytes, name: str, is_local: bool) -> None:
    why = "the job has no checkpoint directory. Call ftray.init(checkpoint_dir=...), or set FTRAY_CHECKPOINT_DIR"
    why = "local mode stores only those of tasks" if is_local else why
    log.warning("%s has methods with checkpoint=True, but their results are not stored: %s", name, why)


def _key_of(
    core: Core,
    actor: _ActorKey,
    kind: type,
    options: Mapping[str, Any],
    marked: Mapping[str, MethodFacts],
    arguments: tuple[tuple[Any, ...], dict[str, Any]],
) -> bytes:
    """Fills in the actor's methods. Waits for the references among the arguments. Raises UnstableError."""
    checkpoints = checkpoints_of(core)
    inputs: list[bytes] = []
    hasher = Fingerprinter(partial(substitute, inputs))
    constructed = combine(hash_arguments(hasher, *arguments), *_identify(core, inputs), _surroundings(core))
    environment = environment_for(core, options)
    classes = list(hasher.classes)
    for method, facts in marked.items():
        name = f"{kind.__qualname__}.{method}"
        function = getattr(kind, method)
        version = function.__ftray_method_options__.get("checkpoint_version")
        code = Code(core, kind if version is None else function, name, facts.num_returns, version, actor.job.driver)
        key, _, history = code.keys(environment, core.runtime.environment)
        label = combine(key.label, constructed)
        actor.methods[method] = _MethodKey(name, Key(label, key.code), history, version is not None)
        classes += code.classes
        if system.owns_interpreter:
            checkpoints.requests.ask(actor.job.driver, "record_use", name, key.tag, code.definitions, code.variables)
    digest = combine(*(part for each in actor.methods.values() for part in each.key))
    checkpoints.actor_classes[digest] = classes
    return digest + msgspec.msgpack.encode(actor)


def _surroundings(core: Core) -> bytes:
    directory = core.runtime.directory
    relative = (directory.for_call(system.wall_time()) or "").removeprefix(directory.home + "/")
    return relative.encode() + caller_settings.for_call()


def _identify(core: Core, object_ids: list[bytes]) -> list[bytes]:
    """Raises UnstableError."""
    if not object_ids:
        return []
    answer = Answer()
    core.callbacks.prepare()
    with core.runtime.lock:
        checkpoints_of(core).identities.request_all(object_ids, _hashing_with(hash_value), answer.give)
        core.runtime.flush()
    while not core.objects.block(answer.waiter, 1.0):
        core.runtime.check_open()
    identities: list[Identity] = answer.message
    if isinstance(why := identities[0], str):
        raise UnstableError(why or "an argument of its actor's constructor has failed")
    return [each for each in identities if isinstance(each, bytes)]


def _hashing_with(hasher: Callable[[Any], Identity]) -> HashRemotely:
    """The task needs no CPU, since actors may hold all of them."""
    remote = cache(lambda: RemoteFunction(hasher, {"num_cpus": 0}))
    return lambda ref: remote().remote(ref)


@lru_cache(maxsize=1024)
def _decode(key: bytes) -> _ActorKey:
    return msgspec.msgpack.decode(key[KEY_BYTES:], type=_ActorKey)


# --- calling ----------------------------------------------------------------------------------------------------------


def prepare_call(
    handle: ActorHandle, method: str, facts: MethodFacts, context: TaskContext, args: Any, kwargs: dict[str, Any]
) -> Submit | None:
    """For any call of an actor that has a key. If the call is checkpointed, this adds its ticket to `kwargs`, and
    returns the function that submits it."""
    core = handle._ftray_core
    key = handle._ftray_facts.checkpoints
    actor_id = handle._ftray_calls.actor_id
    actor = _decode(key)
    if not core.is_client and job_of(core, ask=True) == actor.job:
        checkpoints = joined(core, actor.job)
        if (caller := caller_of(core)) is not None:
            checkpoints.tell_call(caller, actor.source.name)
        state = checkpoints.actor_states.get(actor_id, b"")
        if method in actor.methods:
            if call := _call_of(core, key, method, state, context, args, kwargs):
                call.arguments = combine(call.arguments, ascii((state, facts.num_returns)).encode())
                kwargs[TICKET] = call.ticket, facts.num_returns, state, state
                return partial(_submit, core, call)
        elif (args or kwargs) and not facts.read_only and isinstance(state, bytes):
            after = checkpoints.actor_states[actor_id] = _after_call(state, method, args, kwargs)
            if core.outbox is None:
                kwargs[TICKET] = NO_SCOPE, facts.num_returns, state, after if isinstance(after, bytes) else b"unknown"
    core.on_cluster(wake, key, actor_id)
    return None


def wake(key: bytes, actor_id: bytes) -> None:
    core = get_core()
    checkpoints = checkpoints_of(core)
    with core.runtime.lock:
        checkpoints.wake(_decode(key).job.driver, actor_id)
        core.runtime.flush()


def _after_call(state: bytes, method: str, args: Any, kwargs: dict[str, Any]) -> Identity:
    try:
        return combine(state, method.encode(), hash_arguments(Fingerprinter(partial(substitute, None)), args, kwargs))
    except UnstableError as error:
        return (
            f"an earlier call of {method} may have changed its actor's state, and {error}. If that method changes "
            "nothing, mark it with @ftray.method(read_only=True)"
        )


def _call_of(
    core: Core, key: bytes, method: str, state: Identity, context: TaskContext, args: Any, kwargs: dict[str, Any]
) -> Call | None:
    """None if the call cannot be checkpointed, of which the user is warned."""
    actor = _decode(key)
    function = _function_of(core, key, method)
    scope = scope_of(core, actor.job, context)
    try:
        if core.outbox is not None:
            raise UnstableError("it was called by a durable actor")
        if scope is None or isinstance(state, str):
            raise UnstableError(state if isinstance(state, str) else NO_NAME)
        return make_call(function, scope, args, kwargs, next(placeholders(system.urandom(16))))
    except UnstableError as error:
        warn_not_checkpointed(core, function.name, "arguments", str(error))
        return None


def _function_of(core: Core, key: bytes, method: str) -> Function:
    checkpoints = checkpoints_of(core)
    digest = key[:KEY_BYTES]
    if (function := checkpoints.actor_methods.get((digest, method))) is None:
        _, source, methods = _decode(key)
        name, method_key, history, is_versioned = methods[method]
        function = checkpoints.actor_methods[digest, method] = Function(
            name,
            checkpoints.actor_classes.get(digest, ()),
            b"" if is_versioned else source.name,
            _hashing_with(hash_value),
            _hashing_with(hash_first),
            method_key,
            None,
            history,
            checkpoints.verdicts(name, source, not core.runtime.is_driver, partial(probe, core, RemoteFunction)),
            checks_for(core, RemoteFunction, name, source.site),
        )
    return function


def _submit(core: Core, call: Call, calls: ActorCalls, task: TaskRecord, payload: bytes) -> None:
    task.actor = calls
    call.task = task
    call.payload = payload
    core.runtime.features.on_checkpointed_call(task)
    if call.inputs:
        core.callbacks.prepare()
    checkpoints_of(core).calls.submit(call)
