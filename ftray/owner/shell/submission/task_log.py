"""Records the tasks that have ended in this owner, and reports them and their cost to its raylet.

Role: shell, under the runtime's lock. A success appends a few references to one flat list, which allocates nothing that
the garbage collector tracks. `REPORT_MS` later the list is cut into columns and sent. An owner that is killed loses at
most that last interval.

A report also counts the unfinished tasks, so that the record knows what ended with a killed owner. They are recounted
less often the more there are. Counting each submission instead would slow all of them.
"""

from __future__ import annotations

from collections import Counter, deque
from operator import attrgetter
from typing import Any

import msgspec

from ftray.base import system
from ftray.base.serialization.errors import describe_error
from ftray.base.wire.messages import ReportTasks
from ftray.base.wire.task_reports import (
    ACTOR_TASK,
    CANCELLED,
    FAILED,
    FINISHED,
    FINISHED_FACTOR,
    NORMAL_TASK,
    PENDING_NODE_ASSIGNMENT,
    RAISED,
    RECONSTRUCTED,
    RETRIED,
    Counts,
    FinishedTasks,
    Owner,
    Site,
    TaskReport,
    TaskRow,
    add_count,
    count_rows,
    ended_with,
    error_type_of,
    site_of,
    task_row,
)
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.costs import OwnerCosts
from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.records import FunctionInfo, TaskRecord

REPORT_MS = 200.0
RECOUNT_MS_PER_TASK = 0.04
MESSAGE_CHARS_MAX = 2_000
_COLUMNS = 6
_PARENT = 2
_ENDED = 4
_WORK = 5
_kind = attrgetter("function", "actor", "rerun")


def lease_site(lease: Lease, task: TaskRecord | None = None) -> Site:
    """The site of a lease. It has the resources of `task` if given, which may share the lease of another class."""
    return site_of((task or lease).cls.resources, b"", lease.node_id, lease.worker_id, lease.pid)


def waiting_site(task: TaskRecord) -> Site:
    """What is known of the site of a task that no worker has."""
    if task.actor is not None:
        return task.actor.site or site_of({}, task.actor.actor_id)
    return site_of(task.cls.resources if task.cls is not None else {})


