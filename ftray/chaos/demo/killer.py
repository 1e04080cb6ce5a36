"""Sends seeded random SIGKILLs to the demo's processes, and measures each recovery.

Role: shell around a pure schedule. Victims come only from the nodes' own worker lists, so no other process can be hit.
A victim is running a task according to the trace, or hosts the gatherer. `nodes.py` kills heads and whole nodes, and
`driver.py` the driver.

Rules: kills are scheduled by the number of finished tasks, not by time. So they are spread over the whole job, each
kind happens equally often on slow and fast machines, and the job makes progress between any two and terminates. A
victim may be unavailable when a kill is due, and restarts take time, so the job can finish first. The caller then
checks `left` and extends the job.

Recovery time runs from just before the `kill` system call until another process starts the interrupted task (for the
gatherer, its constructor). It includes detection, choosing or forking a process and sending the task, but not running
the task. A kill between two tasks interrupts nothing and has no recovery time.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from ftray.chaos.demo.job import GATHERER as CONSTRUCTOR
from ftray.chaos.trace import History, clock_ms
from ftray.raylet.session import signals

WORKER = "worker"
GATHERER = "gatherer"
LEADER = "leader"
NODE = "node"
DRIVER = "driver"


@dataclass(slots=True)
class Kill:
    """One SIGKILL that was sent."""

    victim: str
    """WORKER, GATHERER, LEADER (of the heads), NODE or DRIVER."""
    pid: int
    at_ms: float
    """When the process was killed, on the trace's clock."""
    task: str = ""
    """The interrupted task; empty if none."""
    worker: int = 0
    """The process that was running the task, if a node was killed."""
    recovery_ms: float | None = None


def victims(kills: int) -> list[str]:
    """Returns the victims in order. The second and every fifth after it are the leader, the third and every tenth after
    it a node, the fourth and the ninth the gatherer, and all others workers."""
    return [
        LEADER if number % 5 == 1 else NODE if number % 10 == 2 else GATHERER if number in (3, 8) else WORKER
        for number in range(kills)
    ]


def due_at(rng: random.Random, ended: int, tasks: int, left: int) -> int:
    """Returns the finished-task count at which the next kill is due, given `ended` of `tasks` and `left` kills. The
    remaining tasks are split evenly, plus or minus half, and the result is at least `ended` + 1."""
    return ended + max(1, round((tasks - ended) / (left + 1) * rng.uniform(0.5, 1.5)))


@dataclass
class Killer:
    """Executes a kill plan. Call `step` every few milliseconds during the job, after reading the trace.

    `plan` lists the victims, to be killed in order over the course of `tasks` tasks. `workers` lists the worker
    processes of all nodes; `on_kill` and `on_recovery` report events. `kill_node` kills the LEADER or a NODE, and
    tracks the leader's recovery itself.
    """

    plan: Sequence[str]
    tasks: int
    rng: random.Random
    history: History
    workers: Callable[[], list[dict[str, Any]]]
    on_kill: Callable[[Kill], None]
    on_recovery: Callable[[Kill], None]
    kill_node: Callable[[str], Kill | None]

    def __post_init__(self) -> None:
        self.kills: list[Kill] = []
        self._due = due_at(self.rng, 0, self.tasks, len(self.plan))

    @property
    def left(self) -> int:
        """How many kills of the plan are still to come."""
        return len(self.plan) - len(self.kills)

    def step(self) -> None:
        """Records recoveries, and makes the next kill if it is due."""
        self.look()
        if self.left and (ended := len(self.history.ended)) >= self._due:
            victim = self.plan[len(self.kills)]
            send = self.kill_node if victim in (LEADER, NODE) else self._kill_worker
            if not self._waiting(victim) and (kill := send(victim)):
                self.kills.append(kill)
                self.on_kill(kill)
                self._due = due_at(self.rng, ended, self.tasks, self.left)

    def look(self) -> None:
        """Records which interrupted tasks have restarted."""
        for kill in self.kills:
            if kill.recovery_ms is None and kill.victim != LEADER:
                task = CONSTRUCTOR
                pid = kill.worker or kill.pid
                if kill.victim != GATHERER:
                    kill.task = self.history.running().get(pid, "")  # it may have ended just before
                    task = self.history.interrupted(pid)
                again_ms = self.history.retried_at(task, kill.at_ms, pid)
                if again_ms is not None:
                    kill.task = task
                    kill.recovery_ms = again_ms - kill.at_ms
                    self.on_recovery(kill)

    def _waiting(self, victim: str) -> bool:
        """Whether the last victim of this kind is still unreplaced. One fault at a time keeps them distinguishable."""
        last = next((kill for kill in reversed(self.kills) if kill.victim == victim), None)
        return last is not None and last.recovery_ms is None and last.task != ""

    def _kill_worker(self, victim: str) -> Kill | None:
        """Kills a WORKER or the GATHERER. Returns None if none is available now."""
        running = self.history.running()
        if victim == WORKER and not running:
            return None
        workers = self.workers()
        actors = [row["pid"] for row in workers if row["pid"] and row["actor_id"]]
        if victim == GATHERER:
            alive = {pid for pid, _ in self.history.begins.get(CONSTRUCTOR, ())}
            candidates = [pid for pid in actors if pid in alive and running.get(pid) != CONSTRUCTOR]
        else:
            candidates = [row["pid"] for row in workers if row["pid"] in running and row["pid"] not in actors]
        before = {kill.pid for kill in self.kills}
        candidates = [pid for pid in candidates if pid not in before]
        if not candidates:
            return None
        pid = self.rng.choice(sorted(candidates))
        at_ms = clock_ms()
        if not signals.kill(pid):
            return None
        return Kill(victim, pid, at_ms, CONSTRUCTOR if victim == GATHERER else running.get(pid, ""))
