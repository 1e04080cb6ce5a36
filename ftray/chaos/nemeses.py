"""The fault injectors.

Role: shell. The table at the end has one function per row of `kinds.py`. Each injects its fault and returns a `Made`,
or returns the reason why it cannot do so now.

`making.py` has the shared parts, `network.py` the network faults, and `spoiling.py` the disk and memory faults.
"""

from __future__ import annotations

import signal
import threading
import time
from typing import Any

from ftray.chaos.injector import (
    Made,
    Nemesis,
    Recovered,
    begun_again,
    busy_node,
    head_of,
    other_nodes,
    written_again,
)
from ftray.chaos.network import NETWORK
from ftray.chaos.resource_faults import SPOILING
from ftray.chaos.target import Scene, name_of
from ftray.chaos.trace import CONSTRUCTOR, OWNER, clock_ms
from ftray.cluster_utils import ClusterError, NodeProcess
from ftray.gcs.state.tables import ActorState

CLEANED_MS = 20_000.0
POLL_S = 0.005
DRAIN_S, DRAINED_S = 2.0, 30.0
"""The deadline for tasks on a draining node, and the timeout for the whole drain."""


def _picked(scene: Scene, actor: bool) -> tuple[NodeProcess, dict[str, Any]] | str:
    """A worker that is in a task; or one that hosts an actor."""
    found = [(node, row) for node, row in scene.workers() if bool(row["actor_id"]) is actor]
    running = scene.running()
    if not actor and scene.traced:
        found = [(node, row) for node, row in found if row["pid"] in running]
    elif not actor:
        found = [(node, row) for node, row in found if row["lease_id"] and row["running"]]
        marked = scene.tasks_of(row["pid"] for _, row in found)
        found = [(node, row) for node, row in found if row["pid"] in marked] or found
    if not found:
        return "there was no actor" if actor else "no worker was running a task"
    return scene.rng.choice(sorted(found, key=lambda each: each[1]["pid"]))


def _alive_again(scene: Scene, actor_id: str, pid: int, at_ms: float) -> Recovered:
    """Detects the actor's restart: when its constructor starts, or when it finishes if the actor is not traced."""
    history = scene.history

    def look() -> tuple[float, str] | None:
        constructor = history.constructor_in(pid)
        again_ms = history.began_again(constructor, at_ms, pid)
        if again_ms is not None:
            return again_ms, f"{constructor} restarted"
        heard_ms, actor = scene.beat.actors.get(actor_id, (0.0, None))
        if actor is not None and actor.state is ActorState.ALIVE and actor.pid != pid and heard_ms > at_ms:
            return heard_ms, f"{actor.class_name} was alive again"
        return None

    return look


def _is_dead(scene: Scene, actor_id: str) -> bool:
    heard = scene.beat.actors.get(actor_id)
    return heard is not None and heard[1].state is ActorState.DEAD


def _kill_worker(scene: Scene, actor: bool) -> Made | str:
    picked = _picked(scene, actor)
    if isinstance(picked, str):
        return picked
    node, row = picked
    pid = row["pid"]
    at_ms = clock_ms()
    if not scene.kill(pid):
        return "the victim had just exited"
    if actor:
        made = Made(name_of(pid, row, node), [pid], at_ms, recovered=_alive_again(scene, row["actor_id"], pid, at_ms))
        made.is_moot = lambda: _is_dead(scene, row["actor_id"])
        return made
    return Made(name_of(pid, row, node), [pid], at_ms, recovered=begun_again(scene, [pid], at_ms), workers=[pid])


def _kill_process(scene: Scene) -> Made | str:
    for actor in scene.rng.sample((False, True), 2):
        made = _kill_worker(scene, actor)
        if not isinstance(made, str):
            return made
    return "no worker was running a task, and there was no actor"


