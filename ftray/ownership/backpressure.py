"""Holds producers back while results that are ready to be read fill the store.

Role: pure. A *reader* is a task or actor call that has all its arguments, some of them stored results. It counts for
its share of those until it ends. A *producer* is a task whose function has stored results before, of at least half the
size of what the task reads. From its start it counts for the expected size. While all this exceeds `SHARE` of the
stores, or of those on whose nodes they could start, further producers are THROTTLED: they leave their queue, so other
tasks pass them and get their leases.

Throttling is only a preference, and never waits for what cannot happen:
- It needs a reader that can advance. A barrier has none, so its producers run and their results are spilled.
- A slow producer, for which spilling costs less than waiting, is throttled only while readers queue for their turn.
- Readers may wait for a throttled task in a way that the owner does not see. So the limit doubles each time that they
  have freed nothing for `PATIENCE_US`. A reader that has ended late without such help raises the patience. Readers that
  needed it, such as an actor that gathers a batch, are not waited for again until they have as much.
- Retries and reconstruction are never throttled.

Rejected: letting the store refuse a result (its task would keep a worker and its heap meanwhile).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from msgspec import Struct

from ftray.ownership.task_queue import Rank, TaskQueue
from ftray.ownership.task_states import QUEUED, THROTTLED
from ftray.ownership.task_table import TaskTable
from ftray.ownership.tasks import TaskRecord
from ftray.wire.store_messages import THROTTLED_REASON

SHARE: Final = 0.6
"""Spilling begins at 0.8 by default. The rest is for results that are not counted, and those that are being freed."""
PIPELINE_SHARES: Final = 64
"""The expected results of the tasks that queue at one worker take at most one in so many bytes of a store."""
SPILL_BYTES_PER_US: Final = 100
"""A producer is slow if it makes fewer."""
MINOR_FACTOR: Final = 16
"""A result that is so many times smaller than the mean of the counted ones is not worth holding back."""
OUTPUT_BYTES_MIN: Final = 1024
DECAY: Final = 0.9
"""The expected size is the largest recent one: a filter may have many small results between two large ones."""
PATIENCE_US: Final = 5e6
UNRELATED_US: Final = 1e6
"""A reader that ends so long after the last producer has not waited for it."""
DOUBLINGS_MAX: Final = 48
SEARCHED_MAX: Final = 16
"""How many classes with throttled tasks, queues of readers, and leases one decision looks at."""


class _Count(Struct, eq=False):
    queue: Any = None
    """A reader's `ClassQueue` or `ActorCalls`."""
    input_bytes: int = 0
    input_node: bytes = b""
    """The node that has its largest argument."""
    output_bytes: int = 0
    output_node: bytes = b""
    """Where it was about to start, if that was known."""


class Throttled(TaskQueue):
    """The throttled tasks of one class."""

    __slots__ = ("cls", "released")

    def __init__(self, cls: Any) -> None:
        super().__init__()
        self.cls = cls
        self.released: TaskRecord | None = None
        """The last task that was let go although the limit was exceeded."""

    def has(self, task: TaskRecord) -> bool:
        return task.state is THROTTLED and task.cls is self.cls


