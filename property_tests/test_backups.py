"""Backups, retry budgets and the dispatcher under random suspicions, deaths, failures and replies."""

from __future__ import annotations

import itertools

from hypothesis import given
from hypothesis import strategies as st
from support.effects import queued

from ftray.owner.tasks.dispatch import Lease, TaskDispatcher
from ftray.owner.tasks.effects import CancelAttempt, Push
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.retries import Retries
from ftray.owner.tasks.speculation import Backups
from ftray.owner.tasks.states import ENDED, QUEUED
from ftray.owner.tasks.table import TaskTable
from property_tests.validators.tasks import check_tasks

NODES = [b"a", b"b", b"c"]


class Owner:
    """Drives the pure parts as the submitter does, and records every attempt and outcome."""

    def __init__(self):
        self.dispatcher = TaskDispatcher(TaskTable(), 256, 100, 4000.0)
        self.backups = Backups(self.dispatcher, lambda task, silent: False)
        self.retries = Retries(self.dispatcher, lambda: False)
        self.retries.has_peers = True
        self.cls = self.dispatcher.class_for("c", {"CPU": 1.0}, "f")
        self.function = FunctionInfo(b"f", "f")
        self.ids = itertools.count(1)
        self.suspects = set()
        self.limits = {}
        self.attempts = {}
        self.outcomes = {}
        self.crashes = {}

    def submit(self, max_retries=None, num_returns=1):
        budgets = (3, 100) if max_retries is None else (max_retries, None)
        task = TaskRecord(
            b"%d" % next(self.ids), self.function, num_returns, budgets[0], pinned_ids=(b"x",), cls=self.cls,
            solo=max_retries == 0, node_retries_left=budgets[1],
        )  # fmt: skip
        self.limits[task] = max_retries
        self.attempts[task] = []
        self.crashes[task] = 0
        self.dispatcher.enqueue(task)
        self.push()
        return task

    def grant(self, node_id):
        for cls in list(self.dispatcher.by_id.values()):
            allowed = cls.where is None or node_id.hex() not in cls.where.hard[0].values
            if cls.want > len(cls.leases) and allowed and node_id not in self.suspects:
                lease = Lease(next(self.ids), cls, b"w", "", node_id, 1)
                self.dispatcher.grant(lease)
                self.push()
                if lease.inflight:
                    return lease
        return None

    def push(self):
        while pushes := queued(self.dispatcher, Push):
            self.dispatcher.effects.remove(pushes[0])
            lease, record = pushes[0].lease, pushes[0].task
            if record.original is not None and not self.backups.on_push(lease, record):
                self.dispatcher.take_back(lease, record)
            else:
                task = record.original or record
                assert task not in self.outcomes and lease.node_id not in self.suspects
                assert record.attempt not in self.attempts[task]
                self.attempts[task].append(record.attempt)

    def toggle(self, node_id):
        self.suspects ^= {node_id}
        self.backups.on_suspects(frozenset(self.suspects))
        self.push()

    def end(self, task, outcome):
        assert task not in self.outcomes and task.pinned_ids == (b"x",)
        self.outcomes[task] = outcome
        if outcome != "abandoned":
            self.dispatcher.tasks.move(task, ENDED)

    def returns(self, lease):
        record = self.dispatcher.done(lease, next(iter(lease.inflight)), 1_500)
        task = record if record.original is None else self.backups.win(record)
        if task is not None:
            assert task.attempt == record.attempt
            self.end(task, lease.node_id)
        self.push()

    def lose(self, lease):
        return [x if x.original is None else self.backups.lose(x) for x in self.dispatcher.lost(lease)]

    def crashes_worker(self, lease):
        running, *behind = self.lose(lease)
        for task in filter(None, behind):
            self.allow_free_attempt(task)
        self.retries.requeue_unstarted(list(filter(None, behind)))
        if running is not None:
            self.crashes[running] += 1
            if not self.retries.on_crash(lease, running, 0.0):
                self.end(running, "failed")
        self.push()

    def dies(self, lease):
        for task in self.retries.on_node_lost(list(filter(None, self.lose(lease)))):
            self.end(task, "failed")
        self.push()

    def straggles(self, lease):
        task = next(iter(lease.inflight.values()))
        if task.original is None and self.limits[task] != 0:
            self.allow_free_attempt(task)
            self.backups.on_straggler(lease, task)
            self.push()

    def abandons(self, lease):
        record = next(iter(lease.inflight.values()))
        if not record.cancelled:
            task = record.original or record
            self.backups.abandon(task)
            self.end(task, "abandoned")
            self.push()

    def allow_free_attempt(self, task):
        if self.limits[task] is not None:
            self.limits[task] += 1

    def busy(self):
        return [lease for lease in self.dispatcher.leases.values() if lease.inflight]

    def check(self):
        check_tasks(self.dispatcher, self.backups.races, ())
        assert set(self.dispatcher.tasks.by_id.values()) == self.limits.keys() - self.outcomes.keys()
        for cls in self.dispatcher.by_id.values():
            assert cls.size == sum(not task.cancelled for task in cls.queue)
        live = [(x.task_id, lease.node_id) for lease in self.busy() for x in lease.inflight.values() if not x.cancelled]
        assert len(live) == len(set(live))
        for task, limit in self.limits.items():
            if limit is not None:
                assert len(self.attempts[task]) <= limit + 1
            elif self.outcomes.get(task) == "failed":
                assert self.crashes[task] == 4


