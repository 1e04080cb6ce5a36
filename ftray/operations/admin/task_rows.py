"""Joins the nodes' answers to the query `tasks` into one row per task, and into counts.

Role: pure. The owner's word counts, except on whether a task that it has sent is running: its worker says that.
Constructors of actors have no owner's record, and are derived from the actor table.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from ftray.base.wire.node_queries import NodeTasks
from ftray.base.wire.task_records import Pace, combined
from ftray.base.wire.task_reports import (
    ACTOR_CREATION_TASK,
    ACTOR_TASK,
    CANCELLED,
    ENDED_STATES,
    FAILED,
    FINISHED,
    NORMAL_TASK,
    PENDING_NODE_ASSIGNMENT,
    QUEUED_IN_ACTOR,
    RAISED,
    RUNNING,
    SUBMITTED_TO_WORKER,
    Counts,
    Owner,
    TaskQuery,
    TaskRow,
    error_type_of,
    site_of,
    task_row,
)
from ftray.gcs.history.events import FailedTask
from ftray.gcs.state.lost_resources import NodeTable
from ftray.gcs.state.rows import is_listed
from ftray.gcs.state.tables import ActorRecord, ActorState, DeathKind, Table
from ftray.operations.admin.rows import actor as actor_row

_RANKS = {RUNNING: 0, SUBMITTED_TO_WORKER: 1, FINISHED: 3, FAILED: 3, CANCELLED: 4}
_PENDING_RANK = 2
MEAN_RATE_FROM_S = 1.0
"""The times of a stage are those of its reports, which are too coarse for a shorter one."""


def _sent(nodes: Sequence[NodeTasks]) -> Iterable[TaskRow]:
    """The tasks that were sent to workers, each once, with their true states."""
    answers = {x.worker_id: x.answer for node in nodes for x in node.processes if x.answer is not None}
    found: dict[str, TaskRow] = {}
    for answer in answers.values():
        for row in answer.sent:
            if (worker := answers.get(row.worker_id or "")) is not None:
                row.start_time_ms = worker.started_ms.get(row.task_id)
                if row.start_time_ms is not None:
                    row.state = RUNNING
                elif row.state == RUNNING:
                    row.state = SUBMITTED_TO_WORKER
                    row.reason = f"on its way to or from worker pid {row.worker_pid}"
                elif row.type == ACTOR_TASK:
                    row.reason = QUEUED_IN_ACTOR
            if row.state == RUNNING:
                row.reason = ""
            if row.task_id not in found or found[row.task_id].state != RUNNING:
                found[row.task_id] = row
    return found.values()


def merge(nodes: Sequence[NodeTasks], others: Iterable[TaskRow], query: TaskQuery) -> tuple[list[TaskRow], int]:
    """The selected rows, running ones first and ended ones newest first, and how many match.

    `others` are unfiltered rows from the GCS, which yield to the nodes' rows.
    """
    rows = list(filter(query.admits, _sent(nodes)))
    unlisted = 0
    for node in nodes:
        for process in node.processes:
            if (answer := process.answer) is not None:
                if process.kind == "actor":
                    for row in (*answer.rows, *answer.sent):
                        row.owner_type = "ACTOR"
                rows += answer.rows
                unlisted += answer.total - len(answer.rows)
        rows += node.rows
        unlisted += node.total - len(node.rows)
    by_id: dict[str, TaskRow] = {}
    for row in rows:
        known = by_id.setdefault(row.task_id, row)
        if known is not row and _progress(row) > _progress(known):
            by_id[row.task_id] = row
    for row in filter(query.admits, others):
        if row.task_id not in by_id:
            by_id[row.task_id] = row
            unlisted -= unlisted > 0 and row.type != ACTOR_CREATION_TASK  # a node has probably counted it
    order = (lambda row: (0, row.end_time_ms or math.inf)) if query.oldest_first else _order
    return sorted(by_id.values(), key=order)[: query.limit], len(by_id) + unlisted


def has_task(nodes: Iterable[NodeTasks], task_id: str) -> bool:
    for node in nodes:
        owned = (row for x in node.processes if x.answer for row in (*x.answer.rows, *x.answer.sent))
        if any(row.task_id == task_id for row in (*node.rows, *owned)):
            return True
    return False


def _order(row: TaskRow) -> tuple[int, int]:
    return _RANKS.get(row.state, _PENDING_RANK), -(row.end_time_ms or 0)


def sort_keys(node: NodeTasks) -> list[list[tuple[int, int]]]:
    """The sort keys of each list that a node cuts at the query's limit: its tasks in each ended state, and each owner's
    others."""
    ended = ([row for row in node.rows if row.state == state] for state in ENDED_STATES)
    return [list(map(_order, rows)) for rows in (*ended, *(x.answer.rows for x in node.processes if x.answer)) if rows]


def _progress(row: TaskRow) -> tuple[int, int]:
    return row.attempt_number, row.end_time_ms or 0


def count(nodes: Sequence[NodeTasks], creations: Iterable[TaskRow], job_ids: Collection[str]) -> Counts:
    """All tasks, or those of some jobs."""
    counts: Counts = Counter()
    for node in nodes:
        owners = [x.answer.counts for x in node.processes if x.answer and (not job_ids or x.job_id in job_ids)]
        for rows in (node.counts, *owners):
            for function, task_type, state, number in rows:
                counts[function, task_type, state] += number
    for row in (*_sent(nodes), *creations):
        if not job_ids or row.job_id in job_ids:
            counts[row.func_or_class_name, row.type, row.state] += 1
    return +counts


def wall_times(nodes: Sequence[NodeTasks], job_ids: Collection[str]) -> dict[str, float]:
    """By function, the seconds for which all tasks have run so far, or those of some jobs."""
    clocks = {process.worker_id: node.now_s for node in nodes for process in node.processes}
    parts = [(function, pace.wall_s) for node in nodes for function, pace in node.paces.items()]
    for row in _sent(nodes):
        if row.start_time_ms and (not job_ids or row.job_id in job_ids) and (now_s := clocks.get(row.worker_id or "")):
            parts.append((row.func_or_class_name, max(0.0, now_s - row.start_time_ms / 1e3)))
    totals: dict[str, float] = {}
    for function, wall_s in parts:
        totals[function] = totals.get(function, 0.0) + wall_s
    return {function: round(wall_s, 3) for function, wall_s in totals.items()}


def summary(nodes: Sequence[NodeTasks], creations: Iterable[TaskRow], job_ids: Collection[str]) -> dict[str, Any]:
    """Ray's summary of tasks by function, with their wall times and their progress."""
    by_name: dict[str, dict[str, Any]] = {}
    totals: Counter[str] = Counter()
    for (function, task_type, state), number in sorted(count(nodes, creations, job_ids).items()):
        entry = by_name.setdefault(function, {"func_or_class_name": function, "type": task_type, "state_counts": {}})
        entry["state_counts"][state] = entry["state_counts"].get(state, 0) + number
        totals[task_type] += number
    wall_s = wall_times(nodes, job_ids)
    paces = combined(each for node in nodes for each in node.paces.items())
    for function, entry in by_name.items():
        entry |= {"wall_time_s": wall_s.get(function), **_stage(entry["state_counts"], paces.get(function))}
    return {
        "summary": by_name,
        "total_tasks": totals[NORMAL_TASK],
        "total_actor_tasks": totals[ACTOR_TASK],
        "total_actor_scheduled": totals[ACTOR_CREATION_TASK],
        "summary_by": "func_name",
    }