class Backpressure:
    def __init__(self, tasks: TaskTable) -> None:
        self._tasks = tasks
        self.enabled = True
        self.counted: dict[TaskRecord, _Count] = {}
        self.throttled: dict[Any, Throttled] = {}
        """By class. None is empty."""
        self._bytes = 0
        self._bytes_on: Counter[bytes] = Counter()
        self._readers: Counter[Any] = Counter()
        """By `_Count.queue`."""
        self._stores: dict[bytes, int] = {}
        """The capacity of each node that has stored a result since the owner was last idle."""
        self._capacity_bytes = 0
        self._lowest_bytes = 0
        """The least that was counted since the last release. A new low is progress."""
        self._stalled_us = self._quiet_us = 0.0
        """The time without progress, and without the start or end of a producer."""
        self._patience_us = PATIENCE_US
        self._has_doubled = False
        """A doubling has released producers, and no reader has ended since."""
        self._gathered_bytes: dict[Any, int] = {}
        """By `_Count.queue`, for the latest readers that needed a doubling."""

    # --- counting ----------------------------------------------------------------------------------------------------

    def on_readable(self, task: TaskRecord, input_bytes: int, node_id: bytes) -> None:
        if task.original is None and not task.rerun and task not in self.counted:
            self.counted[task] = _Count(task.actor or task.cls, input_bytes, node_id)
            self._readers[task.actor or task.cls] += 1
            self._bytes += input_bytes
            self._bytes_on[node_id] += input_bytes

    def on_returned(self, task: TaskRecord, stored_bytes: int, node_id: bytes = b"", capacity_bytes: int = 0) -> None:
        """Learns the size of a function's stored results, and of the store that has them."""
        function = task.function
        expected = max(stored_bytes, int(function.output_bytes * DECAY))
        function.output_bytes = expected if stored_bytes or expected >= OUTPUT_BYTES_MIN else 0
        if stored_bytes and node_id not in self._stores:
            self._stores[node_id] = capacity_bytes
            self._capacity_bytes += capacity_bytes

    def on_node_dead(self, node_id: bytes) -> None:
        self._capacity_bytes -= self._stores.pop(node_id, 0)

    def on_ended(self, task: TaskRecord) -> bool:
        """Returns whether `release` may now find a task."""
        count = self._uncount(task)
        if count is not None and self._has_doubled:
            self._learn_gathering(count)
        if count is None or not self.throttled:
            return False
        if count.input_bytes and self._bytes < self._lowest_bytes:
            if self._quiet_us >= UNRELATED_US:
                self._patience_us = max(self._patience_us, 2 * self._stalled_us)
            self._lowest_bytes, self._stalled_us = self._bytes, 0.0
        elif count.output_bytes:
            self._quiet_us = 0.0
        return True

    def _learn_gathering(self, ended: _Count) -> None:
        if not ended.input_bytes:
            self._quiet_us = 0.0
            return
        self._has_doubled = False
        if self._quiet_us < UNRELATED_US:
            self._gathered_bytes[ended.queue] = self._bytes + ended.input_bytes
            if len(self._gathered_bytes) > SEARCHED_MAX:
                del self._gathered_bytes[next(iter(self._gathered_bytes))]

    def _uncount(self, task: TaskRecord) -> _Count | None:
        count = self.counted.pop(task, None)
        if count is not None:
            self._bytes -= count.input_bytes + count.output_bytes
            self._bytes_on[count.input_node] -= count.input_bytes
            self._bytes_on[count.output_node] -= count.output_bytes
            if count.queue is not None:
                self._readers[count.queue] -= 1
                if not self._readers[count.queue]:
                    del self._readers[count.queue]
        return count

    def tick(self, elapsed_us: float) -> None:
        self._quiet_us += elapsed_us
        if self.throttled:
            self._stalled_us += elapsed_us
        elif not self._tasks.by_id:
            self._stores.clear()
            self._bytes_on.clear()
            self._capacity_bytes, self._patience_us, self._has_doubled = 0, PATIENCE_US, False

    # --- deciding ----------------------------------------------------------------------------------------------------

    def admits(self, task: TaskRecord, rank: Rank) -> bool:
        """Whether a queued task with expected results may start. If not, the caller must `throttle` it."""
        count = self.counted.get(task)
        if task.attempt or task.original is not None or (count is not None and count.output_bytes):
            return True
        output_bytes, earlier = task.function.output_bytes, self.throttled.get(task.cls)
        is_producer = count is None or 2 * output_bytes >= count.input_bytes
        if self.enabled and is_producer and MINOR_FACTOR * output_bytes * len(self.counted) >= self._bytes:
            if (earlier is not None and earlier.rank >= rank) or (self._is_full(task) and self._readers_advance(task)):
                return False
        self._count_output(task)
        return True

    def share_of_pipeline(self, task: TaskRecord, node_id: bytes) -> float:
        """How much of a worker's pipeline the expected results of a task take."""
        store_bytes = self._stores.get(node_id)
        return PIPELINE_SHARES * task.function.output_bytes / store_bytes if store_bytes else 0.0

    def _count_output(self, task: TaskRecord) -> None:
        count, room = self.counted.get(task) or self.counted.setdefault(task, _Count()), task.cls.room
        count.output_bytes, count.output_node = task.function.output_bytes, room[0].node_id if room else b""
        self._bytes += count.output_bytes
        self._bytes_on[count.output_node] += count.output_bytes

    def _is_full(self, task: TaskRecord) -> bool:
        """If not, the first of its class's free leases is one whose node has space."""
        doublings = min(int(self._stalled_us / self._patience_us), DOUBLINGS_MAX) if self.throttled else 0
        share, output_bytes, room = SHARE * (1 << doublings), task.function.output_bytes, task.cls.room
        if 0 < share * self._capacity_bytes < self._bytes + output_bytes:
            return True
        for _ in range(min(len(room), SEARCHED_MAX)):
            node_id = room[0].node_id
            if not 0 < share * self._stores.get(node_id, 0) < self._bytes_on[node_id] + output_bytes:
                return False
            room.rotate(-1)
        return bool(room)

    def _readers_advance(self, task: TaskRecord) -> bool:
        """Whether other tasks will free space, and are worth waiting for."""
        own, function = self.counted.get(task), task.function
        is_quick = function.mean_us * SPILL_BYTES_PER_US < function.output_bytes
        for queue, readers in islice(self._readers.items(), SEARCHED_MAX):
            if own is not None and own.queue is queue:
                readers -= 1
            if self._bytes <= self._gathered_bytes.get(queue, -1):
                continue
            if readers and queue.advances and (is_quick or (queue is not task.cls and queue.has_backlog(readers))):
                return True
        return False

    def throttle(self, task: TaskRecord, rank: Rank) -> None:
        """Takes a task that has been popped from its queue."""
        self._uncount(task)
        if not self.throttled:
            self._lowest_bytes, self._stalled_us, self._quiet_us = self._bytes, 0.0, 0.0
        self._tasks.park(task, THROTTLED, THROTTLED_REASON)
        if task.cls not in self.throttled:
            self.throttled[task.cls] = Throttled(task.cls)
        self.throttled[task.cls].add(task, rank)

    def release(self) -> Iterator[tuple[TaskRecord, Rank]]:
        """Makes the tasks QUEUED that may start now. Above the limit, a class gets only as many as it can use."""
        for waiting in sorted(islice(self.throttled.values(), SEARCHED_MAX), key=lambda x: x.rank, reverse=True):
            has_started = waiting.released is None or waiting.released.state is not QUEUED
            above_limit = len(waiting.cls.leases) + 1 if has_started else 0
            size = waiting.size
            while waiting.queue:
                task, rank = waiting.queue[0], waiting.rank
                if self._is_full(task):
                    if not above_limit or self._readers_advance(task):
                        break
                    above_limit, waiting.released = above_limit - 1, task
                self._tasks.move(waiting.pop(), QUEUED)
                waiting.settle()
                self._count_output(task)
                self._lowest_bytes, self._quiet_us = self._bytes, 0.0
                self._has_doubled |= self._stalled_us >= self._patience_us
                yield task, rank
            if waiting.size != size:
                del self.throttled[waiting.cls]
                if waiting.queue:
                    self.throttled[waiting.cls] = waiting  # at the back

    def on_left(self, cls: Any) -> None:
        """A throttled task of this class has been cancelled."""
        self.throttled[cls].on_left()
        if not self.throttled[cls].queue:
            del self.throttled[cls]

    def throttled_names(self) -> tuple[str, ...]:
        """For status: the function that is next in each of the first classes."""
        return tuple(sorted({each.queue[0].function.name for each in islice(self.throttled.values(), SEARCHED_MAX)}))

    def withdraw(self, cls: Any) -> list[TaskRecord]:
        waiting = self.throttled.pop(cls, None)
        return [] if waiting is None else [task for _, task in waiting.ranked()]
