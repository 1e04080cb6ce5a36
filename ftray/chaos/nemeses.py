"""The real back end of `faults.py`: injects each kind of fault into a cluster of processes.

Role: shell. The table at the end has one function for each action. `injector.py` has the shared parts, `network.py` the
network faults, `resource_faults.py` the disk and memory faults.
"""

from __future__ import annotations

import signal
import threading
import time
from contextlib import suppress
from functools import partial
from typing import Any

from ftray.base.wire.node_queries import GetNode
from ftray.chaos import injector, network, resource_faults
from ftray.chaos.faults import NETWORK_ACTIONS, FaultKind
from ftray.chaos.injector import Injection, Nemesis, NoVictimError, Recovered, Victim
from ftray.chaos.target import FaultContext, name_of
from ftray.chaos.trace import clock_ms
from ftray.cluster_utils import NodeProcess
from ftray.gcs.state.submissions import SUPERVISOR
from ftray.gcs.state.tables import ActorState

CLEANED_MS = 20_000.0
POLL_S = 0.005
NOTICE_S = 2.0


def _picked(context: FaultContext, actor: bool) -> tuple[NodeProcess, dict[str, Any]]:
    """A worker that is in a task; or one that hosts an actor."""
    found = [(node, row) for node, row in context.workers() if bool(row["actor_id"]) is actor]
    running = context.running()
    if not actor and context.traced:
        found = [(node, row) for node, row in found if row["pid"] in running]
    elif not actor:
        found = [(node, row) for node, row in found if row["lease_id"] and row["running"]]
        marked = context.tasks_of(row["pid"] for _, row in found)
        found = [(node, row) for node, row in found if row["pid"] in marked] or found
    if not found:
        raise NoVictimError("there was no actor" if actor else "no worker was running a task")
    return context.rng.choice(sorted(found, key=lambda each: each[1]["pid"]))


def _actor_restarted(context: FaultContext, actor_id: str, pid: int, at_ms: float) -> Recovered:
    """Detects the actor's restart: when its constructor starts, or when it finishes if the actor is not traced."""
    history = context.history

    def look() -> tuple[float, str] | None:
        constructor = history.constructor_in(pid)
        again_ms = history.retried_at(constructor, at_ms, pid)
        if again_ms is not None:
            return again_ms, f"{constructor} restarted"
        seen_ms, actor = context.gcs_probe.actors.get(actor_id, (0.0, None))
        if actor is not None and actor.state is ActorState.ALIVE and actor.pid != pid and seen_ms > at_ms:
            return seen_ms, f"{actor.class_name} was restarted"
        return None

    return look


def _is_dead(context: FaultContext, actor_id: str) -> bool:
    seen = context.gcs_probe.actors.get(actor_id)
    return seen is not None and seen[1].state is ActorState.DEAD


def _kill(context: FaultContext, kind: FaultKind) -> Injection:
    if kind.target in ("worker", "actor"):
        return kill_worker(context, *_picked(context, kind.target == "actor"))
    if kill := {"process": _kill_process, "driver": _kill_driver, "driver-node": _kill_driver_node}.get(kind.target):
        return kill(context)
    if kind.target == "owner":
        raise NoVictimError("no task of the workload 'owners' was reading")
    if kind.target in ("group", "nodes"):
        return _take_nodes(context, kind)
    return kill_node(context, injector.victim_of(context, kind, busy=True))


def kill_worker(context: FaultContext, node: NodeProcess, row: dict[str, Any]) -> Injection:
    """Kills a worker. `row` has the worker's `pid` and `actor_id`."""
    pid = row["pid"]
    actor_id = row["actor_id"]
    made = Injection(name_of(pid, row, node), [pid], injector.send(context.kill, pid))
    if actor_id:
        made.recovered = _actor_restarted(context, actor_id, pid, made.at_ms)
        made.is_moot = lambda: _is_dead(context, actor_id)
    else:
        made.recovered = injector.tasks_retried(context, [pid], made.at_ms)
        made.workers = [pid]
    return made


def kill_node(context: FaultContext, victim: Victim) -> Injection:
    """A node is replaced, and a head is restarted."""

    def restore() -> None:
        if victim.head is None:
            context.replace_node(victim.process)
        else:
            context.restart_heads([victim.head])

    return victim.hit(context, injector.send(context.kill, victim.process.pid), restore=restore)


def _take_nodes(context: FaultContext, kind: FaultKind) -> Injection:
    """Takes several or all nodes at the same instant. Their replacements start only when all of them are gone."""
    nodes = injector.require_other_nodes(context)
    if kind.target == "group":
        nodes = context.rng.sample(nodes, min(len(nodes), context.rng.randint(2, max(2, len(nodes) - 1))))
    workers = [row["pid"] for node, row in context.workers() if node in nodes]
    has_notice = kind.action == "preempt"
    at_ms = clock_ms()
    for node in nodes:
        node.process.send_signal(signal.SIGTERM if has_notice else signal.SIGKILL)

    def replace() -> None:
        while has_notice and clock_ms() < at_ms + NOTICE_S * 1000 and any(x.process.poll() is None for x in nodes):
            time.sleep(POLL_S)
        for node in nodes:
            node.process.kill()
        for node in nodes:
            context.cluster.remove_node(node, signal.SIGKILL)
        for node in nodes:
            context.add_like(node)

    made = Injection(f"{len(nodes)} nodes at once", [node.pid for node in nodes], at_ms, workers=workers)
    made.recovered = injector.tasks_retried(context, workers, at_ms)
    made.restored = context.again(replace)
    return made


