"""The parts of checkpoints' evidence that need the API: hashes of ftray's own objects, sites, probes and named actors.

Role: shell. A *probe* is a task without resources that checks reports where their function could run, and in its
runtime environment: the submitter's own files, packages and variables may be others than a worker's.
"""

from __future__ import annotations

import importlib
import json
import os
from collections.abc import Callable, Mapping
from functools import cache, partial
from types import ModuleType
from typing import Any

import msgspec

from ftray.api.actor_handles import ActorHandle, ActorMethod
from ftray.api.calls.options import resource_needs
from ftray.api.calls.placing import is_placed, placing_of
from ftray.api.calls.typed import Runs
from ftray.api.strategies import Bundles, NodeAffinitySchedulingStrategy
from ftray.base import system
from ftray.base.pickled_names import stable_name
from ftray.base.wire.placement import is_driver_node, labels_of
from ftray.features.checkpoints.evidence import HOOK, Evidence, Surroundings, differences
from ftray.features.checkpoints.fingerprint import Fingerprinter, SessionBoundError, UnstableError, combine
from ftray.features.checkpoints.formats import KEY_BYTES
from ftray.features.checkpoints.ledger import Site
from ftray.features.checkpoints.reach import Reach
from ftray.features.checkpoints.reporter import Fact, Reporter, Source
from ftray.features.checkpoints.requests import Address
from ftray.features.checkpoints.session import checkpoints_of
from ftray.features.checkpoints.sources import Modules
from ftray.features.checkpoints.tally import changed
from ftray.features.checkpoints.watching import ACTOR
from ftray.features.core import Core
from ftray.features.current_core import get_core
from ftray.gcs.state.commands import JobKvPut
from ftray.gcs.state.namespaces import CHECKPOINT_ACTORS
from ftray.owner.shell.gcs_queries import ask_gcs, node_rows
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.runtime_env import HOOK_URI, RuntimeEnv, decode, merge

NODES_PROBED_MAX = 8
LOOKING = "looking for an actor that a checkpointed task uses"
_PATH_FIELDS = ("working_dir", "py_modules")

MakeRemote = Callable[[Any, dict[str, Any]], Any]


# --- hashing ----------------------------------------------------------------------------------------------------------


def substitute(inputs: list[bytes] | None, value: Any, first_release: bool = False) -> Any:
    """What counts of ftray's own objects. References are added to `inputs`, if they are allowed."""
    kind = type(value)
    if not kind.__module__.startswith("ftray.") and not issubclass(kind, ActorHandle | Runs):
        return NotImplemented
    if issubclass(kind, ObjectRef):
        if inputs is None:
            raise SessionBoundError("an object reference")
        inputs.append(value.binary())
        return "reference", len(inputs)
    if issubclass(kind, ActorHandle) and value._ftray_facts.durable and not first_release:
        return "durable actor", value._ftray_ref.binary()
    if issubclass(kind, ActorHandle) and value._ftray_facts.checkpoints:
        identity = value._ftray_facts.checkpoints[:KEY_BYTES]
        state = checkpoints_of(get_core()).actor_states.get(value._ftray_calls.actor_id, b"")
        if isinstance(state, bytes):
            return "actor", identity, state
    if issubclass(kind, ActorHandle | ActorMethod):
        raise SessionBoundError("an actor handle")
    if issubclass(kind, Bundles):
        raise SessionBoundError("a placement group")
    if issubclass(kind, Runs):  # a remote function or class
        options = vars(value).get("_options") or vars(value).get("_ftray_options") or {}
        environment = dict(options.get("runtime_env") or {})
        if first_release:
            return value.__wrapped__, options.get("num_returns"), environment
        if paths := {name: environment[name] for name in _PATH_FIELDS if name in environment}:
            from ftray.driver.packaging import pack_environment

            environment.update(pack_environment(get_core(), paths))  # The names of packages are their hashes.
        return value.__wrapped__, options.get("num_returns"), environment, options.get("checkpoint_version")
    return NotImplemented


