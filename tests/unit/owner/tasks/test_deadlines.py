"""The deadlines of tasks with a timeout."""

from __future__ import annotations

from math import inf

from ftray.base.wire.task_messages import TaskOptions
from ftray.owner.tasks.deadlines import GRACE_MS, Deadlines
from ftray.owner.tasks.dispatch import ClassQueue, Lease
from ftray.owner.tasks.records import FunctionInfo, TaskRecord


def running() -> tuple[Deadlines, Lease, TaskRecord]:
    """A task with a timeout of 1 s, which started at 100 ms."""
    function = FunctionInfo(b"f", "f")
    lease = Lease(1, ClassQueue(1, {}, "f"), b"w", "", b"n", 1)
    task = lease.inflight[b"t"] = TaskRecord(b"t", function, 1, 3, TaskOptions(timeout_s=1.0))
    deadlines = Deadlines()
    assert deadlines.on_clock(lease, b"t", 0.0, True, 100.0) == deadlines.next_ms == 1_100.0
    return deadlines, lease, task


def test_an_attempt_expires_once_and_not_early() -> None:
    deadlines, lease, task = running()
    assert deadlines.expired(1_099.0) == []
    assert deadlines.expired(1_100.0) == [(lease, task)]
    assert (deadlines.expired(1_101.0), deadlines.next_ms) == ([], inf)


def test_a_pause_does_not_count() -> None:
    deadlines, lease, _ = running()
    deadlines.on_clock(lease, b"t", 400.0, False, 500.0)
    assert deadlines.expired(5_000.0) == []
    deadlines.on_clock(lease, b"t", 400.0, True, 6_000.0)
    assert deadlines.next_ms == 6_600.0


def test_the_next_attempt_on_the_same_lease_does_not_inherit_the_clock() -> None:
    deadlines, _, task = running()
    task.next_attempt()
    assert (deadlines.expired(1_100.0), deadlines.next_ms) == ([], inf)


def test_a_stalled_owner_gets_one_chance_to_read_the_result() -> None:
    deadlines, lease, task = running()
    assert (deadlines.expired(9_000.0), deadlines.next_ms) == ([], 9_000.0 + GRACE_MS)
    assert deadlines.expired(20_000.0) == [(lease, task)]
