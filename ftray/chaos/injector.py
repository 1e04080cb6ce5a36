"""Shared parts of the fault injectors: choosing victims and detecting recovery.

Role: shell.

A recovery time runs from just before the fault until the interrupted work resumes: a task restarts in another process,
or a write started after the fault is acknowledged. It includes detection, process startup and dispatch, but not the
work itself. A fault between two tasks interrupts nothing and has no recovery time.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from ftray.chaos.board import Board
from ftray.chaos.faults import FaultKind
from ftray.chaos.target import FaultContext
from ftray.chaos.trace import clock_ms
from ftray.chaos.workloads import JOB_NODE_LABELS
from ftray.cluster_utils import NodeProcess

EXITED = "the victim had just exited"

Recovered = Callable[[], "tuple[float, str] | None"]
"""Returns when the interrupted work resumed and a description of it, or None until then."""


@dataclass(slots=True)
class Injection:
    """An injected fault."""

    victim: str
    pids: list[int]
    at_ms: float
    end: Callable[[], None] | None = None
    """Ends the fault. None if it ends by itself."""
    restored: threading.Thread | None = None
    """Exits when the victim has been replaced."""
    recovered: Recovered | None = None
    """Detects the recovery from the fault; None if the fault interrupted nothing."""
    workers: list[int] = field(default_factory=list)
    """The workers that the fault killed. If none was running a task, it interrupted nothing."""
    is_moot: Callable[[], bool] = lambda: False
    """Whether no recovery is to be expected after all, as for an actor that is not restarted."""


class NoVictimError(Exception):
    """A fault cannot be injected now. The message says why."""


Nemesis = Callable[[FaultContext, FaultKind], Injection]
"""Injects a fault. Raises NoVictimError."""


@dataclass(frozen=True)
class Victim:
    """A node or a head."""

    process: NodeProcess
    head: int | None = None
    """The index of a head."""
    leads: bool = False
    workers: list[int] = field(default_factory=list)
    """The pids of the workers whose recovery is timed."""

    def hit(
        self,
        context: FaultContext,
        at_ms: float,
        end: Callable[[], None] | None = None,
        restore: Callable[[], object] | None = None,
    ) -> Injection:
        """Describes a fault that has hit it. `restore` is started in a thread."""
        name = f"node {self.process.node_id[:6]}" if self.head is None else f"head {self.head}"
        made = Injection(f"{name} (process {self.process.pid})", [self.process.pid], at_ms, end, workers=self.workers)
        if self.leads:
            made.recovered = write_acknowledged(context, at_ms)
        elif self.workers:
            made.recovered = tasks_retried(context, self.workers, at_ms)
        made.restored = context.again(restore) if restore is not None else None
        return made


def send(signal: Callable[[int], bool], pid: int) -> float:
    """Sends a signal with `FaultContext.kill` or `stop`, and returns the time. Raises NoVictimError."""
    at_ms = clock_ms()
    if not signal(pid):
        raise NoVictimError(EXITED)
    return at_ms


def board_of(context: FaultContext) -> Board:
    if context.board is None:
        raise NoVictimError("this cluster was started without the fault layer (all_faults=True)")
    return context.board


def tasks_retried(context: FaultContext, pids: list[int], at_ms: float, unheard: bool = False) -> Recovered:
    """Detects the first retry of the tasks that these processes were running. The trace is reread after the kill,
    because the task seen earlier may have finished. `unheard`: the processes were cut off first, so a task that
    finished counts too."""
    history = context.history

    def look() -> tuple[float, str] | None:
        running = (
            {pid: history.interrupted(pid) for pid in pids} if unheard and context.traced else context.tasks_of(pids)
        )
        again = [(history.retried_at(running[pid], at_ms, pid), running[pid]) for pid in pids if pid in running]
        return min(((when, f"{task} restarted") for when, task in again if when is not None), default=None)

    return look


def other_nodes(context: FaultContext) -> list[NodeProcess]:
    """All nodes except those of drivers."""
    nodes = [node for node in list(context.cluster.nodes) if node is not context.home and node.ready]
    return [node for node in nodes if getattr(node, "spec", {}).get("labels") != JOB_NODE_LABELS]


def require_other_nodes(context: FaultContext) -> list[NodeProcess]:
    if not (others := other_nodes(context)):
        raise NoVictimError("there was no node except the driver's")
    return others


def busy_node(context: FaultContext) -> Victim:
    """A node other than the driver's that is running tasks, and the workers that run them."""
    others = {node.pid: node for node in other_nodes(context)}
    rows = context.workers()
    running = context.running()
    workers: dict[int, list[int]] = {}
    for node, row in rows:
        if node.pid in others and (row["pid"] in running or not context.traced):
            workers.setdefault(node.pid, []).append(row["pid"])
    if not workers:
        raise NoVictimError("no node except the driver's was running a task")
    pid = context.rng.choice(sorted(workers))
    return Victim(others[pid], workers=workers[pid])


def write_acknowledged(context: FaultContext, at_ms: float) -> Recovered:
    """Detects the first acknowledged write that started after the fault."""

    def look() -> tuple[float, str] | None:
        answered_ms = context.gcs_probe.answered_after(at_ms)
        return None if answered_ms is None else (answered_ms, "the next write was acknowledged")

    return look


def head_of(context: FaultContext, leads: bool) -> Victim:
    """The leader or a follower."""
    leader = context.leader()
    if leader is None:
        raise NoVictimError("there was no leader")
    followers = [index for index, head in enumerate(context.cluster.heads) if head is not None and index != leader]
    if not leads and not followers:
        raise NoVictimError("there was no follower")
    index = leader if leads else context.rng.choice(followers)
    if (head := context.cluster.heads[index]) is None:
        raise NoVictimError(EXITED)
    return Victim(head, index, leads)


def victim_of(context: FaultContext, kind: FaultKind, busy: bool = False) -> Victim:
    """The leader, a follower, or a node other than the driver's. `busy`: the node must be running a task."""
    if kind.target != "node":
        return head_of(context, kind.target == "leader")
    return busy_node(context) if busy else Victim(context.rng.choice(require_other_nodes(context)))
