"""Holds back demand that the node's resources would allow, because measured memory is short.

Role: pure, a part of the node's policy (`policy.py`). Both limits are soft, and give way when they stall (`holds.py`).

Blocked workers (`BlockedWorkerLimit`). Each lends its CPU to another task, which needs another process.
- Blocked workers may take half of the memory that is available to them. Beyond that, a class that has blocked leases
  itself gets no further one. Other classes do, so the children of blocked tasks never wait.
- After a stall the limit is higher, and stays so for the job's next barrier.

Measured heap (`Heap`). A lease is *hungry* if its class states a size, or its worker was seen to grow by much.
- A class with a size is admitted if that fits beside the memory in use and what hungry leases are expected to take.
- If no hungry lease runs, one is admitted anyway, unless its owner has a blocked one, which keeps its memory.
- Each stall lets one more lease at a time exceed the budget, until a worker is killed for lack of memory.
- Smaller tasks overtake a refused one only while a lease runs that it would have had to wait for anyway.

Rejected: a hard limit on processes (a barrier of more tasks would deadlock); the resource `memory` for measured sizes
(it ignores the memory that is really in use, and a wrong estimate would make a task infeasible).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Final

from ftray.base.config import Config
from ftray.base.holds import Hold, Stall, StallTimeout
from ftray.base.wire.placement import AWAITS_ANYTHING, AWAITS_RUNNING, BLOCKED_MIN, Awaited
from ftray.raylet.memory.logic.victims import MIB, HeapRoom, size_text
from ftray.raylet.scheduling.records import DemandClass, Lease, Shape

BLOCKED_CLASSES_MAX: Final = 4
"""If this many classes of a client have blocked leases, its other classes count as blocking too."""
WORKER_BYTES_MIN: Final = 8 * MIB
"""A worker counts for at least this, which includes what the kernel needs for its process."""
HUNGRY_BYTES_MIN: Final = 32 * MIB


class BlockedWorkerLimit:
    """Limits the memory of a node's blocked workers: those whose task leases have lent their CPUs."""

    def __init__(self, config: Callable[[], Config]) -> None:
        self._config = config
        self.leases: dict[int, Lease] = {}
        self._workers_max = math.inf
        self._awaited = AWAITS_ANYTHING
        """What the last one to block waits for."""
        self._stall = Stall()

    @property
    def is_large(self) -> bool:
        return len(self.leases) >= BLOCKED_MIN and bool(self._config().pace_blocked_workers)

    def on_measured(self, sizes_bytes: Collection[int], free_bytes: int) -> None:
        """Updates the limit from a measurement. `sizes_bytes` are the sizes of the blocked workers."""
        used_bytes = sum(sizes_bytes)
        worker_bytes = max(WORKER_BYTES_MIN, used_bytes / max(1, len(sizes_bytes)))
        self._workers_max = (used_bytes + free_bytes) / 2 / worker_bytes

    def on_blocked(self, lease: Lease, demand: DemandClass, awaited: Awaited, after_task: bool) -> None:
        if after_task and demand.parked:
            self._stall.on_progress()
        self._awaited = awaited
        self.leases[lease.lease_id] = lease
        counts = demand.client.blocked
        counts[demand.class_id] = counts.get(demand.class_id, 0) + 1

    def on_woken(self, lease: Lease, demand: DemandClass) -> None:
        del self.leases[lease.lease_id]
        counts = demand.client.blocked
        counts[demand.class_id] -= 1
        if not counts[demand.class_id]:
            del counts[demand.class_id]

    def grows_by(self, demand: DemandClass) -> bool:
        """Whether many workers are blocked, and a further task of this class will probably block too."""
        if not self.is_large or not demand.shape.cpu:
            return False
        blocked = demand.client.blocked
        return demand.class_id in blocked or len(blocked) >= BLOCKED_CLASSES_MAX

    def holds(self, demand: DemandClass) -> bool:
        return len(self.leases) >= max(self._workers_max, demand.shape.blocked_needed) and self.grows_by(demand)

    def watch(self, now_ms: float, parked: Collection[DemandClass], tasks_run: bool) -> None:
        """Raises the limit for the held classes if they have stalled."""
        if not parked:
            self._stall.on_progress()
            return
        is_worked_on = self._awaited == AWAITS_RUNNING or (tasks_run and self._awaited == AWAITS_ANYTHING)
        stall_timeout = StallTimeout.TASKS_RUN if is_worked_on else StallTimeout.NOTHING_RUNS
        if self._stall.is_due(now_ms, stall_timeout * self._config().stall_after_ms):
            step = 1 if is_worked_on else len(self.leases) // 4
            for demand in list(filter(self.holds, parked)):
                demand.shape.blocked_needed = len(self.leases) + step

    def explain(self) -> str:
        return Hold.BLOCKED_WORKERS.value.format(count=len(self.leases))


