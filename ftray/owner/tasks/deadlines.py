"""Decides when an attempt of a task with `timeout_s` has run for too long.

Role: pure, in the owner. A stuck worker can do nothing, so it only reports when its clock starts and stops: at the call
of the function, and around a generator's waits for its reader. Such a task is alone on its lease (`TaskRecord.solo`),
so there is one clock for each lease, and killing the worker affects no other task.

Rules
- A report arrives after the event, so an attempt never expires early.
- A worker may be stuck before it gets the task. It has the task's time, and at least `PICKUP_MS`, for its first report.
- If a check comes late, the owner was stalled, and the result may be waiting in its socket. The attempt then gets
  `GRACE_MS` more, once.

Rejected: a timer in the raylet (it cannot know whether the worker has begun another task by the time of the kill).
"""

from __future__ import annotations

from math import inf

from msgspec import Struct

from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.records import TaskRecord

PICKUP_MS = 10_000.0
LATE_MS = 50.0
GRACE_MS = 250.0


class _Clock(Struct):
    task_id: bytes
    attempt: int
    due_ms: float
    graced: bool = False


class Deadlines:
    """The running clocks of one owner. Those of attempts that have ended are dropped by `expired`."""

    def __init__(self) -> None:
        self._clocks: dict[Lease, _Clock] = {}

    def on_pushed(self, lease: Lease, task: TaskRecord, now_ms: float) -> float:
        """Returns when the attempt expires unless its worker reports."""
        clock = self._clocks[lease] = _Clock(
            task.task_id, task.attempt, now_ms + max(task.options.timeout_s * 1000.0, PICKUP_MS)
        )
        return clock.due_ms

    def on_clock(self, lease: Lease, task_id: bytes, ran_ms: float, running: bool, now_ms: float) -> float:
        """Records a worker's report, and returns when the attempt expires."""
        task = lease.inflight.get(task_id)
        if task is None or not running:
            self._clocks.pop(lease, None)
            return inf
        clock = self._clocks[lease] = _Clock(
            task.task_id, task.attempt, now_ms + task.options.timeout_s * 1000.0 - ran_ms
        )
        return clock.due_ms

    def postpone(self, lease: Lease, task: TaskRecord, until_ms: float) -> None:
        """Has an attempt that has expired do so again."""
        self._clocks[lease] = _Clock(task.task_id, task.attempt, until_ms)

    def expired(self, now_ms: float) -> list[tuple[Lease, TaskRecord]]:
        """Removes and returns the attempts whose time is up."""
        found = []
        for lease, clock in list(self._clocks.items()):
            task = lease.inflight.get(clock.task_id)
            if task is None or task.attempt != clock.attempt:
                del self._clocks[lease]
            elif now_ms > clock.due_ms + LATE_MS and not clock.graced:
                clock.due_ms = now_ms + GRACE_MS
                clock.graced = True
            elif now_ms >= clock.due_ms:
                del self._clocks[lease]
                found.append((lease, task))
        return found

    @property
    def next_ms(self) -> float:
        return min((clock.due_ms for clock in self._clocks.values()), default=inf)