def code_hasher(core: Core) -> Fingerprinter:
    """For a function or class that is to run in workers. In local mode, tasks see the program's own caches."""
    if not core.runtime.endpoint:
        return Fingerprinter(partial(substitute, None))
    return Fingerprinter(partial(substitute, None), Reach(Modules().find).is_cache)


# --- sources ----------------------------------------------------------------------------------------------------------


def reporter_of(core: Core) -> Reporter | None:
    """None in the simulator, whose processes share their modules."""
    checkpoints = checkpoints_of(core)
    if checkpoints.reporter is None and system.owns_interpreter:
        tracer = checkpoints.tracer
        checkpoints.reporter = Reporter(
            core.runtime, checkpoints.requests, _fact_about, tracer.unwatched, tracer.arrived.add
        )
        tracer.follow_variables(checkpoints.reporter.watcher.assigned)
    return checkpoints.reporter


def caller_of(core: Core) -> Source | None:
    """The source that is running here, if anything may depend on what it calls."""
    reporter = checkpoints_of(core).reporter
    return None if reporter is None else reporter.running


def site_of(core: Core, options: Mapping[str, Any], default_cpus: float) -> Site:
    needs = resource_needs(options, default_cpus)
    where = placing_of(options, needs, "a call").where if is_placed(options) else None
    environment = _as_given(options.get("runtime_env") or {})
    if (caller := caller_of(core)) is not None and core.runtime.endpoint:
        inherited = msgspec.msgpack.decode(caller.site, type=Site).environment
        environment = dict(merge(json.loads(inherited or "{}"), environment))
    resources = tuple(sorted(name for name, amount in needs.items() if amount and name != "memory"))
    return Site(resources, where, json.dumps(environment, sort_keys=True, default=dict) if environment else "")


def _as_given(own: Mapping[str, Any]) -> dict[str, Any]:
    """With its local paths, so that a later run packs what is there then."""
    environment = dict(RuntimeEnv.of(own)) if own else {}
    if "py_modules" in environment:
        environment["py_modules"] = [_path_of(x) if isinstance(x, ModuleType) else x for x in environment["py_modules"]]
    if callable(hook := environment.get("worker_process_setup_hook")):
        from ftray.driver.packaging import pack_environment

        environment.update(pack_environment(get_core(), {"worker_process_setup_hook": hook}))
    return environment


def _path_of(module: ModuleType) -> str:
    return str(next(iter(getattr(module, "__path__", ())), module.__file__))


def source_of(label: bytes, site: Site, driver: Address) -> Source:
    encoded = msgspec.msgpack.encode(site)
    return Source(combine(label, encoded), encoded, driver)


# --- probes -----------------------------------------------------------------------------------------------------------


@stable_name
def examine(reports: list[bytes]) -> list[str]:
    """For each report, why it does not hold in this process. Runs as a task."""
    reporter = reporter_of(get_core())
    here = reporter.surroundings(present=True) if reporter else Surroundings(os.environ, {}, "", _fact_about)
    importlib.invalidate_caches()
    answers = []
    for report in reports:
        evidence = msgspec.msgpack.decode(report, type=Evidence)
        if evidence.doubt:
            answers.append(f"in the earlier run, {evidence.doubt}")
        else:
            answers.append(changed(found) if (found := differences(evidence, here)) else "")
    return answers


def probe(core: Core, make_remote: MakeRemote, site: Site, reports: list[bytes]) -> list[str]:
    """A report holds if it does on a node where its function may run: a new run could give the same result there."""
    if not system.owns_interpreter:
        return examine(reports)

    def start(node: str | None) -> ObjectRef[list[str]]:
        return start_probe(make_remote, examine, site, node, reports)

    first, *others = nodes_for(core, site) or [None]
    answers: list[str] = core.objects.get([start(first)], None)[0]
    if any(answers) and others:
        for further in core.objects.get(list(map(start, others[: NODES_PROBED_MAX - 1])), None):
            answers = [why if again else "" for why, again in zip(answers, further, strict=True)]
    return answers