class Heap:
    """The hungry leases of a node. `budget_bytes` is the memory that they may use together, as last measured."""

    def __init__(self, config: Callable[[], Config]) -> None:
        self.budget_bytes = math.inf
        self.is_known = False
        """The node has had a hungry lease, or demand for one."""
        self.leases: dict[int, Lease] = {}
        self._config = config
        self._excess: set[int] = set()
        """The leases that exceed the budget because of a stall."""
        self.forget()

    def forget(self) -> None:
        """Forgets what the stalls and kills have shown. It no longer applies once no memory-hungry task runs or
        waits."""
        self._stall = Stall()
        self._excess_max = 0
        self._failed_trials = 0
        self._has_killed = False

    def expect(self, lease: Lease, size_bytes: int) -> None:
        """Records that the lease will need at least `size_bytes`."""
        self.is_known = True
        self.leases[lease.lease_id] = lease
        lease.heap_bytes = max(lease.heap_bytes, size_bytes)

    def on_granted(self, lease: Lease) -> None:
        if self.leases and lease.shape.heap_bytes > self.room_bytes and len(self._excess) < self._excess_max:
            self._excess.add(lease.lease_id)
        self._stall.on_progress()
        lease.shape.refused_before = 0
        self.expect(lease, lease.shape.heap_bytes)

    def on_ended(self, lease: Lease, now_ms: float) -> None:
        del self.leases[lease.lease_id]
        if lease.lease_id not in self._excess and self._has_killed and lease.shape.heap_bytes:
            self._stall.expect(now_ms - lease.since_ms)
        self._excess.discard(lease.lease_id)
        self._stall.on_progress()

    def on_kill(self) -> None:
        """The memory monitor has chosen a victim."""
        if self._excess_max:
            self._failed_trials += 1
        self._has_killed = True
        self._excess_max = 0

    def watch(self, now_ms: float, held: Collection[DemandClass], tasks_run: bool) -> None:
        """Admits one more lease if the classes that lack only memory have stalled."""
        if not held:
            self._stall.on_progress()
            return
        if not tasks_run:
            stall_timeout = StallTimeout.NOTHING_RUNS
        elif self._has_killed or not all(demand.is_retriable for demand in held):
            stall_timeout = StallTimeout.HARM_EXPECTED
        else:
            stall_timeout = StallTimeout.UNPROVEN_ESTIMATE
        if self._stall.is_due(now_ms, stall_timeout * 3**self._failed_trials * self._config().stall_after_ms):
            self._excess_max = len(self._excess) + 1

    @property
    def room_bytes(self) -> float:
        return self.budget_bytes - sum(lease.heap_bytes for lease in self.leases.values())

    def _has_room(self, shape: Shape) -> bool:
        return not shape.heap_bytes or len(self._excess) < self._excess_max or shape.heap_bytes <= self.room_bytes

    def admits(self, shape: Shape) -> bool:
        return self._has_room(shape) or all(lease.blocked for lease in self.leases.values())

    def holds(self, demand: DemandClass) -> bool:
        """Whether the class must wait although others of its size may start."""
        if self._has_room(demand.shape):
            return False
        return any(x.blocked and x.demand and x.demand.client is demand.client for x in self.leases.values())

    def may_be_overtaken(self, shape: Shape) -> bool:
        """Whether smaller shapes may start ahead of a shape that is not admitted."""
        shape.refused_before = shape.refused_before or max(self.leases) + 1
        return any(not x.blocked and x.lease_id < shape.refused_before for x in self.leases.values())

    def matters(self, size_bytes: int, at_once: float) -> bool:
        """Whether a task of this size is hungry, on a node that runs `at_once` tasks at a time."""
        return size_bytes >= HUNGRY_BYTES_MIN and 2 * size_bytes * at_once > self.budget_bytes

    def report(self) -> HeapRoom | None:
        """The free memory, as it is reported to other nodes. The figures are coarse, so that they change rarely."""
        if not self.is_known or self.budget_bytes == math.inf:
            return None
        return HeapRoom(_round_down(self.room_bytes), _round_down(self.budget_bytes))

    def explain(self, shape: Shape) -> str:
        free = size_text(int(max(0, min(self.room_bytes, shape.heap_bytes))))
        return Hold.HEAP.value.format(needed=size_text(shape.heap_bytes), free=free)


def _round_down(size_bytes: float) -> int:
    whole = max(0, int(size_bytes))
    shift = max(whole.bit_length() - 3, 23)
    return whole >> shift << shift
