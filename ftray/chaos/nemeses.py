"""The fault injectors.

Role: shell. The table at the end has one function per row of `kinds.py`. Each injects its fault and returns a
`Injection`, or returns the reason why it cannot do so now.

`injector.py` has the shared parts, `network.py` the network faults, `resource_faults.py` the disk and memory faults.
"""

from __future__ import annotations

import signal
import threading
import time
from typing import Any

from ftray.chaos.injector import (
    Injection,
    Nemesis,
    Recovered,
    busy_node,
    head_of,
    other_nodes,
    tasks_retried,
    write_acknowledged,
)
from ftray.chaos.network import NETWORK
from ftray.chaos.resource_faults import RESOURCE_FAULTS
from ftray.chaos.target import FaultContext, name_of
from ftray.chaos.trace import CONSTRUCTOR, OWNER, clock_ms
from ftray.cluster_utils import ClusterError, NodeProcess
from ftray.gcs.state.tables import ActorState

CLEANED_MS = 20_000.0
POLL_S = 0.005
DRAIN_S, DRAINED_S = 2.0, 30.0
"""The deadline for tasks on a draining node, and the timeout for the whole drain."""


def _picked(context: FaultContext, actor: bool) -> tuple[NodeProcess, dict[str, Any]] | str:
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
        return "there was no actor" if actor else "no worker was running a task"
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


def _kill_worker(context: FaultContext, actor: bool) -> Injection | str:
    picked = _picked(context, actor)
    return picked if isinstance(picked, str) else kill_worker(context, *picked)


def kill_worker(context: FaultContext, node: NodeProcess, row: dict[str, Any]) -> Injection | str:
    """`row` has the worker's `pid` and `actor_id`."""
    pid = row["pid"]
    at_ms = clock_ms()
    if not context.kill(pid):
        return "the victim had just exited"
    if row["actor_id"]:
        made = Injection(
            name_of(pid, row, node), [pid], at_ms, recovered=_actor_restarted(context, row["actor_id"], pid, at_ms)
        )
        made.is_moot = lambda: _is_dead(context, row["actor_id"])
        return made
    return Injection(
        name_of(pid, row, node), [pid], at_ms, recovered=tasks_retried(context, [pid], at_ms), workers=[pid]
    )


def _kill_process(context: FaultContext) -> Injection | str:
    for actor in context.rng.sample((False, True), 2):
        made = _kill_worker(context, actor)
        if not isinstance(made, str):
            return made
    return "no worker was running a task, and there was no actor"


def _kill_owner(context: FaultContext) -> Injection | str:
    history = context.history
    rows = context.workers()
    read = {f"{task.rpartition('/')[0]}/{OWNER}/{CONSTRUCTOR}" for task in context.running().values()}
    owners = [(node, row) for node, row in rows if history.constructor_in(row["pid"]) in read]
    if not owners:
        return "no task of the workload 'owners' was reading"
    node, row = context.rng.choice(owners)
    pid, at_ms, rounds = row["pid"], clock_ms(), [(driver, driver.rounds) for driver in context.drivers]
    if not context.kill(pid):
        return "the victim had just exited"

    def look() -> tuple[float, str] | None:
        told_ms = history.retried_at(f"{OWNER}/{pid}", at_ms, pid)
        return None if told_ms is None else (told_ms, "its objects were read")

    made = Injection(name_of(pid, row, node), [pid], at_ms, recovered=look)
    made.is_moot = lambda: all(driver.rounds > before + 1 for driver, before in rounds)  # no task was reading
    return made


def _stop_worker(context: FaultContext, actor: bool) -> Injection | str:
    picked = _picked(context, actor)
    if isinstance(picked, str):
        return picked
    node, row = picked
    pid = row["pid"]
    at_ms = clock_ms()
    if not context.stop(pid):
        return "the victim had just exited"
    return Injection(name_of(pid, row, node), [pid], at_ms, lambda: context.resume(pid))


def _kill_node(context: FaultContext) -> Injection | str:
    found = busy_node(context)
    return found if isinstance(found, str) else kill_node(context, *found)


def kill_node(context: FaultContext, node: NodeProcess, workers: list[int]) -> Injection | str:
    """`workers` are those whose recovery is timed."""
    pid = node.pid
    at_ms = clock_ms()
    if not context.kill(pid):
        return "the victim had just exited"
    back = context.again(lambda: context.replace_node(node))
    victim = f"node {node.node_id[:6]} (process {pid})"
    recovered = tasks_retried(context, workers, at_ms)
    return Injection(victim, [pid], at_ms, restored=back, recovered=recovered, workers=workers)


