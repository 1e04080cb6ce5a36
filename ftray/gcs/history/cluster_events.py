"""Derives the events of nodes, jobs, actors and placement groups from the changes of the GCS tables.

Role: pure. Every head runs it on the same changes, so a new leader has the events that the old one did not store.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from ftray.base.ids import short
from ftray.base.wire.placement import is_driver_node
from ftray.gcs.history.events import (
    NAME_CHARS_MAX,
    Error,
    Event,
    Example,
    actor_fault,
    clip,
    id_in,
    node_fault,
    worker_fault,
)
from ftray.gcs.history.losses import Losses
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.lifecycle import ON_NODE
from ftray.gcs.state.namespaces import JOB_SUBMISSIONS, JOB_SUPERVISORS
from ftray.gcs.state.store import Store
from ftray.gcs.state.submissions import NAMESPACE as SUBMISSIONS
from ftray.gcs.state.submissions import STOP, was_stopped
from ftray.gcs.state.tables import (
    ActorRecord,
    ActorState,
    Change,
    DeathKind,
    GroupRecord,
    GroupState,
    JobRecord,
    JobState,
    KvRecord,
    NodeRecord,
    NodeState,
    Table,
    kv_key,
)

REASON_CHARS_MAX = 1_000
_SUPERVISED = kv_key(JOB_SUPERVISORS, b"")
_RECORDS = kv_key(JOB_SUBMISSIONS, b"")
KEY_PREFIXES = _SUPERVISED, _RECORDS
"""The prefixes of the only keys of the key-value table that matter here."""
_OWN_FAULTS = (DeathKind.WORKER_DIED, DeathKind.KILLED, DeathKind.CREATION_FAILED, DeathKind.UNSCHEDULABLE)


class ClusterEvents:
    """Follows the tables from the state in `store`. `heads()` gives the endpoints of the heads, if there are
    several."""

    def __init__(self, store: Store, now_s: float, heads: Callable[[], Collection[str]]) -> None:
        self._heads = heads
        self._events: list[Event] = []
        self.nodes = dict(store.nodes)
        self._actors = {key: each for key, each in store.actors.items() if each.state is not ActorState.DEAD}
        self._jobs = {key for key, each in store.jobs.items() if each.state is JobState.RUNNING}
        self._supervisors: dict[bytes, bytes] = {}
        """The supervisors of the running drivers of submitted jobs, by job id."""
        self._stopped: set[bytes] = set()
        """The supervisors of the submitted jobs that have a stop request."""
        for key, record in store.kv.items():
            self._on_key(key, record)
        self._lost_actors = Losses("actors_interrupted", self._report)
        self._lost_drivers = Losses("drivers_lost", self._report)
        self._lost_groups = Losses("groups_interrupted", self._report)
        for actor in self._actors.values():
            is_starting = actor.state is not ActorState.ALIVE and not actor.parked
            if is_starting and (fault := actor_fault(actor, self.fault_of)):
                self._losses_of(actor)[0].resume(actor.actor_id, _name_of(actor), fault, now_s)
        for group in store.placement_groups.values():
            if group.made and group.state not in (GroupState.CREATED, GroupState.REMOVED) and group.cause is not None:
                self._lost_groups.resume(group.group_id, group.name, self.fault_of(id_in(group.cause.node_id)), now_s)

    def fault_of(self, node_id: bytes) -> str:
        node = self.nodes.get(node_id)
        return node_fault(node_id, node.incarnation if node is not None else 1)

    def node_event(self, now_s: float, kind: str, node: NodeRecord, what: str) -> Event:
        role = "head" if node.endpoint in self._heads() else "node"
        message = clip(f"{role} {short(node.node_id)} on {node.hostname} {what}")
        return Event(now_s, kind, message, node_fault(node.node_id, node.incarnation), node.node_id)

    def on_command(self, changes: Sequence[Change], now_s: float) -> list[Event]:
        nodes = {each.key: each.record for each in changes if each.table is Table.NODES}
        for change in changes:
            if isinstance(change.record, ActorRecord):
                self._on_actor(change.record, now_s)
            elif isinstance(change.record, GroupRecord):
                self._on_group(change.record, nodes, now_s)
        for change in changes:
            if isinstance(change.record, JobRecord) and change.record.namespace != SUBMISSIONS:
                self._on_job(change.record, now_s)
        for change in changes:  # The end of a job deletes its keys.
            if change.table is Table.KV:
                self._on_key(change.key, change.record if isinstance(change.record, KvRecord) else None)
        for node_id, record in nodes.items():  # Last: the rest belongs to the incarnation that a node had before.
            if isinstance(record, NodeRecord):
                self._on_node(self.nodes.get(node_id), record, now_s)
                self.nodes[node_id] = record
            else:
                self.nodes.pop(node_id, None)
        events, self._events = self._events, []
        return events

    def _report(self, now_s: float, kind: str, fault: str, example: Example) -> None:
        self._events.append(Event(now_s, kind, fault=fault, examples=(example,)))

    def _on_key(self, key: bytes, record: KvRecord | None) -> None:
        if key.startswith(_SUPERVISED):
            if record is not None:
                self._supervisors[record.key] = record.value
            else:
                self._supervisors.pop(key.removeprefix(_SUPERVISED), None)
        elif key.startswith(_RECORDS) and (rest := key.removeprefix(_RECORDS).partition(b"\0")[2]).startswith(STOP):
            (self._stopped.discard if record is None else self._stopped.add)(rest.removeprefix(STOP))

    def _on_node(self, old: NodeRecord | None, node: NodeRecord, now_s: float) -> None:
        if old is None:
            return
        events = []
        rejoined = node.incarnation > old.incarnation
        if old.state is NodeState.ALIVE and (rejoined or node.state is NodeState.DEAD):
            reason = node.cause.reason if node.cause is not None else "it has started again"
            if is_driver_node(old.labels) and not self._events:  # Nothing has died with it.
                events.append(("node_left", "has left with its driver"))
            elif node.draining:
                events.append(("node_drained", f"was drained: {node.draining}"))
            else:
                events.append(("head_lost" if old.endpoint in self._heads() else "node_dead", f"is dead: {reason}"))
        elif node.draining and not old.draining and not is_driver_node(old.labels):
            events.append(("node_draining", f"is draining: {node.draining}"))
        if rejoined:
            events.append(("node_rejoined", f"has rejoined as incarnation {node.incarnation}"))
        self._events[:0] = [self.node_event(now_s, kind, old, what) for kind, what in events]

    def _on_job(self, job: JobRecord, now_s: float) -> None:
        def add(kind: str, what: str, fault: str = "") -> None:
            example = Example(job.job_id, clip(job.entrypoint, NAME_CHARS_MAX))
            ids = job.node_id, job.driver_worker_id, job.job_id
            self._events.append(Event(now_s, kind, clip(what), fault, *ids, examples=(example,)))

        name = f"job {job.job_id.hex()}"
        cause = job.cause
        if job.state is JobState.RUNNING:
            self._jobs.add(job.job_id)
            add("job_started", f"{name} started")
        elif job.job_id in self._jobs:
            self._jobs.remove(job.job_id)
            supervisor = self._supervisors.get(job.job_id)
            if cause is None or supervisor in self._stopped or was_stopped(job):
                add("job_finished", f"{name} ended" if cause is None else f"{name} was stopped")
                return
            on_node = cause.what == "node"
            fault = self.fault_of(job.node_id) if on_node else worker_fault(job.driver_worker_id)
            how = f"died with its node: {cause.reason}" if on_node else f"died: {_describe_cause(cause)}"
            add("driver_died", f"the driver of {name}, pid {job.driver_pid}, {how}", fault)
            add("job_failed", f"{name} failed: its driver {how}")
            if not (on_node and supervisor):  # Else its supervisor has died too, and is counted.
                self._lost_drivers.lose(job.job_id, job.entrypoint, fault, now_s, job.node_id)
                self._lost_drivers.settle(job.job_id, "drivers_failed", now_s)

    def _losses_of(self, actor: ActorRecord) -> tuple[Losses, str]:
        """The supervisor of a submitted job stands for its driver."""
        return (self._lost_drivers, "drivers") if actor.namespace == SUBMISSIONS else (self._lost_actors, "actors")

    def _on_actor(self, actor: ActorRecord, now_s: float) -> None:
        actor_id = actor.actor_id
        dead = actor.state is ActorState.DEAD
        old = self._actors.pop(actor_id, None)
        if not dead:
            self._actors[actor_id] = actor
        if old is None:
            return
        losses, subject = self._losses_of(actor)
        parks = bool(actor.parked) and not old.parked
        ended = dead or parks or (old.state in ON_NODE and actor.state is ActorState.RESTARTING)
        fault = actor_fault(actor, self.fault_of) if ended else ""
        if fault and actor.cause is not None:
            fails_again = actor.failed_loads > old.failed_loads > 0
            if parks or (actor.kind in _OWN_FAULTS and not fails_again):
                verb = "is parked" if parks else "died" if old.state is ActorState.ALIVE else "could not start"
                kind, error_type = ("actor_parked", "ActorParkedError") if parks else ("actor_died", "ActorDiedError")
                message = clip(f"actor {_name_of(actor)} {verb}: {_describe_cause(actor.cause)}")
                ids = old.node_id, old.worker_id, actor.job_id, actor_id
                error = Error.clipped(error_type, message, actor.cause.reason, REASON_CHARS_MAX)
                self._events.append(Event(now_s, kind, message, fault, *ids, error=error))
            losses.lose(actor_id, _name_of(actor), fault, now_s, old.node_id)
        if dead:
            losses.settle(actor_id, f"{subject}_failed" if fault else f"{subject}_released", now_s)
        elif parks:
            losses.settle(actor_id, "actors_parked", now_s)
        elif actor.state is ActorState.ALIVE:
            losses.settle(actor_id, f"{subject}_restarted", now_s, actor.node_id)

    def _on_group(self, group: GroupRecord, changed_nodes: Collection[bytes], now_s: float) -> None:
        if group.state is GroupState.CREATED:
            self._lost_groups.settle(group.group_id, "groups_rescheduled", now_s)
        elif group.state is GroupState.REMOVED:
            self._lost_groups.settle(group.group_id, "groups_removed", now_s)
        elif group.state is GroupState.RESCHEDULING and group.cause is not None:
            node = self.nodes.get(id_in(group.cause.node_id))
            if node is not None and (node.draining or node.node_id in changed_nodes):
                self._lost_groups.lose(group.group_id, group.name, self.fault_of(node.node_id), now_s, node.node_id)


def _name_of(actor: ActorRecord) -> str:
    if actor.namespace == SUBMISSIONS:
        return actor.name.rpartition("#")[0]
    return f"{actor.class_name} {actor.name!r}" if actor.name else actor.class_name


def _describe_cause(cause: DeathCauseRecord) -> str:
    """One line. The reason may be a traceback."""
    status = f"signal {cause.signal}" if cause.signal else f"exit code {cause.exit_code}" if cause.exit_code else ""
    return ", ".join(filter(None, (status, cause.reason.strip().rpartition("\n")[2]))) or "the cause is not known"
