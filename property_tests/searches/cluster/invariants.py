"""What must hold in a simulated cluster, checked with a view of all processes at once.

Role: reads production state, and changes none of it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from ftray.base.ids import creator_of_group, creator_tag
from ftray.features.core import Core
from ftray.features.durable.actor.mode import DurableMode
from ftray.features.succession.logic.record_format import FUNCTION
from ftray.gcs.state import replica_records
from ftray.gcs.state.state import GcsState
from ftray.gcs.state.tables import ActorState, GroupState
from ftray.operations.node.features import NodeFeatures
from ftray.owner.references.types import REGISTERED
from ftray.raylet.base.clients import Client
from ftray.raylet.raylet import Raylet
from ftray.sim.cluster.nodes import features_of
from ftray.sim.kernel.processes import Machine, Process
from property_tests.searches.cluster.layout import ScenarioCluster
from property_tests.validators.durable_calls import check_calls
from property_tests.validators.object_store import check_table
from property_tests.validators.references import check_references, held_entries
from property_tests.validators.tasks import check_tasks

UNUSED_LEASES_MAX = 500


def freed_too_early(cluster: ScenarioCluster, may_be_declared_dead: Callable[[Machine], bool]) -> Iterator[str]:
    """Checks, at any time, that an object exists at its live owner while a registered borrower holds a reference to it.

    A task that only holds its arguments is not registered. Those may be freed once its submitter has given it up.
    """
    cores = [(each, core) for each, core in cluster.cores() if not (core.runtime.closed or core.peers.absent)]
    # During its borrower poll a successor may yet get values from borrowers, or be superseded.
    owners = {
        x.runtime.worker_id: x for _, x in cores if _is_free(x.runtime.lock) and not x.shared_references.is_rebuilding()
    }
    for process, core in cores:
        is_orphan = not core.runtime.is_driver and _has_lost_its_node(process)
        if (
            not core.runtime.entries
            or is_orphan
            or not _is_free(core.runtime.lock)
            or may_be_declared_dead(process.machine)
        ):
            continue
        for object_id, entry in core.runtime.entries.items():
            owner = owners.get(entry.owner) if entry.owner is not None and entry.registration == REGISTERED else None
            if (
                owner is not None
                and object_id not in owner.runtime.entries
                and entry.local > core.runtime.released.count(object_id)
            ):
                yield f"{process} holds a reference to object {object_id.hex()}, which its owner has freed"


def two_successors(cluster: ScenarioCluster, may_be_declared_dead: Callable[[Machine], bool]) -> Iterator[str]:
    """Checks, at any time, that an owner has at most one successor, apart from those on nodes that are dead or cut
    off."""
    found: dict[bytes, Process] = {}
    for process, core in cluster.cores():
        runtime = core.runtime
        serves = not (runtime.closed or core.peers.absent or may_be_declared_dead(process.machine))
        is_orphan = _has_lost_its_node(process)
        if runtime.generation and serves and not is_orphan and found.setdefault(runtime.worker_id, process) != process:
            yield f"an owner has two successors: {found[runtime.worker_id]} and {process}"


def _has_lost_its_node(worker: Process) -> bool:
    """Whether a worker's node has died. Its parent, the fork server, outlives the node for as long as a frozen worker
    does not exit."""
    return worker.parent is None or worker.parent.parent is None


class Fencing:
    """Checks, at any time, that a node that was declared dead and has rejoined serves no process of its earlier
    incarnation."""

    def __init__(self) -> None:
        self._joined: dict[Client, int] = {}
        """The incarnation of its node in which each client was first seen."""

    def __call__(self, cluster: ScenarioCluster) -> Iterator[str]:
        before, self._joined = self._joined, {}
        for host in cluster.hosts:
            if (node := host.running) is None:
                continue
            incarnation = node.membership.incarnation
            is_settled = _is_free(node.reactor.lock)
            for client in node.raylet.clients.by_id.values():
                self._joined[client] = joined = before.get(client, incarnation)
                if joined < incarnation and is_settled and not client.link.closed:
                    yield f"{host.name} was fenced, and still serves process {client.pid}"


class UnusedLeases:
    """Checks, at any time, that no node grants leases again and again while no call starts."""

    def __init__(self) -> None:
        self._first: dict[Raylet, int] = {}
        """Each node's next lease id at the first check since the last call started."""

    def on_call_started(self) -> None:
        self._first.clear()

    def __call__(self, cluster: ScenarioCluster) -> Iterator[str]:
        for host in cluster.hosts:
            if (node := host.running) is not None:
                next_id = node.raylet.leases.scheduler._next_lease_id
                if (count := next_id - self._first.setdefault(node.raylet, next_id)) > UNUSED_LEASES_MAX:
                    yield f"leases are granted in a loop: {count} on {host.name} while no call has started"


