"""Joins the nodes' answers to the query `tasks` into one row per task, and into counts.

Role: pure. The owner's word counts, except on whether a task that it has sent is running: its worker says that.
Constructors of actors have no owner's record, and are derived from the actor table.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from ftray.base.wire.node_queries import NodeTasks
from ftray.base.wire.task_reports import (
    ACTOR_CREATION_TASK,
    ACTOR_TASK,
    FAILED,
    FINISHED,
    NORMAL_TASK,
    PENDING_NODE_ASSIGNMENT,
    QUEUED_IN_ACTOR,
    RAISED,
    RUNNING,
    SUBMITTED_TO_WORKER,
    Counts,
    TaskQuery,
    TaskRow,
    error_type_of,
    site_of,
)
from ftray.gcs.state.tables import ActorRecord, ActorState, DeathKind

_RANKS = {RUNNING: 0, SUBMITTED_TO_WORKER: 1, FINISHED: 3, FAILED: 3}
_PENDING_RANK = 2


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
    return sorted(by_id.values(), key=_order)[: query.limit], len(by_id) + unlisted


def _order(row: TaskRow) -> tuple[int, int]:
    return _RANKS.get(row.state, _PENDING_RANK), -(row.end_time_ms or 0)


def sort_keys(node: NodeTasks) -> list[list[tuple[int, int]]]:
    """The sort keys of each list that a node cuts at the query's limit: its failed and finished tasks, and each owner's
    others."""
    ended = ([row for row in node.rows if (row.state == FAILED) is failed] for failed in (True, False))
    return [list(map(_order, rows)) for rows in (*ended, *(x.answer.rows for x in node.processes if x.answer)) if rows]


def _progress(row: TaskRow) -> tuple[int, int]:
    return row.attempt_number, row.end_time_ms or 0


def count(nodes: Sequence[NodeTasks], creations: Iterable[TaskRow], job_id: str) -> Counts:
    """All tasks, or those of one job."""
    counts: Counts = Counter()
    for node in nodes:
        owners = [x.answer.counts for x in node.processes if x.answer is not None and job_id in ("", x.job_id)]
        for rows in (node.counts, *owners):
            for function, task_type, state, number in rows:
                counts[function, task_type, state] += number
    for row in (*_sent(nodes), *creations):
        if job_id in ("", row.job_id):
            counts[row.func_or_class_name, row.type, row.state] += 1
    return +counts


def wall_times(nodes: Sequence[NodeTasks], job_id: str) -> dict[str, float]:
    """By function, the seconds for which all tasks have run so far, or those of one job."""
    clocks = {process.worker_id: node.now_s for node in nodes for process in node.processes}
    parts = [each for node in nodes for each in node.wall_s.items()]
    for row in _sent(nodes):
        if row.start_time_ms and job_id in ("", row.job_id) and (now_s := clocks.get(row.worker_id or "")):
            parts.append((row.func_or_class_name, max(0.0, now_s - row.start_time_ms / 1e3)))
    totals: dict[str, float] = {}
    for function, wall_s in parts:
        totals[function] = totals.get(function, 0.0) + wall_s
    return {function: round(wall_s, 3) for function, wall_s in totals.items()}


def summary(counts: Counts, wall_s: dict[str, float]) -> dict[str, Any]:
    """Ray's summary of tasks by function, with their wall times."""
    by_name: dict[str, dict[str, Any]] = {}
    totals: Counter[str] = Counter()
    for (function, task_type, state), number in sorted(counts.items()):
        entry = by_name.setdefault(function, {"func_or_class_name": function, "type": task_type, "state_counts": {}})
        entry["state_counts"][state] = entry["state_counts"].get(state, 0) + number
        entry["wall_time_s"] = wall_s.get(function)
        totals[task_type] += number
    return {
        "summary": by_name,
        "total_tasks": totals[NORMAL_TASK],
        "total_actor_tasks": totals[ACTOR_TASK],
        "total_actor_scheduled": totals[ACTOR_CREATION_TASK],
        "summary_by": "func_name",
    }


def creation_row(actor: ActorRecord, reason: str) -> TaskRow:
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
        row.state = FAILED
        row.error_message = reason
        row.error_type = RAISED if actor.kind is DeathKind.CREATION_FAILED else "ACTOR_DIED"
    return row


def remembered_rows(failed: Iterable[dict[str, Any]]) -> Iterator[TaskRow]:
    """The failed tasks of the cluster's history, which outlive their owners' nodes."""
    for task in failed:
        error = task["error"]
        start_s = task["start_s"]
        yield TaskRow(
            task["task_id"],
            task["name"],
            task["name"],
            ACTOR_TASK if task["actor_id"] else NORMAL_TASK,
            FAILED,
            task["attempts"] - 1,
            task["job_id"],
            None,
            task["actor_id"] or None,
            task["node_id"] or None,
            task["worker_id"] or None,
            task["pid"] or None,
            start_time_ms=start_s and int(start_s * 1e3),
            end_time_ms=int(task["end_s"] * 1e3),
            error_type=error_type_of(error["type"]),
            exception_type=error["type"],
            error_message=error["traceback"] or error["message"],
        )
