"""What all faults that are made have in common: how it is known that one is over, and whom they can hit.

Role: shell.

A recovery time is from just before the fault to the moment when what it interrupted goes on: a task begins again in
another process, a write that was begun after the fault is answered. Detection, a new process and sending it the work
are in it; the work itself is not. A fault that hits between two tasks interrupts nothing, and has no recovery time.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from ftray.chaos.scene import Scene
from ftray.cluster_utils import NodeProcess

Recovered = Callable[[], "tuple[float, str] | None"]
"""When what was interrupted went on, and what that was; None as long as it has not."""


@dataclass(slots=True)
class Made:
    """A fault that was made."""

    victim: str
    pids: list[int]
    at_ms: float
    end: Callable[[], None] | None = None
    """Ends it, when its time has come. Without it, it ends by itself."""
    comes_back: threading.Thread | None = None
    """Ends when what was killed has a successor."""
    recovered: Recovered | None = None
    """None if it interrupted nothing."""
    workers: list[int] = field(default_factory=list)
    """Processes that died of it: if none was in a task, it interrupted nothing."""
    is_moot: Callable[[], bool] = lambda: False
    """Whether what it hit was over, it turns out: an actor that is not started again."""


Nemesis = Callable[[Scene], "Made | str"]


def begun_again(scene: Scene, pids: list[int], at_ms: float, unheard: bool = False) -> Recovered:
    """When the first of the tasks begins again in which these processes were. What that was is seen in the trace, which
    is read anew after the kill: the task that was seen before it may have ended. `unheard`: they were cut
    off first, so that counts as well."""
    history = scene.history

    def look() -> tuple[float, str] | None:
        running = {pid: history.interrupted(pid) for pid in pids} if unheard and scene.traced else scene.tasks_of(pids)
        again = [(history.began_again(running[pid], at_ms, pid), running[pid]) for pid in pids if pid in running]
        return min(((when, f"{task} began again") for when, task in again if when is not None), default=None)

    return look


def other_nodes(scene: Scene) -> list[NodeProcess]:
    """All but the workload's own."""
    return [node for node in list(scene.cluster.nodes) if node is not scene.home and node.ready]


def busy_node(scene: Scene) -> tuple[NodeProcess, list[int]] | str:
    """A node with workers that are in tasks, and these. The workload's own is spared."""
    others = {node.pid: node for node in other_nodes(scene)}
    rows = scene.workers()
    running = scene.running()
    workers: dict[int, list[int]] = {}
    for node, row in rows:
        if node.pid in others and (row["pid"] in running or not scene.traced):
            workers.setdefault(node.pid, []).append(row["pid"])
    if not workers:
        return "no node was in a task but the workload's own"
    pid = scene.rng.choice(sorted(workers))
    return others[pid], workers[pid]


def written_again(scene: Scene, at_ms: float) -> Recovered:
    """When the control service answers a write that was begun after the fault."""

    def look() -> tuple[float, str] | None:
        answered_ms = scene.beat.answered_after(at_ms)
        return None if answered_ms is None else (answered_ms, "the next write was answered")

    return look


def head_of(scene: Scene, leads: bool) -> tuple[int, NodeProcess] | str:
    """The head that leads, or another one, with its index."""
    leader = scene.leader()
    if leader is None:
        return "no head led"
    followers = [index for index, head in enumerate(scene.cluster.heads) if head is not None and index != leader]
    if not leads and not followers:
        return "no follower was there"
    index = leader if leads else scene.rng.choice(followers)
    head = scene.cluster.heads[index]
    return "it had just ended" if head is None else (index, head)
