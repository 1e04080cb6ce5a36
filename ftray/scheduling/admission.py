"""Holds back demand that the node's resources would allow: for blocked workers, and for measured memory.

Role: pure, a part of `LeaseScheduler`. Both limits are soft. A held task may be the one that the others wait for, and
the node cannot know that, so each limit yields as time passes.

Blocked workers (`Crowd`). Each lends its CPU to another task, which needs another process.
- Beyond an allowance of blocked workers, a class that has blocked leases itself gets no further one. Other classes
  do, so the children of blocked tasks never wait, and recursion goes down instead of across.
- While a class is held, the allowance rises in steps, with growing pauses.
- When nothing has woken for `STALL_MS`, and nothing is known to work on what the workers wait for, they probably wait
  for the held tasks, as at a barrier. Then nothing is held.
- Workers that wake from actor calls, but end no task, may be polling for the held tasks. Then the pauses stay short.

Measured memory (`Heap`). A lease is *hungry* if its class states a size, or its worker was seen to grow by much.
- A class with a size is admitted if that fits beside the memory in use and what hungry leases are expected to take.
- If no hungry lease runs, one is admitted anyway, unless its owner has a blocked one, which keeps its memory.
- If no hungry lease has begun or ended for long, one more is admitted: they may wait for it. That pause doubles.
  It starts anew when a hungry lease ends, unless a worker was killed for memory since the last one was admitted so.
- Smaller tasks overtake a refused one only while a lease runs that it would have had to wait for anyway.

Rejected: a hard limit on processes (a barrier of more tasks would deadlock); the resource `memory` for measured sizes
(it ignores the memory that is really in use, and a wrong estimate would make a task infeasible).
"""

from __future__ import annotations

import math
from typing import Final

from ftray.backoff import Backoff
from ftray.scheduling.memory import MIB, HeapRoom, size_text
from ftray.scheduling.records import DemandClass, Lease, Shape
from ftray.scheduling.resources import UNITS_PER_ONE
from ftray.wire.placement import AWAITS_ANYTHING, AWAITS_CALL, AWAITS_RUNNING, Awaited

BLOCKED_MIN, BLOCKED_PER_CPU = 8, 4
"""The first allowance. A worker with a fraction of a CPU counts as that fraction."""
BLOCKED_CLASSES_MAX: Final = 4
"""If so many classes of a client have blocked leases, its other classes are held too."""
STEP_PAUSE_MS: Final = Backoff(100.0, 4_000.0)
POLLED_PAUSE_MS: Final = 200.0
STALL_MS: Final = 1_000.0
YOUNG_MS: Final = 500.0
"""The waking of a younger lease is no progress: a task may make some calls on its way to a barrier."""
CALM_MS: Final = 10_000.0
"""After so long without a held class, the allowance falls to what is in use."""

HUNGRY_BYTES_MIN: Final = 32 * MIB
FORCE_PAUSE_MS: Final = Backoff(2_000.0, 120_000.0)
FORCE_LATER: Final = 15
"""While tasks run, that pause is so many times longer."""