def _drain_node(context: FaultContext) -> Injection | str:
    found = busy_node(context)
    if isinstance(found, str):
        return found
    node = found[0]

    def drain() -> None:
        context.add_like(node)  # first, because the node's work may need all of its resources
        context.query(node, "drain", DRAINED_S, deadline_s=DRAIN_S, reason="by ftray chaos")
        node.wait(DRAINED_S)
        context.cluster.remove_node(node)
        if node.process.returncode:
            raise ClusterError(f"node {node.node_id[:6]} did not exit gracefully after a drain of {DRAINED_S:g} s")

    return Injection(
        f"node {node.node_id[:6]} (process {node.pid})", [node.pid], clock_ms(), restored=context.again(drain)
    )


def _stop_node(context: FaultContext) -> Injection | str:
    others = other_nodes(context)
    if not others:
        return "there was no node except the driver's"
    node = context.rng.choice(others)
    at_ms = clock_ms()
    if not context.stop(node.pid):
        return "the victim had just exited"
    return Injection(
        f"node {node.node_id[:6]} (process {node.pid})", [node.pid], at_ms, lambda: context.resume(node.pid)
    )


def _kill_head(context: FaultContext, leads: bool) -> Injection | str:
    found = head_of(context, leads)
    if isinstance(found, str):
        return found
    index, head = found
    at_ms = clock_ms()
    if not context.kill(head.pid):
        return "the victim had just exited"
    back = context.again(lambda: context.restart_heads([index]))
    recovered = write_acknowledged(context, at_ms) if leads else None
    return Injection(f"head {index} (process {head.pid})", [head.pid], at_ms, restored=back, recovered=recovered)


def _stop_head(context: FaultContext, leads: bool) -> Injection | str:
    found = head_of(context, leads)
    if isinstance(found, str):
        return found
    index, head = found
    at_ms = clock_ms()
    if not context.stop(head.pid):
        return "the victim had just exited"
    recovered = write_acknowledged(context, at_ms) if leads else None
    victim = f"head {index} (process {head.pid})"
    return Injection(victim, [head.pid], at_ms, lambda: context.resume(head.pid), recovered=recovered)


def _power_heads(context: FaultContext) -> Injection | str:
    heads = [(index, head) for index, head in enumerate(context.cluster.heads) if head is not None]
    at_ms = clock_ms()
    pids = [head.pid for _, head in heads if context.kill(head.pid)]
    back = context.again(lambda: context.restart_heads([index for index, _ in heads]))
    return Injection(f"all {len(pids)} heads", pids, at_ms, restored=back, recovered=write_acknowledged(context, at_ms))


def _restart_heads(context: FaultContext) -> Injection | str:
    heads = [(index, head.pid) for index, head in enumerate(context.cluster.heads) if head is not None]

    def one_by_one() -> None:
        for index, _ in heads:
            context.cluster.stop_head(index, signal.SIGTERM)
            context.cluster.restart_head(index)

    at_ms = clock_ms()
    pids = [pid for _, pid in heads]
    return Injection(f"{len(heads)} heads, one at a time", pids, at_ms, restored=context.again(one_by_one))


def _restart_nodes(context: FaultContext) -> Injection | str:
    nodes = other_nodes(context)
    if not nodes:
        return "there was no node except the driver's"

    def one_by_one() -> None:
        for node in nodes:
            context.replace_node(node, signal.SIGTERM)

    at_ms = clock_ms()
    pids = [node.pid for node in nodes]
    return Injection(f"{len(nodes)} nodes, one at a time", pids, at_ms, restored=context.again(one_by_one))


def _kill_driver(context: FaultContext) -> Injection | str:
    others = [driver for driver in context.drivers[1:] if driver.ready and not driver.is_gone]
    if not others:
        return "there was no driver except the first"
    driver = context.rng.choice(others)
    pid = driver.process.pid
    status = context.ask(context.home) or {"drivers": []}
    job = next((row["job_id"] for row in status["drivers"] if row["pid"] == pid), "")
    at_ms = clock_ms()
    driver.killed = True
    if not context.kill(pid):
        return "the victim had just exited"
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


NEMESES: dict[tuple[str, str], Nemesis] = {
    ("kill", "worker"): lambda context: _kill_worker(context, actor=False),
    ("kill", "actor"): lambda context: _kill_worker(context, actor=True),
    ("kill", "process"): _kill_process,
    ("kill", "owner"): _kill_owner,
    ("kill", "node"): _kill_node,
    ("kill", "leader"): lambda context: _kill_head(context, leads=True),
    ("kill", "follower"): lambda context: _kill_head(context, leads=False),
    ("kill", "driver"): _kill_driver,
    ("freeze", "worker"): lambda context: _stop_worker(context, actor=False),
    ("freeze", "actor"): lambda context: _stop_worker(context, actor=True),
    ("freeze", "node"): _stop_node,
    ("freeze", "leader"): lambda context: _stop_head(context, leads=True),
    ("freeze", "follower"): lambda context: _stop_head(context, leads=False),
    ("restart", "heads"): _restart_heads,
    ("restart", "nodes"): _restart_nodes,
    ("drain", "node"): _drain_node,
    ("power", "heads"): _power_heads,
    **NETWORK,
    **RESOURCE_FAULTS,
}
