"""A queue of tasks on three nodes in virtual time: broken nodes are found, and healthy ones are not blamed."""

from __future__ import annotations

import itertools
import random

import pytest
from support.effects import queued

from ftray.base.wire.messages import TaskFailed
from ftray.base.wire.task_messages import TaskOptions
from ftray.owner.tasks.dispatch import Lease, TaskDispatcher
from ftray.owner.tasks.effects import BrokenNode
from ftray.owner.tasks.node_failures import FORGET_MS
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.retries import Retries
from ftray.owner.tasks.states import QUEUED, SENT
from ftray.owner.tasks.table import TaskTable

NODES = [b"a", b"b", b"c"]
STEP_MS = 10
QUIET_STEP_MS = 200
"""The step while long tasks run and none has just ended."""


class Run:
    """Each node has one CPU. `fails(number, node)` is whether a task fails there, which takes one step."""

    def __init__(self, fails, work_ms=200, retries=3, mro=("builtins.OSError",)):
        self.dispatcher = dispatcher = TaskDispatcher(TaskTable(), 256, 100, 4000.0)
        self.retries = Retries(dispatcher, lambda: True)
        self.retries.has_peers = True
        cls = dispatcher.class_for("c", {"CPU": 1.0}, "f")
        function = FunctionInfo(b"f", "f")
        for number in range(60):
            dispatcher.enqueue(
                TaskRecord(bytes([number]), function, 1, retries, TaskOptions(retry_exceptions=True), cls=cls)
            )
        self.failed = self.now_ms = 0
        self.ids = itertools.count(1)
        running = {}
        step_ms = STEP_MS
        while any(task.state in (QUEUED, SENT) for task in dispatcher.tasks.by_id.values()):
            self.now_ms += step_ms
            self.retries.nodes.tick(self.now_ms)
            for node_id in NODES:
                if node_id not in running and (lease := self.grant(node_id)):
                    bad = fails(next(iter(lease.inflight))[0], node_id)
                    running[node_id] = lease, bad, self.now_ms + (STEP_MS if bad else work_ms)
            next_end_ms = min((end_ms for _, _, end_ms in running.values()), default=0)
            step_ms = QUIET_STEP_MS if next_end_ms > self.now_ms + QUIET_STEP_MS else STEP_MS
            for node_id, (lease, bad, end_ms) in list(running.items()):
                if end_ms <= self.now_ms:
                    del running[node_id]
                    task = dispatcher.done(lease, next(iter(lease.inflight)), -1)
                    if not bad:
                        self.retries.nodes.on_success(task, node_id)
                    elif not self.retries.on_exception(lease, task, TaskFailed(b"", 0, mro=mro), self.now_ms):
                        self.failed += 1

    @property
    def reported(self):
        return {report.node_id for report in queued(self.dispatcher, BrokenNode)}

    def grant(self, node_id):
        for cls in reversed(self.dispatcher.by_id.values()):
            excluded = self.reported.union(cls.excluded)
            if cls.queue and (node_id not in excluded or excluded == set(NODES)):
                lease = Lease(next(self.ids), cls, b"w", "", node_id, 1)
                self.dispatcher.grant(lease, once=True)
                return lease
        return None


@pytest.mark.parametrize("work_ms", [200, 10_000])
@pytest.mark.parametrize("broken", [{b"a"}, {b"a", b"c"}])
def test_broken_nodes_fail_no_retriable_task_and_are_reported(broken, work_ms):
    run = Run(lambda number, node_id: node_id in broken, work_ms)
    assert (run.failed, run.reported) == (0, broken)


def test_without_retries_a_broken_node_fails_only_a_few_tasks():
    run = Run(lambda number, node_id: node_id == b"a", retries=0)
    assert run.failed <= 5 and run.reported == {b"a"}


def test_a_function_that_fails_everywhere_blames_no_node_and_is_not_delayed():
    run = Run(lambda number, node_id: True)
    assert (run.failed, run.reported) == (60, set()) and run.now_ms < 2_000


@pytest.mark.parametrize("retries", [0, 3])
def test_a_block_of_bad_inputs_blames_no_node(retries):
    run = Run(lambda number, node_id: 20 <= number < 35, retries=retries)
    assert (run.failed, run.reported) == (15, set())


def test_random_failures_rarely_blame_a_node():
    rng = random.Random(0)
    assert sum(bool(Run(lambda number, node_id: rng.random() < 0.3, 30).reported) for _ in range(50)) <= 1


def test_an_error_from_another_task_does_not_count_against_the_node():
    run = Run(lambda number, node_id: node_id == b"a", mro=("ftray.exceptions.TaskError",))
    assert not run.retries.nodes.watched


def test_old_failures_are_forgotten():
    run = Run(lambda number, node_id: node_id == b"a")
    run.retries.nodes.tick(run.now_ms + FORGET_MS)
    assert not run.retries.nodes.watched and not any(cls.excluded for cls in run.dispatcher.by_id.values())


def test_the_last_attempt_does_not_take_a_lease_that_was_granted_before_the_pause():
    """A raylet replaces the lease of a crashed worker without being asked."""
    dispatcher = TaskDispatcher(TaskTable(), 256, 100, 4000.0)
    retries = Retries(dispatcher, lambda: True)
    retries.has_peers = True
    task = TaskRecord(b"t", FunctionInfo(b"f", "f"), 1, 3, cls=dispatcher.class_for("c", {"CPU": 1.0}, "f"))
    dispatcher.enqueue(task)
    for lease_id in range(3):
        lease = Lease(lease_id, task.cls, b"w", "", b"a", 1)
        dispatcher.grant(lease)
        assert dispatcher.lost(lease) == [task] and retries.on_crash(lease, task, 0.0)
    replacement = Lease(3, lease.cls, b"w", "", b"a", 1)
    dispatcher.grant(replacement)
    assert not replacement.inflight and task.cls.excluded == (b"a",)
