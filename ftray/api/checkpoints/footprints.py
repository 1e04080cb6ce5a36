"""The parts of footprints that need the API: the identity of actors, and the probes that look at files on nodes.

Role: shell; the functions block, and are not called under the lock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import msgspec

from ftray.api.calls.actor_facts import HandleFacts
from ftray.api.checkpoints.evidence import LOOKING, NODES_PROBED_MAX, MakeRemote, nodes_for, start_probe
from ftray.base import system
from ftray.features.checkpoints.footprints.aftermath import Held, Terms
from ftray.features.checkpoints.footprints.checks import FootprintChecks, has_uploads
from ftray.features.checkpoints.footprints.contents import status_of
from ftray.features.checkpoints.footprints.records import Actor, File, Footprint, Status
from ftray.features.checkpoints.ledger import Site
from ftray.features.checkpoints.requests import Address
from ftray.features.checkpoints.session import checkpoints_of
from ftray.features.core import Core
from ftray.features.current_core import get_core
from ftray.gcs.state.namespaces import ACTOR_RESTORES
from ftray.gcs.state.tables import ActorState
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.owner.tasks.records import TaskRecord

ACTORS_MAX = 10_000
"""The most actors whose descriptions a worker remembers."""

Follow = Callable[[TaskRecord], None]


def on_actor_call(core: Core, actor_id: bytes, facts: HandleFacts, method: str) -> Follow | None:
    """Adds the actor to the running task's footprint before a call of a method that is not declared read-only. This may
    block and be interrupted. Returns what is to be given the call once it is submitted, under the lock."""
    tracer = checkpoints_of(core).tracer
    trace = tracer.current()
    if trace is None or method == "__ftray_ready__" or (method in facts.methods and facts.methods[method].checkpoint):
        return None
    if (actor := tracer.actors.get(actor_id)) is None:
        if len(tracer.actors) >= ACTORS_MAX:
            tracer.actors.clear()
        actor = tracer.actors[actor_id] = _describe(core, actor_id, facts)
    with core.runtime.lock:
        if actor_id not in trace.actor_ids:
            trace.actor_ids.add(actor_id)
            trace.add(Footprint(actors=(actor,)))
        if actor.durable and not trace.is_private(actor):
            return partial(trace.follow, may_write=lambda: True)
    return None


def _describe(core: Core, actor_id: bytes, facts: HandleFacts) -> Actor:
    record = ask_gcs(core, LOOKING, core.gcs.actor, actor_id)
    if record is None:  # Its creator has not registered it yet, so it has no name.
        return Actor(actor_id, facts.class_name, facts.durable)
    return Actor(
        actor_id,
        facts.class_name,
        facts.durable,
        name=record.name,
        namespace="" if record.namespace == core.runtime.namespace else record.namespace,
        detached=record.detached,
        driver=record.owner_worker_id if record.owner_worker_id == _driver_of(core).worker_id else b"",
        restore=_last_restore(core, actor_id) if facts.durable else b"",
    )


def _driver_of(core: Core) -> Address:
    job = checkpoints_of(core).job
    assert job is not None
    return job.driver


def _last_restore(core: Core, actor_id: bytes) -> bytes:
    return bytes(ask_gcs(core, LOOKING, core.gcs.read_kv, ACTOR_RESTORES, actor_id) or b"")


def examine_files(files: bytes) -> bytes:
    """The `Status` of each of the encoded files on this node. Runs as a task."""
    roots = checkpoints_of(get_core()).tracer.roots()
    return bytes(status_of(file, roots) for file in msgspec.msgpack.decode(files, type=list[File]))


def terms_of(core: Core, function: str) -> Terms:
    found = checkpoints_of(core).requests.ask(_driver_of(core), "terms", function)
    return Terms(core.runtime.worker_id) if found is None else msgspec.msgpack.decode(found, type=Terms)


def checks_for(core: Core, make_remote: MakeRemote, function: str, site: bytes) -> FootprintChecks:
    checkpoints = checkpoints_of(core)
    runtime = core.runtime
    assert checkpoints.handoff is not None
    roots = checkpoints.tracer.roots() if runtime.config.watch_checkpoint_files else None
    is_uploaded = runtime.is_driver and has_uploads(runtime.environment)
    cluster = _Cluster(core, make_remote, function)
    terms = terms_of(core, function)
    return FootprintChecks(
        cluster,
        checkpoints.handoff,
        site,
        roots,
        is_uploaded,
        checkpoints.lost_outputs,
        terms,
        checkpoints.tracer.unwatched,
    )


class _Cluster:
    def __init__(self, core: Core, make_remote: MakeRemote, function: str) -> None:
        self._core = core
        self._make_remote = make_remote
        self._function = function

    def runs_tasks_here(self) -> bool:
        core = self._core
        return not core.runtime.endpoint or core.runtime.node_id.hex() in nodes_for(core, Site(("CPU",)))

    def compare_shared(self, names: list[bytes]) -> Held:
        requests = checkpoints_of(self._core).requests
        found = requests.ask(_driver_of(self._core), "compare_aftermath", self._function, names)
        return {} if found is None else msgspec.msgpack.decode(found, type=Held)

    def why_lost(self, actor: Actor) -> str:
        """Why a write to the actor may be missing now; empty if it is still there."""
        core = self._core
        if actor.name:
            record = ask_gcs(core, LOOKING, core.gcs.named_actor, actor.namespace or core.runtime.namespace, actor.name)
        else:
            record = ask_gcs(core, LOOKING, core.gcs.actor, actor.actor_id)
        is_alive = record is not None and record.actor_id == actor.actor_id and record.state != ActorState.DEAD
        if not is_alive or actor.driver not in (b"", _driver_of(core).worker_id):
            return f"the durable actor {actor.shown()} is no longer the one that was written to"
        if _last_restore(core, actor.actor_id) != actor.restore:
            return f"the durable actor {actor.shown()} was restored from a backup, which may lack what was written"
        return ""

    def statuses(self, site: Site, files: list[File]) -> dict[File, Status]:
        """A file is the same if it is so on a node where its task may run. One that is missing is sought on all."""
        statuses = dict.fromkeys(files, Status.MISSING)
        nodes = nodes_for(self._core, site) or [None]
        self._ask(site, nodes[:1], statuses, below=Status.SAME)
        self._ask(site, nodes[1:NODES_PROBED_MAX], statuses, below=Status.SAME)
        self._ask(site, nodes[NODES_PROBED_MAX:], statuses, below=Status.CHANGED)
        return statuses

    def _ask(self, site: Site, nodes: Sequence[str | None], statuses: dict[File, Status], below: Status) -> None:
        files = [file for file, status in statuses.items() if status < below]
        if not files or not nodes:
            return
        encoded = msgspec.msgpack.encode(files)
        if system.owns_interpreter:
            probes = [start_probe(self._make_remote, examine_files, site, node, encoded) for node in nodes]
            answers = self._core.objects.get(probes, None)
        else:
            answers = [examine_files(encoded)]
        for answer in answers:
            for file, status in zip(files, answer, strict=True):
                statuses[file] = max(statuses[file], Status(status))