def _stage(by_state: Mapping[str, int], pace: Pace | None) -> dict[str, Any]:
    """A function with unfinished tasks has its recent rate, and any other its mean rate."""
    known = sum(by_state.values())
    done = by_state.get(FINISHED, 0) + by_state.get(FAILED, 0)
    unfinished = known - done - by_state.get(CANCELLED, 0)
    rate = 0.0
    if pace is not None and unfinished:
        rate = pace.rate
    elif pace is not None and done > 1 and pace.last_s - pace.first_s >= MEAN_RATE_FROM_S:
        rate = done / (pace.last_s - pace.first_s)
    remaining_s = round(unfinished / rate, 1) if unfinished and rate else None
    return {
        "known": known,
        "done": done,
        "unfinished": unfinished,
        "rate_per_s": rate or None,
        "remaining_s": remaining_s,
    }


def creations(tables: Mapping[Table, Mapping[bytes, Any]]) -> list[TaskRow]:
    nodes = NodeTable(list(tables.get(Table.NODES, {}).values()))
    actors = [each for each in tables.get(Table.ACTORS, {}).values() if is_listed(each)]
    return [_creation_row(each, actor_row(each, nodes)["reason"]) for each in actors]


def _creation_row(actor: ActorRecord, reason: str) -> TaskRow:
    """The constructor of an actor's latest incarnation. `reason` is why the actor waits or has died."""
    site = site_of(actor.resources, actor.actor_id, actor.node_id, actor.worker_id, actor.pid)
    name = f"{actor.class_name}.__init__"
    row = TaskRow(
        actor.actor_id.hex(),
        name,
        name,
        ACTOR_CREATION_TASK,
        FINISHED,
        actor.restarts,
        actor.job_id.hex(),
        None,
        site.actor_id,
        site.node_id,
        site.worker_id,
        site.pid,
        site.resources,
        site.group_id,
        actor.owner_node_id.hex(),
    )
    if actor.state is ActorState.PLACING:
        row.state = RUNNING
    elif actor.parked:
        row.state = FAILED
        row.error_message = reason
        row.error_type = "ACTOR_DIED"
    elif actor.state in (ActorState.PENDING, ActorState.RESTARTING):
        row.state = PENDING_NODE_ASSIGNMENT
        row.reason = reason
    elif actor.state is ActorState.DEAD and (actor.kind is DeathKind.CREATION_FAILED or not actor.worker_id):
        row.state = CANCELLED if actor.kind in (DeathKind.OWNER_DIED, DeathKind.JOB_FINISHED) else FAILED
        row.error_message = reason
        row.error_type = RAISED if actor.kind is DeathKind.CREATION_FAILED else "ACTOR_DIED"
    return row


def remembered_rows(failed: Iterable[FailedTask]) -> Iterator[TaskRow]:
    """The failed tasks in the history of an earlier release."""
    for task in failed:
        site = site_of({}, task.actor_id, task.node_id, task.worker_id, task.pid)
        owner = Owner(task.job_id.hex(), "", 0, "")
        work_us = None if task.start_s is None else int((task.end_s - task.start_s) * 1e6)
        row = task_row(
            owner, site, task.task_id, task.name, task.name, FAILED, task.attempts - 1, b"", 0.0, task.end_s, work_us
        )
        row.error_type = error_type_of(task.error.type)
        row.exception_type = task.error.type
        row.error_message = task.error.traceback or task.error.message
        yield row
