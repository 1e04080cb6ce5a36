"""A queue of tasks by rank, and by arrival within a rank.

Role: pure. `queue` is a plain deque with the tasks of the highest rank, so a program without ranks pays for none: it
may append to `queue` and pop from it directly while the queue is not `irregular`. Otherwise `add` queues a task, and
`settle` must follow each pop.

A task that leaves from the middle, or is promoted, leaves a *stale* entry behind. The front entry is never stale, so an
empty queue is an empty deque.

Rejected: a heap (a tuple and a logarithm for each of a million plain tasks); an ordered dict (twice the memory).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from heapq import heappop, heappush
from itertools import islice
from typing import Final

from ftray.owner.tasks.records import TaskRecord

type Rank = tuple[float, int]
"""A task's priority, and its tier (`order.py`). The highest runs first."""
PLAIN: Final[Rank] = (0.0, 0)
STALE_KEPT: Final = 32


class TaskQueue:
    __slots__ = ("_lower", "_ranks", "_stale", "extra", "irregular", "queue", "rank")

    def __init__(self) -> None:
        self.queue: deque[TaskRecord] = deque()
        self.rank = PLAIN
        self.extra = 0
        """The number of tasks is `len(queue) + extra`."""
        self.irregular = False
        self._lower: dict[Rank, deque[TaskRecord]] = {}
        self._ranks: list[Rank] = []
        """The ranks in `_lower`, negated, as a heap."""
        self._stale = 0

    def has(self, task: TaskRecord) -> bool:
        """Whether the task's state says that it is here."""
        raise NotImplementedError

    @property
    def size(self) -> int:
        return len(self.queue) + self.extra

    def add(self, task: TaskRecord, rank: Rank, first: bool = False) -> None:
        level = self.queue
        if level and rank < self.rank:
            level = self._lower.get(rank) or self._add_level(rank, deque())
            self.extra += 1
        elif rank != self.rank:
            if level:
                self.extra += len(self._add_level(self.rank, level))
                level = self.queue = deque()
            self.rank = rank
        self.irregular = self.irregular or rank != PLAIN
        if first:
            level.appendleft(task)
        else:
            level.append(task)

    def _add_level(self, rank: Rank, level: deque[TaskRecord]) -> deque[TaskRecord]:
        self._lower[rank] = level
        heappush(self._ranks, (-rank[0], -rank[1]))
        return level

    def promote(self, task: TaskRecord, rank: Rank) -> None:
        """Gives a task that is here this rank, unless it has a higher one."""
        self.add(task, rank)
        self.on_left()

    def on_left(self) -> None:
        """One entry has become stale."""
        self._stale += 1
        self.extra -= 1
        if self._stale > max(STALE_KEPT, self.size):
            self.take_out(lambda task: False)
        self.settle()

    def pop(self) -> TaskRecord:
        """Removes the front task. The caller changes its state, and then calls `settle`."""
        return self.queue.popleft()

    def settle(self) -> None:
        """Brings the next task to the front."""
        queue = self.queue
        while queue or self._ranks:
            if not queue:
                priority, tier = heappop(self._ranks)
                self.rank = -priority, -tier
                queue = self.queue = self._lower.pop(self.rank)
                self.extra -= len(queue)
            elif self._stale and not self.has(queue[0]):
                queue.popleft()
                self._stale -= 1
                self.extra += 1
            else:
                break
        if not queue:
            self.rank = PLAIN
        self.irregular = bool(self._stale or self._ranks) or self.rank != PLAIN

    def ranked(self) -> Iterator[tuple[Rank, TaskRecord]]:
        """Each task once, in order. It takes linear time."""
        seen: set[TaskRecord] = set()
        for rank, level in ((self.rank, self.queue), *sorted(self._lower.items(), reverse=True)):
            for task in level:
                if not self._stale:
                    yield rank, task
                elif self.has(task) and task not in seen:
                    seen.add(task)
                    yield rank, task

    def take_out(self, matches: Callable[[TaskRecord], bool]) -> list[TaskRecord]:
        """Removes the matching tasks, and all stale entries."""
        ranked = list(self.ranked())
        taken = []
        self.queue.clear()
        self.rank = PLAIN
        self.extra = 0
        self.irregular = False
        self._lower = {}
        self._ranks = []
        self._stale = 0
        for rank, task in ranked:
            if matches(task):
                taken.append(task)
            else:
                self.add(task, rank)
        return taken

    def front_of(self, rank: Rank) -> Iterator[TaskRecord]:
        """The next few tasks of this rank, which include promoted ones."""
        level = self.queue if rank == self.rank else self._lower.get(rank)
        while level and len(level) > 1 and not self.has(level[0]):
            level.popleft()
            self._stale -= 1
        return filter(self.has, islice(level or (), STALE_KEPT))

    def last_in_line(self) -> TaskRecord | None:
        """The first task of the oldest tier of the highest priority."""
        ranks = sorted(rank for rank in (self.rank, *self._lower) if rank[0] == self.rank[0])
        return next((task for rank in ranks for task in self.front_of(rank)), None)
