"""Lists the tasks and actor calls that this process has submitted and that have not ended, and what each waits for.

Role: shell, under the runtime's lock. It scans all tasks, so it is only for diagnostics and for exit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby, islice
from operator import attrgetter
from typing import NamedTuple

from ftray.base import system
from ftray.base.wire.task_reports import (
    ACTOR_TASK,
    CANCELLED,
    NORMAL_TASK,
    PENDING_ARGS_AVAIL,
    PENDING_NODE_ASSIGNMENT,
    RUNNING,
    SUBMITTED_TO_WORKER,
    Counts,
    Owner,
    ProcessTasks,
    Selection,
    Site,
    TaskQuery,
    TaskRow,
    add_count,
    cancelled_row,
    count_rows,
    task_row,
)
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.task_log import TaskLog, lease_site, waiting_site
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.shell.submission.wait_reasons import WaitReasons
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import PAUSED, RACING, SENT, WAITING

SERIAL_SENT_MAX, CONCURRENT_SENT_MAX = 8, 1_000
"""How many of the oldest unanswered tasks of one worker may be running."""
_function = attrgetter("function")
_task_id = attrgetter("task_id")
_kind = attrgetter("state", "cls", "actor", "reason")


class Group(NamedTuple):
    """Tasks with the same state and site."""

    tasks: Sequence[TaskRecord]
    state: str
    site: Site
    reason: str | Callable[[TaskRecord], str]
    may_run: bool = False
    """Whether the worker may have started these tasks, so that `state` is a guess."""

    def reason_of(self, task: TaskRecord) -> str:
        return self.reason if isinstance(self.reason, str) else self.reason(task)

    def row(self, owner: Owner, task: TaskRecord) -> TaskRow:
        function = task.function
        row = task_row(
            owner,
            self.site,
            task.task_id,
            function.name,
            function.own_name,
            self.state,
            task.attempt,
            task.parent_id,
            task.created_s,
        )
        row.reason = self.reason_of(task)
        return row

    def add_to(self, counts: Counts, state: str) -> None:
        task_type = ACTOR_TASK if self.site.actor_id else NORMAL_TASK
        for function, count in Counter([task.function for task in self.tasks if not task.rerun]).items():
            add_count(counts, function.own_name, task_type, state, count)


class UnfinishedTasks:
    def __init__(self, runtime: Runtime, submitter: TaskSubmitter, reasons: WaitReasons, log: TaskLog) -> None:
        self._runtime = runtime
        self._submitter = submitter
        self._reasons = reasons
        self._log = log

    def groups(self) -> Iterator[Group]:
        """Every unfinished task once, and once more for each of its concurrent attempts."""
        submitter = self._submitter
        for lease in submitter.dispatcher.leases.values():
            if tasks := list(lease.inflight.values()):
                site = lease_site(lease, tasks[0])
                yield Group(tasks[:1], RUNNING, site, self._reasons.on_lease(lease, is_first=True), True)
                yield from _sent(tasks[1:], SERIAL_SENT_MAX, site, self._reasons.on_lease(lease, is_first=False))
        kinds: dict[object, list[TaskRecord]] = {}
        for kind, run in groupby(submitter.table.by_id.values(), _kind):
            kinds.setdefault(kind, []).extend(run)
        for tasks in kinds.values():
            yield from self._groups_of(tasks)

    def _groups_of(self, tasks: list[TaskRecord]) -> Iterator[Group]:
        """Groups tasks of one kind by their state. Tasks on leases have been listed already."""
        first = tasks[0]
        calls = tasks[0].actor
        state = first.state
        site = waiting_site(first)
        reason_of = self._reasons.of_task
        if state is WAITING:
            yield Group(tasks, PENDING_ARGS_AVAIL, site, reason_of)
        elif state is SENT and calls is not None:
            sent_max = CONCURRENT_SENT_MAX if calls.out_of_order or calls.lanes else SERIAL_SENT_MAX
            yield from _sent(list(calls.inflight.values()), sent_max, site, reason_of(first))
        elif state not in (SENT, RACING):
            sent_before = state is PAUSED and calls is not None and first.task_id not in calls.waiting
            yield Group(tasks, SUBMITTED_TO_WORKER if sent_before else PENDING_NODE_ASSIGNMENT, site, reason_of(first))

    def answer(self, query: TaskQuery, started_ms: dict[str, int]) -> ProcessTasks:
        """Reports the ended tasks first, so that the raylet has all others when it gets this answer."""
        self._log.report()
        owner = self._log.owner()
        counts = self._log.counts.copy()
        selection = Selection(query)
        sent: list[TaskRow] = []
        for group in self.groups():
            if group.may_run:
                sent += [group.row(owner, task) for task in group.tasks]
            else:
                tasks = group.tasks
                selection.add(tasks, map(_task_id, tasks), map(_function, tasks), partial(group.row, owner))
                group.add_to(counts, group.state)
        return ProcessTasks(selection.rows, selection.total, sent, count_rows(counts), started_ms)

    def report_exit(self) -> None:
        """Sends the last report, in which the unfinished tasks are cancelled: they end with their owner."""
        log = self._log
        now_s = system.wall_time()
        owner = log.owner()
        room = self._runtime.config.task_events_max
        for group in self.groups():
            group.add_to(log.counts, CANCELLED)
            for task in islice(group.tasks, max(room, 1)):
                log.add_failed(cancelled_row(group.row(owner, task), now_s), counted=True)
                room -= 1
        log.close()


def _sent(tasks: list[TaskRecord], sent_max: int, site: Site, reason: str) -> Iterator[Group]:
    yield Group(tasks[:sent_max], SUBMITTED_TO_WORKER, site, reason, True)
    yield Group(tasks[sent_max:], SUBMITTED_TO_WORKER, site, reason)