def _kill_owner(scene: Scene) -> Made | str:
    history = scene.history
    rows = scene.workers()
    read = {f"{task.rpartition('/')[0]}/{OWNER}/{CONSTRUCTOR}" for task in scene.running().values()}
    owners = [(node, row) for node, row in rows if history.constructor_in(row["pid"]) in read]
    if not owners:
        return "no task of the workload 'owners' was reading"
    node, row = scene.rng.choice(owners)
    pid, at_ms, rounds = row["pid"], clock_ms(), [(driver, driver.rounds) for driver in scene.drivers]
    if not scene.kill(pid):
        return "the victim had just exited"

    def look() -> tuple[float, str] | None:
        told_ms = history.began_again(f"{OWNER}/{pid}", at_ms, pid)
        return None if told_ms is None else (told_ms, "its readers were notified")

    made = Made(name_of(pid, row, node), [pid], at_ms, recovered=look)
    made.is_moot = lambda: all(driver.rounds > before + 1 for driver, before in rounds)  # no task was reading
    return made


def _stop_worker(scene: Scene, actor: bool) -> Made | str:
    picked = _picked(scene, actor)
    if isinstance(picked, str):
        return picked
    node, row = picked
    pid = row["pid"]
    at_ms = clock_ms()
    if not scene.stop(pid):
        return "the victim had just exited"
    return Made(name_of(pid, row, node), [pid], at_ms, lambda: scene.go_on(pid))


def _kill_node(scene: Scene) -> Made | str:
    found = busy_node(scene)
    if isinstance(found, str):
        return found
    node, workers = found
    pid = node.pid
    at_ms = clock_ms()
    if not scene.kill(pid):
        return "the victim had just exited"
    back = scene.again(lambda: scene.replace_node(node))
    victim = f"node {node.node_id[:6]} (process {pid})"
    recovered = begun_again(scene, workers, at_ms)
    return Made(victim, [pid], at_ms, comes_back=back, recovered=recovered, workers=workers)


def _drain_node(scene: Scene) -> Made | str:
    found = busy_node(scene)
    if isinstance(found, str):
        return found
    node = found[0]

    def drain() -> None:
        scene.cluster.add_node()  # first, because the node's work may need all of its resources
        scene.query(node, "drain", DRAINED_S, deadline_s=DRAIN_S, reason="by ftray chaos")
        node.wait(DRAINED_S)
        scene.cluster.remove_node(node)
        if node.process.returncode:
            raise ClusterError(f"node {node.node_id[:6]} did not exit gracefully after a drain of {DRAINED_S:g} s")

    return Made(f"node {node.node_id[:6]} (process {node.pid})", [node.pid], clock_ms(), comes_back=scene.again(drain))


def _stop_node(scene: Scene) -> Made | str:
    others = other_nodes(scene)
    if not others:
        return "there was no node except the driver's"
    node = scene.rng.choice(others)
    at_ms = clock_ms()
    if not scene.stop(node.pid):
        return "the victim had just exited"
    return Made(f"node {node.node_id[:6]} (process {node.pid})", [node.pid], at_ms, lambda: scene.go_on(node.pid))


def _kill_head(scene: Scene, leads: bool) -> Made | str:
    found = head_of(scene, leads)
    if isinstance(found, str):
        return found
    index, head = found
    at_ms = clock_ms()
    if not scene.kill(head.pid):
        return "the victim had just exited"
    back = scene.again(lambda: scene.restart_heads([index]))
    recovered = written_again(scene, at_ms) if leads else None
    return Made(f"head {index} (process {head.pid})", [head.pid], at_ms, comes_back=back, recovered=recovered)


def _stop_head(scene: Scene, leads: bool) -> Made | str:
    found = head_of(scene, leads)
    if isinstance(found, str):
        return found
    index, head = found
    at_ms = clock_ms()
    if not scene.stop(head.pid):
        return "the victim had just exited"
    recovered = written_again(scene, at_ms) if leads else None
    victim = f"head {index} (process {head.pid})"
    return Made(victim, [head.pid], at_ms, lambda: scene.go_on(head.pid), recovered=recovered)