STEPS = ["submit", "grant", "grant", "toggle", "toggle", "returns", "crashes_worker", "dies", "straggles", "abandons"]


@given(st.randoms(use_true_random=True))
def test_each_task_ends_once_within_its_budget(rng):
    owner = Owner()
    for step in rng.choices(STEPS, k=150):
        if step == "submit":
            owner.submit(rng.choice([None, None, 0, 1, 2]), rng.choice([1, 1, -1]))
        elif step in ("grant", "toggle"):
            getattr(owner, step)(rng.choice(NODES))
        elif owner.busy():
            getattr(owner, step)(rng.choice(owner.busy()))
        owner.check()
    for node_id in sorted(owner.suspects):
        owner.toggle(node_id)
    while owner.busy() or owner.grant(b"new"):
        owner.returns(owner.busy()[0])
        owner.check()
    assert owner.outcomes.keys() == owner.limits.keys() and not owner.backups.races


def started(max_retries=None):
    owner = Owner()
    return owner, owner.submit(max_retries), owner.grant(b"a")


def test_the_first_result_counts_and_the_other_attempts_are_cancelled():
    for winner in range(3):
        owner, task, first = started()
        owner.toggle(b"a")
        second = owner.grant(b"b")
        owner.toggle(b"b")
        leases = [first, second, owner.grant(b"c")]
        assert not queued(owner.dispatcher, CancelAttempt)
        owner.returns(leases.pop(winner))
        assert owner.outcomes[task] == NODES[winner]
        assert [(each.lease, each.force, each.recursive) for each in queued(owner.dispatcher, CancelAttempt)] == [
            (lease, False, False) for lease in leases
        ]


def test_a_backup_goes_before_the_tasks_that_wait():
    owner, task, _ = started()
    owner.submit()
    owner.toggle(b"a")
    assert list(owner.grant(b"b").inflight) == [task.task_id]


def test_an_outage_costs_nothing_if_the_backup_has_not_started():
    owner, task, lease = started(max_retries=1)
    owner.toggle(b"a")
    owner.toggle(b"a")
    assert owner.grant(b"b") is None and task.retries_left == 1 and lease.inflight[task.task_id] is task


def test_suspicion_and_death_of_one_node_cost_one_retry():
    owner, task, lease = started(max_retries=2)
    owner.toggle(b"a")
    backup = owner.grant(b"b")
    owner.dies(lease)
    assert task.retries_left == 1 and owner.busy() == [backup] and owner.grant(b"c") is None


def test_a_task_without_retries_waits_for_its_node():
    owner, task, lease = started(max_retries=0)
    owner.toggle(b"a")
    assert owner.grant(b"b") is None
    owner.returns(lease)
    assert owner.outcomes[task] == b"a"


def test_a_queued_backup_of_a_straggler_does_not_delay_its_retry():
    owner, task, lease = started()
    owner.straggles(lease)
    owner.crashes_worker(lease)
    assert task.state is QUEUED and owner.grant(b"a") is not None


def test_stragglers_in_groups_or_with_a_concurrency_limit_get_no_backup():
    for name, value in (("group", b"g"), ("want_max", 2)):
        owner, _, lease = started()
        setattr(owner.cls, name, value)
        owner.straggles(lease)
        assert not owner.backups.races