class TaskLog:
    """`counts` has every ended task once, as of the last `report`: a rerun for lost results is not counted."""

    def __init__(self, runtime: Runtime, raylet: RayletClient) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self.costs = OwnerCosts(runtime, self._report_soon, self._count_finished)
        self._ledger = self.costs.ledger
        self._counted = self._counted_runs = 0
        """How much of `_finished` and of `_runs` the ledger has."""
        self.counts: Counts = Counter()
        self._unfinished: Counts = Counter()
        self._tasks = runtime.state.tasks.by_id
        self._recounted = 0, 0.0
        """How many tasks were unfinished at the last recount, and when that was."""
        self._times: dict[str, tuple[int, int]] = {}
        self._finished: list[Any] = []
        self._runs: list[tuple[int, FunctionInfo, Lease | Site, ActorCalls | None]] = []
        """Where in `_finished` each run of tasks with the same function and site starts."""
        self._function: FunctionInfo | None = None
        self._where: Lease | Site | None = None
        self._failed: deque[TaskRow] = deque()
        self._changed = False
        self._scheduled = False
        self._is_closed = False

    def owner(self) -> Owner:
        runtime = self._runtime
        kind = "DRIVER" if runtime.is_driver else "WORKER"
        return Owner(runtime.job_id.hex(), runtime.node_id.hex(), system.getpid(), kind)

    def on_finished(self, task: TaskRecord, where: Lease | Site, work_us: int) -> None:
        """A hot path."""
        if where is not self._where or task.function is not self._function:
            self._function = task.function
            self._where = where
            self._runs.append((len(self._finished), task.function, where, task.actor))
            self._report_soon()
        self._finished += (task.task_id, task.attempt, task.parent_id, task.created_s, system.wall_time(), work_us)
        if task.attempt or task.rerun or self._ledger.attempts:
            self._on_unusual(task, where, work_us)

    def _on_unusual(self, task: TaskRecord, where: Lease | Site, work_us: int) -> None:
        self._ledger.correct(task, work_us)
        if task.rerun or task.attempt > task.unstarted:
            outcome, reason = (RECONSTRUCTED, "a result had been lost") if task.rerun else (RETRIED, "")
            self.costs.note(where, task, outcome, reason, work_us / 1e3)
        if task.rerun:
            task_type = NORMAL_TASK if task.actor is None else ACTOR_TASK
            add_count(self.counts, task.function.own_name, task_type, FINISHED, -1)

    def _count_finished(self) -> None:
        flat = self._finished
        first = self._counted
        if first == len(flat):
            return
        self._ledger.add_finished(flat[first + _PARENT :: _COLUMNS], flat[first + _WORK :: _COLUMNS])
        runs = self._runs[self._counted_runs :]
        ends = [*(run[0] for run in runs[1:]), len(flat)]
        for (start, function, _, calls), end in zip(runs, ends):
            if function.is_checkpointed:
                self._ledger.saved_us += sum(flat[max(start, first) + _WORK : end : _COLUMNS])
            if calls is not None:
                calls.on_replies(flat[max(start, first, end - calls.concurrency * _COLUMNS) + _ENDED : end : _COLUMNS])
        self._counted = len(flat)
        self._counted_runs = len(self._runs) - 1

    def on_failed(self, task: TaskRecord, error: object) -> None:
        """Logs a task that has failed. `error` is an exception, or a packed one."""
        where, work_us = task.last_run or (waiting_site(task), None)
        function = task.function
        site = lease_site(where, task) if isinstance(where, Lease) else where
        row = task_row(
            self.owner(),
            site,
            task.task_id,
            function.name,
            function.own_name,
            FAILED,
            task.attempt,
            task.parent_id,
            task.created_s,
            system.wall_time(),
            work_us,
        )
        row.exception_type, message, traceback = describe_error(error)
        if ended_with(self._runtime.job_id) in message:  # A job's workers outlive its actors for a moment.
            row.state = CANCELLED
            traceback = ""
        raised = work_us is not None and not isinstance(error, BaseException)
        text = traceback or message
        row.error_type = RAISED if raised else error_type_of(row.exception_type)
        if len(text) > MESSAGE_CHARS_MAX:
            text = f"{text[: MESSAGE_CHARS_MAX // 2]}\n[...]\n{text[-MESSAGE_CHARS_MAX // 2 :]}"
        row.error_message = text.encode(errors="replace").decode()
        row.exception_type = row.exception_type.encode(errors="replace").decode()
        self.add_failed(row, counted=task.rerun)

    def add_failed(self, row: TaskRow, counted: bool) -> None:
        if not counted:
            self._count(row.func_or_class_name, row.type, row.state, 1)
        if row.duration_us:
            self._add_time(row.func_or_class_name, 1, row.duration_us)
        self._failed.append(row)
        if len(self._failed) > self._runtime.config.task_events_max:
            self._failed.popleft()
        self._report_soon()

    def _count(self, function: str, task_type: str, state: str, count: int) -> None:
        add_count(self.counts, function, task_type, state, count)
        add_count(self._unfinished, function, task_type, PENDING_NODE_ASSIGNMENT, -count)

    def _add_time(self, function: str, count: int, wall_us: int) -> None:
        counted, before_us = self._times.get(function, (0, 0))
        self._times[function] = counted + count, before_us + wall_us

    def tick(self) -> None:
        self.costs.tick()
        if len(self._tasks) != self._recounted[0]:
            self._report_soon()

    def _recount(self) -> None:
        now_ms = self._runtime.reactor.now_ms()
        count, since_ms = self._recounted
        if now_ms - since_ms >= min(count, len(self._tasks)) * RECOUNT_MS_PER_TASK:
            self._recounted = len(self._tasks), now_ms
            self._unfinished.clear()
            for (function, calls, is_rerun), count in Counter(map(_kind, self._tasks.values())).items():
                if not is_rerun:
                    task_type = NORMAL_TASK if calls is None else ACTOR_TASK
                    add_count(self._unfinished, function.own_name, task_type, PENDING_NODE_ASSIGNMENT, count)

    def close(self) -> None:
        """Sends the last report, in which `counts` has all tasks. Those that fail as the owner leaves are in it."""
        self._tasks = {}
        self.report()
        self._is_closed = True

    def _report_soon(self) -> None:
        self._changed = True
        if not self._scheduled:
            self._scheduled = True
            self._runtime.reactor.call_later(REPORT_MS, self._on_timer)

    def _on_timer(self) -> None:
        self._scheduled = False
        self.report()
        self._runtime.reactor.flush_dirty()

    def report(self) -> None:
        """Queues a report for the raylet, unless nothing has changed since the last one."""
        useful_us, repeated_us, saved_us, waits = self.costs.take()
        if self._is_closed or not (self._changed or waits):
            return
        self._changed = False
        finished = self._take_finished()
        self._recount()
        failed = list(self._failed)
        self._failed = deque()
        encode = msgspec.msgpack.encode
        report = TaskReport(
            count_rows(self.counts + self._unfinished),
            len(finished.task_ids),
            encode(finished),
            failed,
            useful_us,
            repeated_us,
            saved_us,
            waits,
            list(self.costs.attempts),
            self._times,
        )
        self._times = {}
        self.costs.attempts.clear()
        if (link := self._raylet.link) is not None:
            link.send(ReportTasks(), encode(report))

    def _take_finished(self) -> FinishedTasks:
        """Counts the finished tasks, and returns the newest."""
        flat = self._finished
        runs = self._runs
        self._finished = []
        self._runs = []
        self._function = None
        self._where = None
        self._counted = self._counted_runs = 0
        numbers: dict[tuple[FunctionInfo, Lease | Site], int] = {}
        indices: list[int] = []
        counts: Counter[int] = Counter()
        wall_us: Counter[int] = Counter()
        for (start, function, where, _), end in zip(runs, [*(run[0] for run in runs[1:]), len(flat)]):
            number = numbers.setdefault((function, where), len(numbers))
            length = (end - start) // _COLUMNS
            indices += [number] * length
            counts[number] += length
            wall_us[number] += sum(flat[start + _WORK : end : _COLUMNS])
        kinds = [(x.name, x.own_name, lease_site(where) if isinstance(where, Lease) else where) for x, where in numbers]
        for number, (_, name, site) in enumerate(kinds):
            self._add_time(name, counts[number], wall_us[number])
            self._count(name, ACTOR_TASK if site.actor_id else NORMAL_TASK, FINISHED, counts[number])
        dropped = max(0, len(indices) - self._runtime.config.task_events_max * FINISHED_FACTOR)
        columns = [flat[dropped * _COLUMNS + column :: _COLUMNS] for column in range(_COLUMNS)]
        return FinishedTasks(self.owner(), kinds, indices[dropped:], *columns)