def _power_heads(scene: Scene) -> Made | str:
    heads = [(index, head) for index, head in enumerate(scene.cluster.heads) if head is not None]
    at_ms = clock_ms()
    pids = [head.pid for _, head in heads if scene.kill(head.pid)]
    back = scene.again(lambda: scene.restart_heads([index for index, _ in heads]))
    return Made(f"all {len(pids)} heads", pids, at_ms, comes_back=back, recovered=written_again(scene, at_ms))


def _restart_heads(scene: Scene) -> Made | str:
    heads = [(index, head.pid) for index, head in enumerate(scene.cluster.heads) if head is not None]

    def one_by_one() -> None:
        for index, _ in heads:
            scene.cluster.stop_head(index, signal.SIGTERM)
            scene.cluster.restart_head(index)

    at_ms = clock_ms()
    pids = [pid for _, pid in heads]
    return Made(f"{len(heads)} heads, one at a time", pids, at_ms, comes_back=scene.again(one_by_one))


def _restart_nodes(scene: Scene) -> Made | str:
    nodes = other_nodes(scene)
    if not nodes:
        return "there was no node except the driver's"

    def one_by_one() -> None:
        for node in nodes:
            scene.replace_node(node, signal.SIGTERM)

    at_ms = clock_ms()
    pids = [node.pid for node in nodes]
    return Made(f"{len(nodes)} nodes, one at a time", pids, at_ms, comes_back=scene.again(one_by_one))


def _kill_driver(scene: Scene) -> Made | str:
    others = [driver for driver in scene.drivers[1:] if driver.ready and not driver.over]
    if not others:
        return "there was no driver except the first"
    driver = scene.rng.choice(others)
    pid = driver.process.pid
    said = scene.ask(scene.home) or {"drivers": []}
    job = next((row["job_id"] for row in said["drivers"] if row["pid"] == pid), "")
    at_ms = clock_ms()
    driver.killed = True
    if not scene.kill(pid):
        return "the victim had just exited"
    cleaned: list[float] = []

    def watch() -> None:
        while clock_ms() < at_ms + CLEANED_MS:
            if not any(row["job_id"] == job for _, row in scene.workers()):
                cleaned.append(clock_ms())
                break
            time.sleep(POLL_S)

    threading.Thread(target=watch, name="chaos-cleaned", daemon=True).start()

    def look() -> tuple[float, str] | None:
        return (cleaned[0], "its workers were gone") if cleaned else None

    return Made(f"driver {driver.orders.driver} (process {pid})", [pid], at_ms, recovered=look if job else None)


NEMESES: dict[tuple[str, str], Nemesis] = {
    ("kill", "worker"): lambda scene: _kill_worker(scene, actor=False),
    ("kill", "actor"): lambda scene: _kill_worker(scene, actor=True),
    ("kill", "process"): _kill_process,
    ("kill", "owner"): _kill_owner,
    ("kill", "node"): _kill_node,
    ("kill", "leader"): lambda scene: _kill_head(scene, leads=True),
    ("kill", "follower"): lambda scene: _kill_head(scene, leads=False),
    ("kill", "driver"): _kill_driver,
    ("freeze", "worker"): lambda scene: _stop_worker(scene, actor=False),
    ("freeze", "actor"): lambda scene: _stop_worker(scene, actor=True),
    ("freeze", "node"): _stop_node,
    ("freeze", "leader"): lambda scene: _stop_head(scene, leads=True),
    ("freeze", "follower"): lambda scene: _stop_head(scene, leads=False),
    ("restart", "heads"): _restart_heads,
    ("restart", "nodes"): _restart_nodes,
    ("drain", "node"): _drain_node,
    ("power", "heads"): _power_heads,
    **NETWORK,
    **SPOILING,
}
