"""The claim protocol, under any interleaving of a worker's and a raylet's accesses to their shared memory.

Each side runs the real code on a model of a processor: its writes wait in a buffer, and the other side sees them only
after a barrier, or at an arbitrary later time.
"""

from __future__ import annotations

from collections import deque

from greenlet import getcurrent, greenlet
from hypothesis import given
from hypothesis import strategies as st

from ftray.store.scoreboard import IDLE, Scoreboard

FORMER_LEASE = 1
LEASE = 2
REPLIES = 4
"""The address of the replies, behind the words. Each reply is one byte: the number of its push."""


class Processor:
    """Serves as the words, the replies and the barrier of one side."""

    def __init__(self, memory, has_barriers):
        self.memory = memory
        self.has_barriers = has_barriers
        self.buffer = deque()
        self.scoreboard = Scoreboard(self, self, self)

    def __getitem__(self, address):
        if isinstance(address, slice):
            return [self[REPLIES + index] for index in range(address.stop)]
        getcurrent().parent.switch()
        return dict(self.buffer).get(address, self.memory.get(address, 0))

    def __setitem__(self, address, value):
        getcurrent().parent.switch()
        self.buffer.append((address, value))

    def drain_one(self):
        if self.buffer:
            address, value = self.buffer.popleft()
            self.memory[address] = value

    def acquire(self):
        pass

    def release(self):
        while self.has_barriers and self.buffer:
            self.drain_one()


def violations(schedule, flushes, has_barriers=True):
    """`flushes` says for each task whether the worker writes its replies to the socket afterwards."""
    memory = {0: LEASE, 1: FORMER_LEASE, 2: 1 << 20 | 3, 3: 32}
    worker = Processor(memory, has_barriers)
    raylet = Processor(memory, has_barriers)
    started = []
    ended = []
    sent = []
    reports = []

    def work():
        unsent = []
        if not worker.scoreboard.begin(LEASE):
            return
        for number, is_flushed in enumerate(flushes, 1):
            if not worker.scoreboard.claim(LEASE, number, len(unsent)):
                return
            started.append(number)
            worker[REPLIES + len(unsent)] = number
            unsent.append(number)
            ended.append(number)
            if is_flushed:
                sent.extend(unsent)
                unsent.clear()
                worker[IDLE] = number

    def fence():
        reports.append((*raylet.scoreboard.fence(LEASE), list(sent), list(ended)))

    threads = [greenlet(work), greenlet(fence)]
    steps = [threads[0].switch, threads[1].switch, worker.drain_one, raylet.drain_one]
    for choice, times in [*schedule, (1, 100), (0, 100)]:
        for _ in range(times):
            steps[choice]()
    ((reading, replies, sent_before, ended_before),) = reports
    checks = {
        "a task started after it was taken back": max(started, default=0) <= reading.started,
        "more than one unstarted task was left": reading.started <= len(started) + 1,
        "a reply was stranded": set(range(1, reading.started)) <= {*replies, *sent_before},
        "the replies were torn": list(replies) == sorted(set(replies) & set(ended_before)),
        "a busy lease was called idle": not reading.is_idle or started == ended_before,
    }
    return [name for name, holds in checks.items() if not holds]


@given(
    st.lists(st.tuples(st.integers(0, 3), st.integers(1, 8)), min_size=6, max_size=30),
    st.lists(st.booleans(), min_size=1, max_size=6),
)
def test_a_fence_divides_the_pushes_exactly(schedule, flushes):
    assert violations(schedule, flushes) == []


def schedules_with_three_switches():
    return ([(0, a), (1, b), (0, c)] for a in range(22) for b in range(8) for c in range(10))


def test_no_schedule_with_three_switches_breaks_the_protocol():
    for schedule in schedules_with_three_switches():
        assert violations(schedule, [False, True, False, False]) == [], schedule


def test_the_model_finds_a_missing_barrier():
    found = (violations(schedule, [False], has_barriers=False) for schedule in schedules_with_three_switches())
    assert any("a task started after it was taken back" in each for each in found)