def inconsistent_tables(cluster: ScenarioCluster) -> Iterator[str]:
    """At any time: the counts and indexes of reference tables and object stores add up, and each task and each call of
    a durable actor is where its state says."""
    nodes = [(host.name, node) for host in cluster.hosts if (node := host.running) is not None]
    audits: list[tuple[object, Any, Callable[[], None]]] = [
        *(
            (process, core.runtime.lock, partial(check_references, core.runtime.table))
            for process, core in cluster.cores()
            if core.runtime.entries
        ),
        *((process, core.runtime.lock, partial(_check_tasks, core)) for process, core in cluster.cores()),
        *((process, core.runtime.lock, partial(_check_durable_calls, core)) for process, core in cluster.cores()),
        *((name, node.reactor.lock, partial(check_table, node.raylet.store.table)) for name, node in nodes),
    ]
    for where, lock, check in audits:
        try:
            if _is_free(lock):
                check()
        except AssertionError as error:
            yield f"a table of {where} is inconsistent: {error}"


def _check_tasks(core: Core) -> None:
    """An exit releases all handles, and with them the queues of the calls that end with the process."""
    if not core.runtime.closed:
        dispatcher = core.submitter.dispatcher
        actors = list(core.actors.calls.values())
        if core.runtime.is_leaving:
            actors += [task.actor for task in dispatcher.tasks.by_id.values() if task.actor is not None]
        check_tasks(dispatcher, core.runtime.state.backups.races, dict.fromkeys(actors))


def _check_durable_calls(core: Core) -> None:
    if core.execution is not None and isinstance(mode := core.execution.state.actor, DurableMode):
        check_calls(mode.calls)


def sent_without_pin(cluster: ScenarioCluster, process: Process, fd: int, offset: int) -> Iterator[str]:
    """Checks that an object is pinned while a node sends it from shared memory, so that its space cannot be reused."""
    for host in cluster.hosts:
        node = host.running if host.process is process else None
        if node is not None and fd == node.raylet.store.arena.fd and _is_free(node.reactor.lock):
            for row in node.raylet.store.table.rows():
                is_sent = row.state == "sealed" and 0 <= row.offset <= offset < row.offset + row.size
                if is_sent and not row.pins and node.raylet.pulls.requesters_of(row.object_id):
                    yield f"{host.name} sends object {row.object_id.hex()} without a pin"


def _is_free(lock: Any) -> bool:
    """A thread that was preempted while it holds the lock may be in the middle of an update."""
    return not lock.locked()


def leaks(cluster: ScenarioCluster) -> Iterator[str]:
    """Finds what remains after a program has dropped all that it held: references, pins, lineage, leases, actors,
    objects and files."""
    for process, core in cluster.cores():
        if core.runtime.generation:
            yield f"a successor, {process}"
        for what in _held_by(core):
            yield f"{what} in {process}"
    leader = cluster.leader()
    if leader is None or leader.node is None or leader.node.hosting is None:
        yield "no head leads"
        return
    left_groups = _groups_of_dead_actors(leader.node.hosting.replica.state)
    if keys := [key for key in leader.node.hosting.replica.state.store.kv if key.startswith(replica_records.PREFIX)]:
        yield f"records of actors' state replicas ({len(keys)}) in the GCS"
    for host in cluster.hosts:
        node = host.running
        if files := [path for path in host.machine.disk.names if path.startswith("/gcs/actors/")]:
            yield f"files of actor state ({', '.join(files[:3])}) on {host.machine.name}"
        if node is None:
            yield f"no node on {host.name}, which has not joined again"
            continue
        if node.raylet.quarantine.faults:
            yield f"a fault that has ended ({node.raylet.quarantine.faults[0]}) on {host.machine.name}"
        for what in _kept_by(node.raylet, features_of(node), left_groups):
            yield f"{what} on {host.machine.name}"
        if files := [path for path in host.machine.files if path.startswith(f"{node.session_dir}/spill/")]:
            yield f"spill files ({', '.join(files[:3])}) on {host.machine.name}"


