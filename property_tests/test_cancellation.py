"""The owner's queue under any sequence of submissions, replies, recalls, deaths and cancellations.

A naive twin knows every task that has not ended, and where it runs. After each step: nothing is lost, nothing runs
twice at the same time, nothing cancelled is pushed, the demand is what is needed, and each task is found where it is.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from support.effects import take, take_changes
from support.plugins.hypothesis_profiles import sequences

from ftray.owner.tasks.dispatch import Lease, TaskDispatcher
from ftray.owner.tasks.effects import Push, Recall, Unstarted
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.states import ENDED, QUEUED, SENT
from ftray.owner.tasks.table import TaskTable
from property_tests.validators.tasks import check_tasks

WANT_MAX = 6


class Cancelling(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.dispatcher = TaskDispatcher(TaskTable(), want_max=WANT_MAX, depth_max=4, pipeline_work_us=4000.0)
        self.classes = [self.dispatcher.class_for(name, {"CPU": 1.0}, name) for name in "ab"]
        self.functions = [FunctionInfo(b"fast", "fast"), FunctionInfo(b"slow", "slow")]
        self.functions[0].mean_us = 10.0
        self.tasks: dict[bytes, TaskRecord] = {}
        """All that have not ended."""
        self.running: dict[bytes, Lease] = {}
        self.ended: set[bytes] = set()
        self.count = 0
        self.lease_count = 0

    @initialize()
    def begin_busy(self) -> None:
        self.submit(0, 0, 3, 12)
        self.grant(0)

    # --- events -------------------------------------------------------------------------------------------------------

    @rule(which=st.integers(0, 1), function=st.integers(0, 1), retries=st.sampled_from([0, 3]), many=st.integers(1, 5))
    def submit(self, which: int, function: int, retries: int, many: int) -> None:
        for _ in range(many):
            self.count += 1
            task = TaskRecord(
                b"task-%d" % self.count, self.functions[function], 1, retries, cls=self.classes[which],
                solo=retries == 0,
            )  # fmt: skip
            self.tasks[task.task_id] = task
            self.dispatcher.enqueue(task)
        self.push()

    @rule()
    def forget_idle(self) -> None:
        assert self.dispatcher.by_id.keys().isdisjoint(self.dispatcher.forget_idle())

    @rule(which=st.integers(0, 1))
    def grant(self, which: int) -> None:
        cls = self.classes[which]
        if len(cls.leases) < cls.want:
            self.lease_count += 1
            number = self.lease_count
            self.dispatcher.grant(Lease(number, cls, b"w%d" % number, "unix:/w", b"n", number))
        self.push()

    @precondition(lambda self: self.running)
    @rule(data=st.data())
    def reply(self, data: Any) -> None:
        lease = self.running[data.draw(st.sampled_from(sorted(self.running)))]
        task_id = next(iter(lease.inflight))
        assert self.dispatcher.done(lease, task_id, 10) is self.tasks[task_id]
        self.end(task_id)
        self.push()

    @precondition(lambda self: self.running)
    @rule(data=st.data(), blocked=st.booleans())
    def hand_back(self, data: Any, blocked: bool) -> None:
        lease = self.running[data.draw(st.sampled_from(sorted(self.running)))]
        back = tuple(lease.inflight)[1:]
        for task_id in back:
            del self.running[task_id]
        self.dispatcher.on_tasks_returned(lease, back, blocked)
        self.push()

    @precondition(lambda self: self.dispatcher.leases)
    @rule(data=st.data())
    def die(self, data: Any) -> None:
        lease = self.dispatcher.leases[data.draw(st.sampled_from(sorted(self.dispatcher.leases)))]
        ending = lease.ending
        solo_before = {task_id for task_id, task in lease.inflight.items() if task.solo}
        lost = self.dispatcher.lost(lease)
        for task in lost:
            del self.running[task.task_id]
            assert task.solo == (not ending or task.task_id in solo_before)
        self.dispatcher.requeue(lost)
        self.push()

    @precondition(lambda self: self.tasks)
    @rule(data=st.data(), force=st.booleans())
    def cancel(self, data: Any, force: bool) -> None:
        self.cancel_one(data.draw(st.sampled_from(sorted(self.tasks))), force)

    @precondition(lambda self: self.tasks)
    @rule(data=st.data())
    def cancel_many(self, data: Any) -> None:
        for task_id in data.draw(st.lists(st.sampled_from(sorted(self.tasks)), unique=True)):
            if task_id in self.tasks:
                self.cancel_one(task_id, False)

    def cancel_one(self, task_id: bytes, force: bool) -> None:
        task = self.tasks[task_id]
        assert self.dispatcher.tasks.find(task_id) is task
        assert self.dispatcher.lease_of(task) is self.running.get(task_id)
        assert task.state is (SENT if task_id in self.running else QUEUED)
        if task_id in self.running:
            task.cancelled = True
            if force:
                self.dispatcher.end_worker(self.running[task_id])
        else:
            self.dispatcher.cancel_queued(task)
            self.end(task_id)
        self.push()

    @precondition(lambda self: any(lease.ending for lease in self.dispatcher.leases.values()))
    @rule(data=st.data())
    def spare(self, data: Any) -> None:
        ending = sorted(number for number, lease in self.dispatcher.leases.items() if lease.ending)
        self.dispatcher.keep_worker(self.dispatcher.leases[data.draw(st.sampled_from(ending))])
        self.push()

    @rule(linger=st.integers(0, 2))
    def tick(self, linger: int) -> None:
        self.dispatcher.tick(linger)
        self.push()

    @precondition(lambda self: self.dispatcher.leases)
    @rule(data=st.data())
    def reclaim(self, data: Any) -> None:
        self.dispatcher.reclaim(data.draw(st.sampled_from(sorted(self.dispatcher.leases))))
        self.push()

    # --- effects ------------------------------------------------------------------------------------------------------

    def end(self, task_id: bytes) -> None:
        self.dispatcher.tasks.move(self.tasks.pop(task_id), ENDED)
        self.running.pop(task_id, None)
        self.ended.add(task_id)

    def push(self) -> None:
        for push in take(self.dispatcher, Push):
            lease, task = push.lease, push.task
            assert not task.cancelled, "a cancelled task was pushed"
            assert not lease.ending, "pushed to a worker that is about to die"
            assert task.task_id not in self.running
            assert task.task_id in self.tasks
            self.running[task.task_id] = lease
        for effect in take(self.dispatcher, Unstarted):
            assert effect.task.cancelled
            self.end(effect.task.task_id)
        take(self.dispatcher, Recall)
        changes = take_changes(self.dispatcher)
        for lease_id in changes.returns:
            assert lease_id not in {lease.lease_id for lease in self.running.values()}
        for cls in changes.demands.values():
            cls.sent_want = cls.want

    # --- invariants ---------------------------------------------------------------------------------------------------

    @invariant()
    def nothing_is_lost(self) -> None:
        places = Counter(task.task_id for cls in self.classes for task in cls.queue if not task.cancelled) + Counter(
            task_id for lease in self.dispatcher.leases.values() for task_id in lease.inflight
        )
        assert places == Counter(list(self.tasks))
        assert self.dispatcher.tasks.by_id == self.tasks
        check_tasks(self.dispatcher, {}, ())

    @invariant()
    def an_empty_queue_is_an_empty_deque(self) -> None:
        for cls in self.classes:
            assert not cls.queue or not cls.queue[0].cancelled
            assert cls.size == sum(not task.cancelled for task in cls.queue)

    @invariant()
    def the_demand_is_what_is_needed(self) -> None:
        for cls in self.classes:
            live = cls.size
            assert cls.want >= min(live + len(cls.leases), WANT_MAX) or cls.leases
            assert not live or cls.want > 0
            assert cls.sent_want == cls.want, "the raylet has not heard"

    @invariant()
    def what_waits_has_no_free_worker(self) -> None:
        for cls in self.classes:
            if not cls.queue or cls.queue[0].solo:
                continue
            for lease in cls.leases.values():
                free = not (lease.inflight or lease.ending or lease.closing or lease.blocked)
                assert not free, f"lease {lease.lease_id} is free, and {cls.queue[0].task_id!r} waits"


TestCancelling = Cancelling.TestCase
TestCancelling.settings = sequences()