def _kill_process(context: FaultContext) -> Injection:
    for actor in context.rng.sample((False, True), 2):
        with suppress(NoVictimError):
            return kill_worker(context, *_picked(context, actor))
    raise NoVictimError("no worker was running a task, and there was no actor")


def _kill_driver(context: FaultContext) -> Injection:
    others = [driver for driver in context.drivers[1:] if driver.ends_ms and not driver.is_gone]
    if not others:
        raise NoVictimError("there was no driver except the first")
    driver = context.rng.choice(others)
    pid = driver.process.pid
    status = context.ask(context.home, GetNode())
    drivers = [] if status is None else status["drivers"]
    job = next((row["job_id"] for row in drivers if row["pid"] == pid), "")
    driver.killed = True
    at_ms = injector.send(context.kill, pid)
    cleaned: list[float] = []

    def watch() -> None:
        while clock_ms() < at_ms + CLEANED_MS:
            if not any(row["job_id"] == job for _, row in context.workers()):
                cleaned.append(clock_ms())
                break
            time.sleep(POLL_S)

    threading.Thread(target=watch, name="chaos-cleaned", daemon=True).start()

    def look() -> tuple[float, str] | None:
        return (cleaned[0], "its workers had exited") if cleaned else None

    return Injection(f"driver {driver.number} (process {pid})", [pid], at_ms, recovered=look if job else None)


def _kill_driver_node(context: FaultContext) -> Injection:
    """Kills the node of a submitted job's driver."""
    for node, row in context.workers():
        status = context.ask(node, GetNode()) if row["actor_id"] and node is not context.home else None
        if status and any(x["actor_id"] == row["actor_id"] and x["class_name"] == SUPERVISOR for x in status["actors"]):
            made = kill_node(context, Victim(node))
            made.recovered = _actor_restarted(context, row["actor_id"], row["pid"], made.at_ms)
            made.is_moot = partial(_is_dead, context, row["actor_id"])
            return made
    raise NoVictimError("no submitted job was running")


def _freeze(context: FaultContext, kind: FaultKind) -> Injection:
    if kind.target in ("worker", "actor"):
        node, row = _picked(context, kind.target == "actor")
        pid = row["pid"]
        return Injection(name_of(pid, row, node), [pid], injector.send(context.stop, pid), lambda: context.resume(pid))
    victim = injector.victim_of(context, kind)
    return victim.hit(
        context, injector.send(context.stop, victim.process.pid), lambda: context.resume(victim.process.pid)
    )


def _drain(context: FaultContext, kind: FaultKind) -> Injection:
    node = injector.busy_node(context).process

    def drain() -> None:
        context.add_like(node)  # first, because the node's work may need all of its resources
        context.drain(node)

    return Victim(node).hit(context, clock_ms(), restore=drain)


def _power(context: FaultContext, kind: FaultKind) -> Injection:
    heads = [(index, head) for index, head in enumerate(context.cluster.heads) if head is not None]
    at_ms = clock_ms()
    pids = [head.pid for _, head in heads if context.kill(head.pid)]
    back = context.again(lambda: context.restart_heads([index for index, _ in heads]))
    return Injection(
        f"all {len(pids)} heads", pids, at_ms, restored=back, recovered=injector.write_acknowledged(context, at_ms)
    )


def _restart(context: FaultContext, kind: FaultKind) -> Injection:
    cluster = context.cluster
    of_heads = kind.target == "heads"
    listed = cluster.heads if of_heads else injector.require_other_nodes(context)
    victims = {index: each for index, each in enumerate(listed) if each is not None}

    def one_by_one() -> None:
        for index, node in victims.items():
            if of_heads:
                cluster.stop_head(index, signal.SIGTERM)
                cluster.restart_head(index)
            else:
                context.replace_node(node, signal.SIGTERM)

    pids = [each.pid for each in victims.values()]
    return Injection(f"{len(pids)} {kind.target}, one at a time", pids, clock_ms(), restored=context.again(one_by_one))


NEMESES: dict[str, Nemesis] = {
    "kill": _kill,
    "preempt": _take_nodes,
    "freeze": _freeze,
    "restart": _restart,
    "drain": _drain,
    "power": _power,
    **dict.fromkeys(NETWORK_ACTIONS, network.disturb),
    "vanish": network.vanish,
    "fill-disk": resource_faults.fill_disk,
    "fill-memory": resource_faults.fill_memory,
    "fill-store": resource_faults.fill_store,
    "damage": resource_faults.damage,
    "erase": resource_faults.damage,
}


def inject(context: FaultContext, kind: FaultKind) -> Injection:
    """Injects a fault into a victim that is chosen at random. Raises NoVictimError."""
    return NEMESES[kind.action](context, kind)
