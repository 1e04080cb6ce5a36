"""Finds nodes on which a function keeps failing, before they use up the whole queue.

Role: pure, in the owner. A broken node fails tasks faster than healthy nodes finish them, so it would attract nearly
all of them. This is a circuit breaker for each function and node.

| evidence | reaction |
| --- | --- |
| `FAILURES_MIN` tasks fail in a row, or a failure leaves a task with its last attempt | the node is *paused* |
| the next task fails too, while the function runs or succeeds elsewhere | a longer pause |
| the function keeps succeeding elsewhere, after a second pause or with a task that failed | the node is reported |
| a success on the node | the pause ends, and a longer streak is needed from then on |

A pause affects one scheduling class of this owner; a reported node is avoided by the whole cluster. Failures caused by
the input or by a bug occur on all nodes, so they cost one short pause and no report.
"""

from __future__ import annotations

import math

from msgspec import Struct

from ftray.owner.tasks.dispatch import ClassQueue, Lease, TaskDispatcher
from ftray.owner.tasks.effects import (
    BrokenNode,
)
from ftray.owner.tasks.records import TaskRecord

FAILURES_MIN = 3
SUCCESSES_MIN = 5
PAUSES_MS = (1_000.0, 4_000.0, 16_000.0, 60_000.0)
"""Retries stay away twice as long, so that a task with all its retries tests the node."""
FORGET_MS = 180_000.0
"""A function is no longer watched once it has not failed for this long."""
TASKS_MAX = 1_000


class _Streak(Struct, eq=False):
    """Failures on one node since the last success there."""

    concurrent: set[int]
    """Leases held at the first failure. Workers that are killed together count once."""
    tasks: set[bytes] = set()
    pauses: int = 0
    paused_ms: float = 0.0
    pause_ms: float = 0.0
    """Start and length of the latest pause."""
    successes: int = 0
    """The function's successes when that pause began."""
    proved: bool = False
    """One of the tasks succeeded elsewhere."""
    reported: bool = False


class _Function(Struct, eq=False):
    streaks: dict[bytes, _Streak] = {}
    failed_on: set[bytes] = set()
    failed_ms: float = 0.0
    successes: int = 0
    """The function's successes on nodes where it has not failed."""
    tolerated: int = 0
    """The longest streak that ended in a success."""


class NodeFailures:
    """The circuit breakers of one owner. While `watched` is empty, successes need not be reported."""

    __slots__ = ("_dispatcher", "_due_ms", "paused", "watched")

    def __init__(self, dispatcher: TaskDispatcher) -> None:
        self._dispatcher = dispatcher
        self._due_ms = math.inf
        self.watched: dict[tuple[bytes, ClassQueue], _Function] = {}
        self.paused = False
        """Whether any node is paused. The shell must keep calling `tick` while one is."""

    def on_failure(self, task: TaskRecord, lease: Lease, now_ms: float, crashed: bool, last_retry: bool) -> None:
        """A task raised, or its worker crashed. `last_retry`: it runs once more at most."""
        function = self.watched.setdefault((task.function.function_id, task.cls.family), _Function())
        function.failed_on.add(lease.node_id)
        function.failed_ms = now_ms
        self._due_ms = min(self._due_ms, now_ms + FORGET_MS)
        streak = function.streaks.get(lease.node_id)
        if streak is None:
            streak = function.streaks[lease.node_id] = _Streak(set(self._dispatcher.leases) if crashed else set())
        if len(streak.tasks) < TASKS_MAX and not (crashed and lease.lease_id in streak.concurrent):
            streak.tasks.add(task.task_id)
        if now_ms < streak.paused_ms + streak.pause_ms:
            if self._works_elsewhere(task, function, streak):
                self._dispatcher.close_on(task.cls.family, lease.node_id)  # granted before the raylet knew
        elif self._is_long(function, streak) or (last_retry and not function.tolerated):
            if not streak.pauses or self._works_elsewhere(task, function, streak):
                streak.paused_ms = now_ms
                streak.pause_ms = PAUSES_MS[min(streak.pauses, len(PAUSES_MS) - 1)]
                streak.pauses = streak.pauses + 1
                streak.successes = function.successes
                streak.reported = False
                self._update(now_ms)
                self._dispatcher.close_on(task.cls.family, lease.node_id)
                self._report(task, function)

    def on_success(self, task: TaskRecord, node_id: bytes) -> None:
        function = self.watched.get((task.function.function_id, task.cls.family))
        if function is None or not function.streaks:
            return
        streak = function.streaks.pop(node_id, None)
        if streak is not None:
            function.tolerated = max(function.tolerated, len(streak.tasks))
            if streak.pauses:
                self._due_ms = 0.0
        elif node_id not in function.failed_on:
            function.successes += 1
            for streak in function.streaks.values():
                streak.proved = streak.proved or task.task_id in streak.tasks
            self._report(task, function)

    def tick(self, now_ms: float) -> None:
        """Ends the pauses that are over."""
        if now_ms >= self._due_ms:
            self._update(now_ms)

    @staticmethod
    def _is_long(function: _Function, streak: _Streak) -> bool:
        return len(streak.tasks) >= FAILURES_MIN * (1 + function.tolerated)

    def _works_elsewhere(self, task: TaskRecord, function: _Function, streak: _Streak) -> bool:
        if function.successes > streak.successes:
            return True
        return streak.pauses < len(PAUSES_MS) and any(
            next(iter(lease.inflight.values())).function.function_id == task.function.function_id
            for lease in self._dispatcher.leases.values()
            if lease.inflight and lease.cls.family is task.cls.family and lease.node_id not in function.failed_on
        )

    def _report(self, task: TaskRecord, function: _Function) -> None:
        if function.successes < SUCCESSES_MIN:
            return
        for node_id, streak in function.streaks.items():
            if not streak.reported and self._is_long(function, streak) and (streak.proved or streak.pauses > 1):
                streak.reported = True
                reason = f"{len(streak.tasks)} tasks of {task.function.name} failed in a row, while it works elsewhere"
                self._dispatcher.effects.append(BrokenNode(node_id, reason))

    def _update(self, now_ms: float) -> None:
        """Tells the dispatcher which nodes are paused now."""
        nodes: dict[ClassQueue, tuple[set[bytes], set[bytes]]] = {}
        times: list[float] = []
        for key, function in list(self.watched.items()):
            sets = nodes.setdefault(key[1], (set(), set()))
            if now_ms >= function.failed_ms + FORGET_MS:
                del self.watched[key]
                continue
            times.append(function.failed_ms + FORGET_MS)
            for node_id, streak in function.streaks.items():
                for factor, paused in enumerate(sets, 1):
                    if (end_ms := streak.paused_ms + factor * streak.pause_ms) > now_ms:
                        paused.add(node_id)
                        times.append(end_ms)
        self._due_ms = min(times, default=math.inf)
        self.paused = any(for_retries for _, for_retries in nodes.values())
        for family, (for_all, for_retries) in nodes.items():
            self._dispatcher.pause(family, for_all, for_retries)