class Crowd:
    """The blocked task leases of a node with so many units of CPU."""

    __slots__ = (
        "workers", "_allowance", "_awaited", "_base", "_blocked", "_cpus", "_held_ms", "_pause_ms", "_quiet_ms",
        "_step_ms", "_woken_since_ms", "_has_ended", "_ended_ms", "_enabled",
    )  # fmt: skip

    def __init__(self, cpu_units: int, enabled: bool = True) -> None:
        self._enabled = enabled
        self.workers = 0
        """How many are blocked."""
        self._cpus = cpu_units
        self._base = self._allowance = max(BLOCKED_MIN * UNITS_PER_ONE, BLOCKED_PER_CPU * cpu_units)
        self._blocked = 0
        """In units of CPU, as the allowance is."""
        self._awaited = AWAITS_ANYTHING
        """What the last one to block waits for."""
        self._woken_since_ms = math.inf
        """When the oldest lease was granted that has woken since the last `advance`."""
        self._held_ms = self._quiet_ms = self._step_ms = -math.inf
        self._pause_ms = 0.0
        self._has_ended, self._ended_ms = True, -math.inf
        """Whether a task that had blocked has ended since the last `advance`, and when one last did."""

    def on_blocked(self, lease: Lease, demand: DemandClass, awaited: Awaited, after_task: bool = True) -> None:
        self._has_ended |= after_task
        self._awaited = awaited
        self._count(lease, demand, 1)

    def on_woken(self, lease: Lease, demand: DemandClass, is_progress: bool) -> None:
        if is_progress:
            self._woken_since_ms = min(self._woken_since_ms, lease.since_ms)
        self._count(lease, demand, -1)

    def _count(self, lease: Lease, demand: DemandClass, sign: int) -> None:
        self.workers += sign
        self._blocked += sign * min(UNITS_PER_ONE, max(lease.shape.cpu.units.values()))
        counts = demand.client.blocked
        counts[demand.class_id] = counts.get(demand.class_id, 0) + sign
        if not counts[demand.class_id]:
            del counts[demand.class_id]

    def holds(self, demand: DemandClass) -> bool:
        if self._blocked < self._allowance or not demand.shape.cpu or not self._enabled:
            return False
        blocked = demand.client.blocked
        return demand.class_id in blocked or len(blocked) >= BLOCKED_CLASSES_MAX

    def relax(self, now_ms: float) -> None:
        """Forgets an earlier crowd. Call it before `holds`."""
        if now_ms > self._held_ms + CALM_MS:
            self._allowance = max(self._base, min(self._allowance, self._blocked + UNITS_PER_ONE))
            self._pause_ms = 0.0

    def advance(self, now_ms: float, tasks_run: bool) -> None:
        """Raises the allowance if that is due. Call it regularly while a class is held."""
        if self._woken_since_ms <= now_ms - YOUNG_MS or now_ms > self._held_ms + CALM_MS:
            self._quiet_ms = now_ms
        if self._has_ended or now_ms > self._held_ms + CALM_MS:
            self._has_ended, self._ended_ms = False, now_ms
        if self._awaited == AWAITS_CALL and now_ms - self._ended_ms >= STALL_MS:
            self._step_ms = min(self._step_ms, now_ms + POLLED_PAUSE_MS)
        self._woken_since_ms, self._held_ms = math.inf, now_ms
        quiet_ms = now_ms - self._quiet_ms
        is_worked_on = self._awaited == AWAITS_RUNNING or (tasks_run and self._awaited == AWAITS_ANYTHING)
        if quiet_ms >= STALL_MS and not is_worked_on:
            self._allowance = self._blocked + UNITS_PER_ONE
        elif now_ms >= self._step_ms:
            if self._pause_ms:
                if quiet_ms >= STALL_MS:  # Recursion may have gone far beyond the allowance.
                    self._allowance = max(self._allowance, self._blocked - self._cpus)
                self._allowance += max(UNITS_PER_ONE, self._cpus // 2)
            self._pause_ms = STEP_PAUSE_MS.after(self._pause_ms)
            self._step_ms = now_ms + self._pause_ms

    def explain(self) -> str:
        return f"{self.workers} workers are blocked waiting for objects, so further ones start slowly"


class Heap:
    """The hungry leases of a node. `budget_bytes` is the memory that they may use together, as last measured."""

    __slots__ = ("budget_bytes", "is_known", "leases", "_changed", "_forced", "_has_killed", "_pause_ms", "_quiet_ms")

    def __init__(self) -> None:
        self.budget_bytes = math.inf
        self.is_known = False
        """The node has had a hungry lease, or demand for one."""
        self.leases: dict[int, Lease] = {}
        self._changed = self._forced = self._has_killed = False
        self._quiet_ms = 0.0
        self._pause_ms = FORCE_PAUSE_MS.first

    def expect(self, lease: Lease, size_bytes: int) -> None:
        """The lease will need at least so much."""
        self.is_known = True
        self._changed = self._changed or lease.lease_id not in self.leases
        self.leases[lease.lease_id] = lease
        lease.heap_bytes = max(lease.heap_bytes, size_bytes)

    def on_granted(self, lease: Lease) -> None:
        if self._forced:
            self._forced, self._has_killed, self._pause_ms = False, False, FORCE_PAUSE_MS.after(self._pause_ms)
        lease.shape.refused_before = 0
        self.expect(lease, lease.shape.heap_bytes)

    def on_ended(self, lease: Lease) -> None:
        del self.leases[lease.lease_id]
        self._changed = True
        if not self.leases or not self._has_killed:
            self._pause_ms = FORCE_PAUSE_MS.first

    def on_kill(self) -> None:
        """The memory monitor has chosen a victim."""
        self._has_killed = True

    def advance(self, now_ms: float, is_wanted: bool, tasks_run: bool) -> None:
        """Call it before each round of grants. `is_wanted`: a class with a size has waited since the last one."""
        if self._changed or not is_wanted:
            self._changed, self._quiet_ms = False, now_ms
        self._forced = now_ms - self._quiet_ms >= self._pause_ms * (FORCE_LATER if tasks_run else 1)

    @property
    def room_bytes(self) -> float:
        return self.budget_bytes - sum(lease.heap_bytes for lease in self.leases.values())

    def admits(self, shape: Shape) -> bool:
        if self._forced or shape.heap_bytes <= self.room_bytes:
            return True
        return all(lease.blocked for lease in self.leases.values())

    def holds(self, demand: DemandClass) -> bool:
        """Whether the class must wait although others of its size may start."""
        if self._forced or not demand.shape.heap_bytes or demand.shape.heap_bytes <= self.room_bytes:
            return False
        return any(x.blocked and x.demand and x.demand.client is demand.client for x in self.leases.values())

    def may_be_overtaken(self, shape: Shape, next_lease_id: int) -> bool:
        """For a shape that is not admitted: whether smaller ones behind it may start."""
        shape.refused_before = shape.refused_before or next_lease_id
        return any(not x.blocked and x.lease_id < shape.refused_before for x in self.leases.values())

    def matters(self, size_bytes: int, at_once: float) -> bool:
        """Whether a task of this size is hungry, on a node that runs so many at once."""
        return size_bytes >= HUNGRY_BYTES_MIN and 2 * size_bytes * at_once > self.budget_bytes

    def report(self) -> HeapRoom | None:
        """For other nodes. The figures are coarse, so that they change rarely."""
        if not self.is_known or self.budget_bytes == math.inf:
            return None
        return HeapRoom(_round_down(self.room_bytes), _round_down(self.budget_bytes))

    def explain(self, shape: Shape) -> str:
        free = size_text(int(max(0, min(self.room_bytes, shape.heap_bytes))))
        return f"each task was measured to need {size_text(shape.heap_bytes)} of memory, {free} free"


def _round_down(size_bytes: float) -> int:
    whole = max(0, int(size_bytes))
    shift = max(whole.bit_length() - 3, 23)
    return whole >> shift << shift
