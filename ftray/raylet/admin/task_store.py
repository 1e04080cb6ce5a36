"""The ended tasks of this node's owners, which stay after the owners have exited.

Role: pure. Rows are bounded, and the oldest go first. Failed tasks have a bound of their own, so that successes never
displace them. Counts cover all tasks, also those whose rows are gone.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Container

import msgspec

from ftray.base.wire.task_reports import (
    FINISHED,
    FINISHED_FACTOR,
    OTHER_NAMES,
    AttemptRow,
    CountRows,
    Counts,
    FinishedTasks,
    Selection,
    TaskQuery,
    TaskReport,
    TaskRow,
    add_count,
)

OWNERS_MAX = 2_000
"""Beyond this, the counts of the oldest exited owners are merged, and no longer belong to a job."""
WALL_TIMES_MAX = 10_000
"""Beyond this, the times of the functions that have not run for longest are merged, and no longer belong to a job."""
_decode_finished = msgspec.msgpack.Decoder(FinishedTasks).decode


class TaskStore:
    """`connected` has the ids of the owners that still run."""

    def __init__(self, failed_max: int, connected: Container[bytes]) -> None:
        self._connected = connected
        self._finished: deque[tuple[int, bytes]] = deque()
        """Counts and encoded `FinishedTasks`, oldest first."""
        self._finished_count = 0
        self._finished_max = failed_max * FINISHED_FACTOR
        self._failed: deque[TaskRow] = deque(maxlen=failed_max)
        self._attempts: deque[tuple[str, AttemptRow]] = deque(maxlen=failed_max)
        """Each with its job."""
        self._wall_us: OrderedDict[tuple[str, str], int] = OrderedDict()
        """By job and function."""
        self._merged_wall_us = 0
        self._by_owner: OrderedDict[bytes, tuple[str, CountRows]] = OrderedDict()
        self._merged: Counts = Counter()

    def on_report(self, owner_id: bytes, report: TaskReport) -> None:
        self._failed += report.failed
        self._attempts += [(report.job_id, row) for row in report.attempts]
        for function, wall_us in report.wall_us.items():
            self._wall_us[report.job_id, function] = self._wall_us.pop((report.job_id, function), 0) + wall_us
            if len(self._wall_us) > WALL_TIMES_MAX:
                self._merged_wall_us += self._wall_us.popitem(last=False)[1]
        if report.finished_count:
            self._finished.append((report.finished_count, report.finished))
            self._finished_count += report.finished_count
            while self._finished and self._finished_count - self._finished[0][0] >= self._finished_max:
                self._finished_count -= self._finished.popleft()[0]
        self._by_owner[owner_id] = (report.job_id, report.counts)
        if len(self._by_owner) > OWNERS_MAX:
            oldest = next((each for each in self._by_owner if each not in self._connected), None)
            for row in self._by_owner.pop(oldest)[1] if oldest is not None else ():
                add_count(self._merged, *row)

    def select(self, query: TaskQuery) -> tuple[list[TaskRow], int]:
        """The newest `query.limit` matching failed tasks, as many finished ones, and the number of all that match."""
        failed = Selection(query)
        finished = Selection(query)
        if not query.limit and finished.takes_all:
            return [], len(self._failed) + self._finished_count
        failed.add_rows(reversed(self._failed))
        for count, encoded in reversed(self._finished):
            if finished.takes_all and not finished.room:
                finished.total += count
            else:
                tasks = _decode_finished(encoded)
                finished.add(range(count)[::-1], reversed(tasks.task_ids), reversed(tasks.kind_indices), tasks.row)
        return failed.rows + finished.rows, failed.total + finished.total

    def attempts(self, task_id: str) -> list[AttemptRow]:
        """The reported attempts of a task, and those that finished it as any other task is finished."""
        found = [row for _, row in self._attempts if row.task_id == task_id]
        reported = {row.attempt_number for row in found}
        wanted = bytes.fromhex(task_id)
        for tasks in (_decode_finished(encoded) for _, encoded in self._finished if wanted in encoded):
            rows = (tasks.row(index) for index, each in enumerate(tasks.task_ids) if each == wanted)
            found += [
                AttemptRow(
                    task_id,
                    row.name,
                    row.attempt_number,
                    FINISHED,
                    "",
                    row.node_id or "",
                    row.worker_id or "",
                    row.worker_pid or 0,
                    row.start_time_ms or 0,
                    row.end_time_ms or 0,
                )
                for row in rows
                if row.attempt_number not in reported
            ]
        return found

    def snapshot(self) -> tuple[list[bytes], list[TaskRow], list[tuple[str, AttemptRow]]]:
        """For another thread: the encoded finished tasks, newest first, the failed ones, and the attempts."""
        return [encoded for _, encoded in reversed(self._finished)], list(self._failed), list(self._attempts)

    def wall_times(self, job_id: str = "") -> dict[str, float]:
        """By function, the seconds for which the ended tasks of one job or of all have run."""
        found = {OTHER_NAMES: self._merged_wall_us / 1e6} if self._merged_wall_us and not job_id else {}
        for (job, function), wall_us in self._wall_us.items():
            if job_id in ("", job):
                found[function] = found.get(function, 0.0) + wall_us / 1e6
        return found

    def counts(self, job_id: str = "", without: Container[bytes] = ()) -> Counts:
        """The ended tasks of one job or of all, except those of the owners in `without`."""
        counts = Counter() if job_id else self._merged.copy()
        for owner_id, (job, rows) in self._by_owner.items():
            if owner_id not in without and job_id in ("", job):
                for row in rows:
                    add_count(counts, *row)
        return counts