def start_probe(make_remote: MakeRemote, function: Any, site: Site, node: str | None, argument: Any) -> ObjectRef[Any]:
    options: dict[str, Any] = {"num_cpus": 0, "runtime_env": json.loads(site.environment or "{}")}
    options["scheduling_strategy"] = "DEFAULT" if node is None else NodeAffinitySchedulingStrategy(node, soft=True)
    ref: ObjectRef[Any] = make_remote(function, options).remote(argument)
    return ref


def nodes_for(core: Core, site: Site) -> list[str | None]:
    """This process's node first. A stored result does not wait for a node with its resources."""
    if not core.runtime.endpoint:
        return []
    able = [
        (bytes.fromhex(node["NodeID"]), node["Labels"])
        for node in node_rows(core)
        if node["Alive"] and not is_driver_node(node["Labels"]) and all(map(node["Resources"].get, site.resources))
    ]
    if (where := site.where) is not None:
        for rule in (where.allows, where.prefers):
            able = [(node, labels) for node, labels in able if rule(node, labels_of(node, labels))] or able
    return [node.hex() for node, _ in sorted(able, key=lambda each: each[0] != core.runtime.node_id)]


# --- named actors and the setup hook ----------------------------------------------------------------------------------


def describe_actor(core: Core, actor_id: bytes, source: bytes, kind: type, arguments: Any) -> None:
    """Records a named actor's code and arguments for those who find it, before it is registered."""
    parts = [source]
    for value, otherwise in ((kind, actor_id), (arguments, b"")):
        try:
            parts.append(code_hasher(core).digest(value))
        except UnstableError:
            parts.append(otherwise)
    with core.runtime.lock:
        core.gcs.command(
            JobKvPut(core.runtime.job_id, CHECKPOINT_ACTORS, actor_id, source + combine(*parts[1:])), lambda _: None
        )


def on_actor_found(core: Core, name: str, namespace: str, actor_id: bytes) -> None:
    """`get_actor` has succeeded. Nothing in the caller's code says what the actor's is."""
    checkpoints = checkpoints_of(core)
    reporter = checkpoints.reporter
    caller = caller_of(core)
    if reporter is None:
        return
    if actor_id not in reporter.descriptions:
        reporter.descriptions[actor_id] = _description(core, actor_id)
    source, digest = reporter.descriptions[actor_id]
    if caller is not None:
        checkpoints.tell_call(caller, source)
    subject = ACTOR, "" if namespace == core.runtime.namespace else namespace, name
    fact = f"the actor {name!r}", digest
    if reporter.facts.setdefault(subject, fact) != fact:  # It has been replaced, and the results are of both.
        reporter.facts[subject] = fact[0], b"replaced"
        reporter.watcher.changes += 1
    reporter.watcher.note(subject)


def _description(core: Core, actor_id: bytes) -> tuple[bytes, bytes]:
    """An actor's source and hash. One that a job without checkpoints has created is equal only to itself."""
    found = ask_gcs(core, LOOKING, core.gcs.read_kv, CHECKPOINT_ACTORS, actor_id)
    return (b"", actor_id) if found is None else (bytes(found[:16]), bytes(found[16:]))


def _fact_about(subject: tuple[str, ...]) -> Fact:
    core = get_core()
    if subject[0] == HOOK:
        return "the setup hook", _hook_digest(decode(core.runtime.environment).get("worker_process_setup_hook", ""))
    _, namespace, name = subject
    record = ask_gcs(core, LOOKING, core.gcs.named_actor, namespace or core.runtime.namespace, name)
    return f"the actor {name!r}", b"" if record is None else _description(core, record.actor_id)[1]


@cache
def _hook_digest(hook: str) -> bytes:
    core = get_core()
    if (match := HOOK_URI.fullmatch(hook)) is not None:
        return code_hasher(core).digest(core.functions.fetch(bytes.fromhex(match[1])))
    module, _, function = hook.rpartition(".")
    return code_hasher(core).digest(getattr(importlib.import_module(module), function)) if hook else b""
