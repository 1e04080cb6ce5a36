"""Learns how much memory a function's tasks need, from what the nodes measure.

Role: pure. The estimate is `FunctionInfo.heap_bytes`, by which the dispatcher chooses a task's class. A node measures
how much a worker has grown since its lease began, and reports 0 for a size that does not matter there.

Rules:
- A lease of a class with a size runs one task, so its measurement is exact. The estimate is the largest of the last
  `SAMPLES`, so it falls again when tasks turn out smaller.
- Two things are only guesses, which the next finished task replaces: the growth of a lease that has run other tasks
  too, and how much more a killed task would have taken.
- Estimates are rounded up to four steps for each doubling, so that there are few classes.
"""

from __future__ import annotations

from collections import deque

from ftray.ownership.dispatch import Lease, TaskDispatcher
from ftray.ownership.tasks import FunctionInfo

SAMPLES = 5
KILLED_FACTOR = 1.5
FUNCTIONS_MAX = 1_024
"""Of more functions, the oldest lose their samples. Their estimates stay until their next measurement."""
LEASES_MAX = 65_536
"""The end of a lease on a lost node is never reported."""


class _Samples:
    __slots__ = ("guess", "peaks")

    def __init__(self) -> None:
        self.peaks: deque[int] = deque(maxlen=SAMPLES)
        self.guess = 0


class HeapEstimates:
    def __init__(self, dispatcher: TaskDispatcher) -> None:
        self._dispatcher = dispatcher
        self._samples: dict[FunctionInfo, _Samples] = {}
        self._measured: dict[int, FunctionInfo] = {}
        """By lease, until its last measurement, which follows its end."""

    def on_grown(self, lease: Lease, size_bytes: int, killed: bool = False) -> None:
        """The lease's worker has grown by so much, and its task still runs."""
        task = next(iter(lease.inflight.values()), None)
        if task is None or not self._dispatcher.has_variants(task.cls):
            return
        function = task.function
        if killed:
            self._measured.pop(lease.lease_id, None)
        elif lease.cls.heap_bytes and not lease.done_count:
            self._measured[lease.lease_id] = function
            if len(self._measured) > LEASES_MAX:
                del self._measured[next(iter(self._measured))]
        if not size_bytes:
            return
        samples = self._samples_of(function)
        if killed or lease.done_count:
            samples.guess = max(samples.guess, int(size_bytes * KILLED_FACTOR) if killed else size_bytes)
        if not lease.done_count and size_bytes > max(samples.peaks, default=0):
            samples.peaks.append(size_bytes)
        self._update(function, samples)

    def on_ended(self, lease_id: int, peak_bytes: int) -> None:
        """A lease for one task has ended."""
        function = self._measured.pop(lease_id, None)
        if function is not None:
            samples = self._samples_of(function)
            samples.peaks.append(peak_bytes)
            samples.guess = 0
            self._update(function, samples)

    def _samples_of(self, function: FunctionInfo) -> _Samples:
        samples = self._samples[function] = self._samples.pop(function, _Samples())
        if len(self._samples) > FUNCTIONS_MAX:
            del self._samples[next(iter(self._samples))]
        return samples

    def _update(self, function: FunctionInfo, samples: _Samples) -> None:
        estimate = round_up(max([samples.guess, *samples.peaks]))
        if not estimate:
            del self._samples[function]
        if estimate != function.heap_bytes:
            function.heap_bytes = estimate
            dispatcher = self._dispatcher
            tasks = dispatcher.take_out(lambda task: task.function is function and task.original is None)
            dispatcher.requeue(tasks)


def round_up(size_bytes: int) -> int:
    step = 1 << max(0, size_bytes.bit_length() - 3)
    return min(-(-size_bytes // step) * step, 1 << 62)
