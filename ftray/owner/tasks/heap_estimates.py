"""Learns how much memory a function's tasks need, from what the nodes measure.

Role: pure. The estimate is `FunctionInfo.heap_bytes`, by which the dispatcher chooses a task's class. A node measures
how much a worker has grown since its lease began, and reports only sizes that matter there.

Rules:
- The samples are the function's latest tasks. One that runs or has ended without a report counts as small.
- The estimate is what the typical task needs: the largest sample within twice the median. So a rare large input holds
  back no other task. The node still counts the memory that the large one really takes.
- One task that is still running says nothing about the others.
- A task that was killed would have taken more. Its retry is admitted by a size of its own.
- For tasks that cannot be retried a kill is a failure, so their estimate is the largest sample.
- Estimates are rounded up to four steps for each doubling, so that there are few classes.
"""

from __future__ import annotations

from collections import deque

from msgspec import Struct, field

from ftray.base.dicts import put_bounded
from ftray.owner.tasks.dispatch import Lease, TaskDispatcher
from ftray.owner.tasks.records import FunctionInfo

SAMPLES = 8
KILLED_FACTOR = 1.5
FUNCTIONS_MAX = 1_024
"""The most functions whose samples are kept. Beyond that, the oldest lose their samples, but keep their estimates
until their next measurement."""
LEASES_MAX = 65_536
"""The end of a lease on a lost node is never reported."""


class _Sample(Struct, eq=False):
    size_bytes: int = 0
    has_ended: bool = True
    is_killed: bool = False


class _History(Struct, eq=False):
    samples: deque[_Sample] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    done_counts: dict[int, int] = {}
    """How many of each lease's finished tasks have been counted as small."""
    is_retriable: bool = True

    @property
    def largest_bytes(self) -> int:
        return max((sample.size_bytes for sample in self.samples), default=0)

    def put_last(self, sample: _Sample) -> None:
        if sample in self.samples:
            self.samples.remove(sample)
        self.samples.append(sample)

    def estimate(self, unreported: int) -> int:
        """`unreported` further tasks are running."""
        sizes = [0] * min(unreported, SAMPLES // 2 - 1)
        factor = KILLED_FACTOR
        for sample in reversed(self.samples):
            if sample.is_killed:
                sizes.append(max(int(sample.size_bytes * factor), self.largest_bytes))
            else:
                sizes.append(sample.size_bytes)
                if sample.has_ended and sample.size_bytes:
                    factor = 1.0  # A whole task has been measured since the earlier kills.
        sizes.sort()
        if not self.is_retriable:
            return sizes[-1]
        if len(self.samples) == 1 and not self.samples[0].has_ended:
            return 0
        median = sizes[(len(sizes) - 1) // 2]
        return max(size for size in sizes if size <= 2 * median)


class HeapEstimates:
    def __init__(self, dispatcher: TaskDispatcher) -> None:
        self._dispatcher = dispatcher
        self._histories: dict[FunctionInfo, _History] = {}
        self._measured: dict[int, tuple[FunctionInfo, _Sample]] = {}
        """The sample of each lease. It is kept until the last measurement, which follows the lease's end."""

    def on_grown(self, lease: Lease, size_bytes: int, killed: bool = False) -> None:
        """Records that the lease's worker has grown by `size_bytes`, while its task still runs."""
        task = next(iter(lease.inflight.values()), None)
        if task is None or not self._dispatcher.has_variants(task.cls):
            return
        function, sample = self._measured.setdefault(lease.lease_id, (task.function.measured, _Sample(has_ended=False)))
        if len(self._measured) > LEASES_MAX:
            del self._measured[next(iter(self._measured))]
        if size_bytes:
            history = self._history_of(function)
            history.is_retriable = task.cls.retriable
            self._count_small_tasks(function, history)
            sample.size_bytes = size_bytes
            sample.is_killed = sample.has_ended = killed
            history.put_last(sample)
            if killed:
                task.heap_bytes = round_up(max(int(size_bytes * KILLED_FACTOR), history.largest_bytes))
            self._update(function, history)
        if killed:
            self._measured.pop(lease.lease_id, None)

    def on_ended(self, lease_id: int, peak_bytes: int) -> None:
        if lease_id in self._measured:
            function, sample = self._measured.pop(lease_id)
            history = self._history_of(function)
            self._count_small_tasks(function, history)
            sample.size_bytes = peak_bytes
            sample.has_ended = True
            history.put_last(sample)
            self._update(function, history)

    def _history_of(self, function: FunctionInfo) -> _History:
        history = self._histories.pop(function, _History())
        put_bounded(self._histories, function, history, FUNCTIONS_MAX)
        return history

    def _leases_of(self, function: FunctionInfo) -> list[Lease]:
        running = (lease for lease in self._dispatcher.leases.values() if lease.inflight)
        return [lease for lease in running if next(iter(lease.inflight.values())).function.measured is function]

    def _count_small_tasks(self, function: FunctionInfo, history: _History) -> None:
        """Nodes do not report those, but the leases that run the function know how many tasks they have finished."""
        counts = {lease.lease_id: lease.done_count for lease in self._leases_of(function)}
        finished = sum(count - history.done_counts.get(lease_id, 0) for lease_id, count in counts.items())
        history.samples.extend(_Sample() for _ in range(min(finished, SAMPLES // 2)))
        history.done_counts = counts

    def _update(self, function: FunctionInfo, history: _History) -> None:
        unmeasured = [x for x in self._leases_of(function) if x.lease_id not in self._measured and not x.kill_pending]
        estimate = round_up(history.estimate(len(unmeasured)))
        if estimate != function.heap_bytes:
            function.heap_bytes = estimate
            dispatcher = self._dispatcher
            tasks = dispatcher.take_out(lambda task: task.function.measured is function and task.original is None)
            dispatcher.requeue(tasks)


def round_up(size_bytes: int) -> int:
    step = 1 << max(0, size_bytes.bit_length() - 3)
    return min(-(-size_bytes // step) * step, 1 << 62)
