"""Records the tasks that have ended in this owner, and reports them to its raylet.

Role: shell, under the runtime's lock. A success appends a few references to one flat list, which allocates nothing that
the garbage collector tracks. `REPORT_MS` later the list is cut into columns and sent. An owner that is killed loses at
most that last interval.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import Any

import msgspec

from ftray import system
from ftray.ownership.dispatch import Lease
from ftray.ownership.tasks import TaskRecord
from ftray.serialization.errors import describe_error
from ftray.wire.messages import ClientReply
from ftray.wire.task_reports import (
    ACTOR_TASK,
    FAILED,
    FINISHED,
    NORMAL_TASK,
    RAISED,
    REPORT_REQUEST,
    Counts,
    FinishedTasks,
    Owner,
    Site,
    TaskReport,
    TaskRow,
    add_count,
    count_rows,
    error_type_of,
    site_of,
    task_row,
)
from ftray.wire.text import shown
from ftray.worker.rpc.raylet_client import RayletClient
from ftray.worker.runtime.state import Runtime

REPORT_MS = 200.0
MESSAGE_CHARS_MAX = 2_000
_COLUMNS = 8


def lease_site(lease: Lease) -> Site:
    return site_of(lease.cls.resources, b"", lease.node_id, lease.worker_id, lease.pid)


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
        self.counts: Counts = Counter()
        self._finished: list[Any] = []
        self._failed: deque[TaskRow] = deque()
        self._changed = False
        self._scheduled = False

    def owner(self) -> Owner:
        runtime = self._runtime
        kind = "DRIVER" if runtime.is_driver else "WORKER"
        return Owner(runtime.job_id.hex(), runtime.node_id.hex(), system.getpid(), kind)

    def on_finished(self, task: TaskRecord, where: Lease | Site, work_us: int) -> None:
        """A hot path."""
        self._finished += (
            task.function, where, task.task_id, task.attempt, task.parent_id, task.created_s, system.wall_time(),
            work_us,
        )  # fmt: skip
        if task.rerun:
            add_count(self.counts, task.function.own_name, _type_of(task), FINISHED, -1)
        if not self._changed:
            self._report_soon()

    def on_failed(self, task: TaskRecord, error: object) -> None:
        """`error` is an exception, or a packed one."""
        where, work_us = task.last_run or (waiting_site(task), None)
        function = task.function
        row = task_row(
            self.owner(), lease_site(where) if isinstance(where, Lease) else where, task.task_id, function.name,
            function.own_name, FAILED, task.attempt, task.parent_id, task.created_s, system.wall_time(), work_us,
        )  # fmt: skip
        row.exception_type, message, traceback = describe_error(error)
        raised, text = work_us is not None and not isinstance(error, BaseException), traceback or message
        row.error_type = RAISED if raised else error_type_of(row.exception_type)
        if len(text) > MESSAGE_CHARS_MAX:
            text = f"{text[: MESSAGE_CHARS_MAX // 2]}\n[...]\n{text[-MESSAGE_CHARS_MAX // 2 :]}"
        row.error_message = text.encode(errors="replace").decode()
        row.exception_type = shown(row.exception_type)
        self.add_failed(row, counted=task.rerun)

    def add_failed(self, row: TaskRow, counted: bool) -> None:
        if not counted:
            add_count(self.counts, row.func_or_class_name, row.type, FAILED, 1)
        self._failed.append(row)
        if len(self._failed) > self._runtime.config.task_events_max:
            self._failed.popleft()
        self._report_soon()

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
        """Queues a report for the raylet, unless nothing has ended since the last one."""
        if not self._changed:
            return
        self._changed = False
        flat, self._finished = self._finished, []
        failed, self._failed = list(self._failed), deque()
        kinds = list(zip(flat[0::_COLUMNS], flat[1::_COLUMNS]))
        described: list[tuple[str, str, Site]] = []
        indices = {}
        for (function, where), count in Counter(kinds).items():
            site = lease_site(where) if isinstance(where, Lease) else where
            add_count(self.counts, function.own_name, ACTOR_TASK if site.actor_id else NORMAL_TASK, FINISHED, count)
            indices[function, where] = len(described)
            described.append((function.name, function.own_name, site))
        dropped = max(0, len(kinds) - self._runtime.config.task_events_max)
        owner, start = self.owner(), dropped * _COLUMNS
        columns = [flat[start + column :: _COLUMNS] for column in range(2, _COLUMNS)]
        finished = FinishedTasks(owner, described, list(map(indices.__getitem__, kinds[dropped:])), *columns)
        encode = msgspec.msgpack.encode
        report = TaskReport(owner.job_id, count_rows(self.counts), len(kinds) - dropped, encode(finished), failed)
        if self._raylet.link is not None:
            self._raylet.link.send(ClientReply(REPORT_REQUEST), encode(report))


def _type_of(task: TaskRecord) -> str:
    return NORMAL_TASK if task.actor is None else ACTOR_TASK
