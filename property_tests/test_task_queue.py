"""A queue by rank against a sorted list."""

from __future__ import annotations

from itertools import count

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from support.plugins.hypothesis_profiles import sequences

from ftray.base.wire.task_messages import TaskOptions
from ftray.owner.tasks import queue as task_queue
from ftray.owner.tasks.dispatch import ClassQueue
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.states import QUEUED, SENT, TAKEN

FUNCTION = FunctionInfo(b"f", "f")


class Queue(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.kept, task_queue.STALE_KEPT = task_queue.STALE_KEPT, 2
        self.queue = ClassQueue(1, {}, "f")
        self.places = {}
        self.numbers = count(1)
        self.tier = 0

    def teardown(self):
        task_queue.STALE_KEPT = self.kept

    def expected(self):
        return sorted(self.places, key=self.places.get, reverse=True)

    def pick(self, number):
        return self.expected()[number % len(self.places)]

    @rule(priority=st.sampled_from([0.0, 0.0, -1.0, 2.5]), tier=st.integers(0, 3), first=st.booleans())
    def add(self, priority, tier, first):
        task = TaskRecord(b"t", FUNCTION, 1, 0, TaskOptions(priority=priority), cls=self.queue, state=QUEUED)
        if first or self.queue.irregular or (priority, tier) != task_queue.PLAIN:
            self.queue.add(task, (priority, tier), first)
        else:
            self.queue.queue.append(task)
        self.places[task] = priority, tier, next(self.numbers) * (1 if first else -1)
        self.tier = max(self.tier, tier)

    @precondition(lambda self: self.places)
    @rule()
    def pop(self):
        task = self.queue.pop()
        assert task is self.expected()[0]
        task.state = SENT
        if self.queue.irregular:
            self.queue.settle()
        del self.places[task]

    @precondition(lambda self: self.places)
    @rule(number=st.integers(0, 20))
    def promote(self, number):
        task = self.pick(number)
        self.tier = self.tier + 1
        self.places[task] = task.options.priority, self.tier, -next(self.numbers)
        self.queue.promote(task, (task.options.priority, self.tier))

    @precondition(lambda self: self.places)
    @rule(number=st.integers(0, 20))
    def cancel(self, number):
        task = self.pick(number)
        task.state = TAKEN
        self.queue.on_left()
        del self.places[task]

    @rule(priority=st.sampled_from([0.0, -1.0]))
    def take_out(self, priority):
        taken = self.queue.take_out(lambda task: task.options.priority == priority)
        assert taken == [task for task in self.expected() if task.options.priority == priority]
        for task in taken:
            del self.places[task]

    @invariant()
    def agrees(self):
        assert [task for _, task in self.queue.ranked()] == self.expected()
        assert self.queue.size == len(self.places)
        assert list(self.queue.queue)[:1] == self.expected()[:1]


TestQueue = Queue.TestCase
TestQueue.settings = sequences()
