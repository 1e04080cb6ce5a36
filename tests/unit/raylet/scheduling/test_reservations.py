"""Shares between jobs and reservations, with owners that run tasks of given lengths on their leases."""

from __future__ import annotations

from collections import Counter

import pytest

from ftray.raylet.scheduling.leases import Grant, LeaseScheduler

STEP_MS = 10


class Node:
    """Each owner has an endless backlog, and returns a recalled lease when its running task ends."""

    def __init__(self, **total):
        self.scheduler = LeaseScheduler(total)
        self.now_ms = 0
        self.task_ms = {}
        self.running = {}
        self.recalled = set()
        self.cpu_ms = Counter()
        self.started_ms = {}

    def submit(self, job, task_ms, owners=1, want=100, **resources):
        self.task_ms[job] = task_ms
        for owner in range(owners):
            self.scheduler.set_demand(job + bytes([owner]), 1, want, resources or {"CPU": 1}, job)

    def run(self, duration_ms):
        for _ in range(duration_ms // STEP_MS):
            for lease_id, (grant, end_ms) in list(self.running.items()):
                self.cpu_ms[grant.job_id] += STEP_MS * grant.resources.get("CPU", 0)
                if end_ms <= self.now_ms and lease_id in self.recalled:
                    del self.running[lease_id]
                    self.scheduler.end_lease(lease_id)
                elif end_ms <= self.now_ms:
                    self._start_task(grant)
            for grant in self.scheduler.dispatch(self.now_ms, 100):
                self.started_ms.setdefault(grant.job_id if isinstance(grant, Grant) else grant.token, self.now_ms)
                if isinstance(grant, Grant):
                    self._start_task(grant)
            self.recalled.update(reclaim.lease_id for reclaim in self.scheduler.reclaims(self.now_ms))
            self.now_ms += STEP_MS

    def _start_task(self, grant):
        self.running[grant.lease_id] = grant, self.now_ms + self.task_ms[grant.job_id]

    def stagger(self, job, task_ms, count):
        for want in range(1, count + 1):
            self.submit(job, task_ms, want=want)
            self.run(task_ms // count)
        self.submit(job, task_ms)


@pytest.mark.parametrize("cpus", [1, 2, 3, 8])
@pytest.mark.parametrize(("plain_ms", "nested_ms"), [(500, 500), (20, 700), (700, 20)])
def test_two_jobs_get_equal_shares_however_many_owners_they_have(cpus, plain_ms, nested_ms):
    node = Node(CPU=cpus)
    node.submit(b"nested", nested_ms, owners=8)
    node.run(130)
    node.submit(b"plain", plain_ms)
    node.run(30_000)
    assert min(node.cpu_ms.values()) >= 0.45 * cpus * 30_000


@pytest.mark.parametrize("large", [2, 4])
def test_jobs_with_large_and_small_tasks_share_a_node(large):
    node = Node(CPU=4)
    node.submit(b"large", 500, owners=4, CPU=large)
    node.submit(b"small", 500)
    node.run(30_000)
    assert min(node.cpu_ms[b"large"], node.cpu_ms[b"small"]) >= 0.45 * 4 * 30_000


def test_a_job_with_small_tasks_gets_more_than_the_cpu_that_large_ones_leave():
    node = Node(CPU=3)
    node.submit(b"large", 400, CPU=2)
    node.submit(b"small", 50)
    node.run(30_000)
    assert min(node.cpu_ms.values()) >= 0.4 * node.cpu_ms.total()  # Without turns, it gets a third.


def test_three_jobs_take_turns_on_two_cpus():
    node = Node(CPU=2)
    for job in (b"a", b"b", b"c"):
        node.submit(job, 300)
    node.run(30_000)
    assert len(node.cpu_ms) == 3 and min(node.cpu_ms.values()) >= 0.28 * 2 * 30_000


@pytest.mark.parametrize("task_ms", [400, 60_000])
@pytest.mark.parametrize("kind", ["task", "actor"])
def test_a_request_for_the_whole_node_starts_when_the_running_tasks_have_ended(kind, task_ms):
    node = Node(CPU=4)
    node.stagger(b"small", task_ms, 4)
    node.run(task_ms // 8)
    last_end_ms = max(end_ms for _, end_ms in node.running.values())
    if kind == "task":
        node.submit(b"large", 100, want=1, CPU=4)
    else:
        node.scheduler.allocate_dedicated(b"large", {"CPU": 4})
    node.run(task_ms)
    assert node.started_ms[b"large"] == last_end_ms


def test_a_reservation_gives_way_while_a_task_is_stuck_and_holds_again_when_it_ends():
    node = Node(CPU=4)
    node.submit(b"stuck", 40_000, want=1)
    node.submit(b"small", 100)
    node.run(150)
    node.submit(b"large", 100, want=1, CPU=4)
    node.run(5_000)
    reasons = {row.job_id: row.missing for row in node.scheduler.demands()}
    assert reasons[b"small"] == "the free resources are reserved for an older request of 4 CPU"
    node.run(35_200)
    assert node.cpu_ms[b"small"] > 3 * 9_000
    assert b"large" in node.started_ms


def test_the_children_of_a_task_that_a_reservation_waits_for_still_run():
    node = Node(CPU=2)
    node.submit(b"parent", 5_000, want=1)
    node.run(100)
    node.submit(b"large", 100, want=1, CPU=2)
    node.submit(b"other", 100)
    node.submit(b"child", 100)
    node.scheduler.describe_class(b"child\0", 1, True, parent_lease_id=1)
    node.run(1_000)
    assert set(node.started_ms) == {b"parent", b"child"}


def test_waiting_for_a_gpu_keeps_no_cpu_idle():
    node = Node(CPU=4, GPU=1)
    node.submit(b"one", 2_000, CPU=1, GPU=1)
    node.submit(b"two", 2_000, CPU=1, GPU=1)
    node.submit(b"plain", 100)
    node.run(20_000)
    assert node.cpu_ms.total() >= 0.98 * 4 * 20_000
    assert min(node.cpu_ms[b"one"], node.cpu_ms[b"two"]) >= 8_000