def _held_by(core: Core) -> Iterator[str]:
    if rows := list(held_entries(core.runtime.table).items()):
        yield f"references ({len(rows)}, among them {rows[0]})"
    if pins := len(core.objects.pins) + len(core.objects.idle_pins):
        yield f"pins ({pins})"
    if progress_bytes := (budget := core.progress_holder.space.budget).memory_bytes + budget.disk_bytes:
        yield f"progress of tasks ({progress_bytes} bytes)"
    if core.objects.copies.kept:
        yield f"objects with copies ({len(core.objects.copies.kept)})"
    if (tasks := core.submitter.table).by_id or tasks.waiting:
        yield f"unfinished tasks ({len(tasks.by_id)}, of which {tasks.waiting} wait for arguments)"
    if core.execution is not None and (calls := len(core.execution.receiver.unanswered)):
        yield f"unanswered calls ({calls})"
    history = core.task_manager.history
    if losses := [*history.tasks.open.values(), *history.objects.open.values()]:
        yield f"losses without an outcome ({len(losses)}, among them {losses[0]})"
    if core.recovery.lineage.tasks:
        yield f"lineage ({len(core.recovery.lineage.tasks)} tasks)"


def _groups_of_dead_actors(state: GcsState) -> set[bytes]:
    """A group that the last incarnation of an actor created stays until the job ends, unless the program removes it."""
    dead = [x for x in state.store.actors.values() if x.state is ActorState.DEAD]
    last = {(creator_tag(x.actor_id), x.incarnation - ended) for x in dead for ended in (0, 1)}  # An exit may count up.
    groups = state.store.placement_groups.values()
    return {x.group_id for x in groups if x.state is not GroupState.REMOVED and creator_of_group(x.group_id) in last}


def _kept_by(raylet: Raylet, features: NodeFeatures, left_groups: set[bytes]) -> Iterator[str]:
    scheduler = raylet.leases.scheduler
    bundles = raylet.groups.bundles.rows()
    leases = list(scheduler.leases())
    if raylet.actors.hosted:
        yield f"actors ({len(raylet.actors.hosted)})"
    elif any(row.group_id not in left_groups for row in bundles):
        yield f"bundles ({bundles})"
    elif len(leases) > len(bundles):  # Each reservation is a lease.
        yield f"leases ({len(leases)}, among them {leases[-1]})"
    elif not bundles and scheduler.available != scheduler.total:
        yield f"allocated resources ({scheduler.available} are free of {scheduler.total})"
    if wanted := [row for row in scheduler.demands() if row.want]:
        yield f"demand for leases ({wanted[0]})"
    if (replica := features.state_replica) is not None and (replica.room.used_bytes or replica.copies):
        yield f"copies of actor state ({len(replica.copies)}, {replica.room.used_bytes} bytes)"
    if copy_sets := len(raylet.replicas._logic.sets):
        yield f"sets of copies ({copy_sets})"
    succession = features.succession.logic
    owners = [x for table in (succession.records.own, *succession.replica.by_node.values()) for x in table.values()]
    if records := sum(not key.startswith(FUNCTION) for each in owners for key in each.items):  # those are a cache
        yield f"records of shared objects ({records})"
    if succession.undecided or succession.owners.pending():
        yield "owners that wait for a successor"
    if succession.borrower_polls.polls:
        yield "borrower polls that have not ended"
    if raylet.store._loans:
        yield f"loans of the store's space ({len(raylet.store._loans)})"
    if objects := list(raylet.store.table.rows()):
        yield f"objects ({len(objects)}, among them {objects[0]})"
