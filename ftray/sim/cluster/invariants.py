"""What must hold in a simulated cluster, checked with a view of all processes at once.

Role: reads production state, and changes none of it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from ftray.raylet.raylet import Raylet
from ftray.sim.cluster.nodes import SimCluster
from ftray.sim.kernel.processes import Machine
from ftray.worker.core import Core


def broken_references(cluster: SimCluster, may_be_declared_dead: Callable[[Machine], bool]) -> Iterator[str]:
    """At any time: an object that a live process holds a reference to exists at its live owner, and all counts of
    references and stores add up."""
    cores = [(process, core) for process, core in cluster.cores() if not core.closed]
    owners = {core.worker_id: core for _, core in cores if not core.peers.absent and _is_free(core.lock)}
    for process, core in cores:
        if core.worker_id not in owners:
            continue
        try:
            core.table.check()
        except AssertionError as error:
            yield f"the reference table of {process} is inconsistent: {error}"
        if may_be_declared_dead(process.machine) or (process.parent is None and not core.is_driver):
            continue
        for object_id, entry in core.entries.items():
            owner = owners.get(entry.owner) if entry.owner is not None else None
            if owner is not None and object_id not in owner.entries and entry.local > core.released.count(object_id):
                yield f"{process} holds a reference to object {object_id.hex()}, which its owner has freed"
    for host in cluster.hosts:
        if (node := host.running) is not None and _is_free(node.reactor.lock):
            try:
                node.raylet.store.table.check()
            except AssertionError as error:
                yield f"the object table of {host.name} is inconsistent: {error}"


def _is_free(lock: Any) -> bool:
    """A thread that was preempted while it holds the lock may be in the middle of an update."""
    return not lock.locked()


def leaks(cluster: SimCluster) -> Iterator[str]:
    """After a program has dropped all that it held: references, pins, lineage, leases, actors, objects and files."""
    for process, core in cluster.cores():
        for what in _held_by(core):
            yield f"{what} in {process}"
    for host in cluster.hosts:
        node = host.running
        if node is None:
            yield f"no node on {host.name}, which has not joined again"
            continue
        for what in _kept_by(node.raylet):
            yield f"{what} on {host.machine.name}"
        if files := [path for path in host.machine.files if path.startswith(f"{node.session_dir}/spill/")]:
            yield f"spill files ({', '.join(files[:3])}) on {host.machine.name}"


def _held_by(core: Core) -> Iterator[str]:
    if rows := [row for row in core.table.snapshot() if not core.entries[row.object_id].pinned]:
        yield f"references ({len(rows)}, among them {rows[0]})"
    if core.objects.pins:
        yield f"pins ({len(core.objects.pins)})"
    if core.submitter.unfinished:
        yield f"unfinished tasks ({len(core.submitter.unfinished)})"
    if core.recovery.lineage.tasks:
        yield f"lineage ({len(core.recovery.lineage.tasks)} tasks)"


def _kept_by(raylet: Raylet) -> Iterator[str]:
    scheduler = raylet.leases.scheduler
    if raylet.actors.hosted:
        yield f"actors ({len(raylet.actors.hosted)})"
    elif raylet.groups.bundles.rows():
        yield f"bundles ({raylet.groups.bundles.rows()})"
    elif leases := list(scheduler.leases()):
        yield f"leases ({len(leases)}, among them {leases[0]})"
    elif scheduler.available != scheduler.total:
        yield f"allocated resources ({scheduler.available} are free of {scheduler.total})"
    if objects := list(raylet.store.table.rows()):
        yield f"objects ({len(objects)}, among them {objects[0]})"
