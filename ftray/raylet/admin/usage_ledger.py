"""The CPU time and memory growth of this node's tasks and functions, which stay after their workers have exited.

Role: pure. Workers report what their ended tasks have used (`worker/execution/usage_meter.py`). The node's own samples
of a worker add what the worker cannot see: the memory of its subprocesses, a running task, and a task that is killed.
Times are seconds of the machine's monotonic clock.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

import msgspec

from ftray.base.dicts import put_bounded
from ftray.base.wire.messages import ReportUsage
from ftray.base.wire.task_reports import OTHER_NAMES

FUNCTIONS_MAX = 2_000
"""Beyond this, the functions that have not run for longest are merged, and no longer belong to a job."""
TASKS_MAX = 10_000
SIZES_MAX = 64


class Used(NamedTuple):
    cpu_time_s: float = 0.0
    peak_memory_growth_bytes: int = 0

    def plus(self, other: Used) -> Used:
        return Used(self[0] + other[0], max(self[1], other[1]))


class WorkerUsage(msgspec.Struct):
    """A worker's last reported reading, and the samples since."""

    at_s: float = 0.0
    cpu_s: float = 0.0
    base_bytes: int = 0
    has_children: bool = False
    sizes: list[tuple[float, int]] = []
    """The samples that no later one has exceeded, so the first after some time is the peak since then."""
    sampled_s: float = 0.0
    sampled_cpu_s: float = 0.0

    def add_size(self, now_s: float, size_bytes: int) -> None:
        if not self.at_s and not self.base_bytes:
            self.base_bytes = size_bytes
        while self.sizes and (self.sizes[-1][1] <= size_bytes or len(self.sizes) >= SIZES_MAX):
            self.sizes.pop()
        self.sizes.append((now_s, size_bytes))

    def peak_bytes(self, start_s: float, end_s: float) -> int:
        return next((size for at_s, size in self.sizes if start_s <= at_s <= end_s), 0)

    def unreported(self) -> Used:
        """What the samples show since the last report."""
        growth = self.sizes[0][1] - self.base_bytes if self.sizes and self.base_bytes else 0
        return Used(max(0.0, self.sampled_cpu_s - self.cpu_s), max(0, growth))


class UsageLedger:
    def __init__(self) -> None:
        self._workers: dict[int, WorkerUsage] = {}
        self._functions: OrderedDict[tuple[bytes, str], Used] = OrderedDict()
        self._merged: Used | None = None
        self.tasks: OrderedDict[bytes, Used] = OrderedDict()
        """The latest attempts of the latest tasks that were long enough to be measured alone."""

    def worker(self, pid: int) -> WorkerUsage:
        return self._workers.get(pid) or self._workers.setdefault(pid, WorkerUsage())

    def on_report(self, pid: int, job_id: bytes, report: ReportUsage) -> None:
        worker = self.worker(pid)
        for task in report.tasks:
            sampled = worker.peak_bytes(task.start_s, task.end_s) - task.base_bytes if task.base_bytes else 0
            used = Used(task.cpu_s if 0 < task.cpu_s < 1e12 else 0.0, max(task.growth_bytes, sampled, 0))
            self._add(job_id, task.name, used)
            if task.task_id:
                put_bounded(self.tasks, task.task_id, used, TASKS_MAX)
        worker.at_s = report.at_s
        worker.cpu_s = report.cpu_s
        worker.has_children = report.has_children
        worker.base_bytes = report.private_bytes
        worker.sizes = [each for each in worker.sizes if each[0] > report.at_s]

    def on_worker_gone(self, pid: int, job_id: bytes, interrupted: str) -> None:
        """`interrupted` names the function that it was running, if any."""
        worker = self._workers.pop(pid, None)
        if worker is not None and interrupted and any(used := worker.unreported()):
            self._add(job_id, interrupted, used)

    def functions(self, job_ids: frozenset[bytes]) -> dict[str, Used]:
        """The totals of these jobs, or of all."""
        found = {} if job_ids or self._merged is None else {OTHER_NAMES: self._merged}
        for (job_id, name), used in self._functions.items():
            if not job_ids or job_id in job_ids:
                found[name] = used.plus(found.get(name, Used()))
        return found

    def _add(self, job_id: bytes, name: str, used: Used) -> None:
        self._functions[job_id, name] = used.plus(self._functions.pop((job_id, name), Used()))
        if len(self._functions) > FUNCTIONS_MAX:
            self._merged = self._functions.popitem(last=False)[1].plus(self._merged or Used())
