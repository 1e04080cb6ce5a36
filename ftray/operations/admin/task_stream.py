"""The task stream of a whole cluster, and the attempts of one task.

Role: shell around `wire/task_stream.py`. It keeps nothing. Times are those of the nodes' clocks.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from ftray.base.wire.node_queries import GetTaskStream, ListAttempts
from ftray.base.wire.task_reports import WORKER_LOST
from ftray.base.wire.task_stream import COLUMNS, KINDS, LOST, REPEATED, NodeStream, Stream, merged
from ftray.gcs.state.rows import describe_cause
from ftray.gcs.state.tables import ActorRecord, NodeRecord, Table, WorkerFailureRecord
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.driver_deaths import next_start
from ftray.operations.admin.names import submitted_jobs
from ftray.operations.admin.nodes import read_view
from ftray.operations.admin.task_records import ask_copies, describe_losses, find_copies

TIMEOUT_S = 3.0


def read_stream(
    connection: ClusterConnection,
    window_s: float,
    node_id: str,
    limit: int,
    job_ids: Sequence[str] = (),
    period: tuple[float, float] | None = None,
) -> dict[str, Any]:
    """See `lanes_of`. A `period` in Unix time replaces the window. Raises the errors of `ClusterConnection`."""
    view = read_view(connection, optional=(Table.ACTORS,), timeout_s=TIMEOUT_S)
    query = GetTaskStream(window_s, period, list(job_ids), redone=_redone(connection) if view.tables else [])
    answers = [answer for _, answer in view.ask(query)]
    answers += [answer for _, answer in ask_copies(view, query, find_copies(view, job_ids, bool(job_ids)))]
    silent = [process for answer in answers for process in answer.silent]
    stream = lanes_of(answers, actors_by_process(view.records(Table.ACTORS)), node_id, limit, period)
    hostnames = {node.node_id.hex(): node.hostname for node in view.records(Table.NODES)}
    for lane in stream["lanes"]:
        lane["hostname"] = hostnames.get(lane["node_id"], "")
    stream["lanes"].sort(key=lambda lane: lane["hostname"])
    gaps = describe_losses("The job" if job_ids else "A job", [x for answer in answers for x in answer.cut_short])
    return {**stream, "silent": silent, "gaps": list(gaps), "now_s": time.time(), **view.caveats()}


def _redone(connection: ClusterConnection) -> list[str]:
    """The drivers whose jobs have started again from the beginning. Rows do not say which runs checkpoints keep."""
    return [
        job_id
        for job_id, job in submitted_jobs(connection).items()
        if next_start(job, job_id) and not any(driver.resumable for driver in job.drivers)
    ]


def actors_by_process(actors: Iterable[ActorRecord]) -> dict[tuple[str, int], dict[str, str]]:
    """The actor whose latest process has this node id and process id."""
    return {
        (x.node_id.hex(), x.pid): {"actor_id": x.actor_id.hex(), "class_name": x.class_name} for x in actors if x.pid
    }


def lanes_of(
    answers: Iterable[NodeStream],
    actors: Mapping[tuple[str, int], dict[str, str]],
    node_id: str,
    limit: int,
    period: tuple[float, float] | None = None,
) -> dict[str, Any]:
    """The `lanes` of up to `limit` of the `total` workers on the nodes whose ids start with `node_id`, from `start_s`
    to `end_s`. Those with lost or repeated work are preferred, and then the busiest."""
    stream = Stream(0.0)
    for answer in answers:
        for key, spans in answer.spans:
            if key[0].startswith(node_id):
                stream.spans[key] += spans
    ranks: dict[tuple[str, int], tuple[bool, float]] = {}
    for (node, pid, kind), spans in stream.spans.items():
        troubled, busy_s = ranks.get((node, pid), (False, 0.0))
        ranks[node, pid] = troubled or kind in (LOST, REPEATED), busy_s + sum([each.busy_s for each in spans])
    start_s, end_s = period or stream.period()
    lanes = []
    for node, pid in sorted(sorted(ranks, key=ranks.__getitem__, reverse=True)[:limit]):
        by_kind = {kind: merged(stream.spans[node, pid, kind], (end_s - start_s) / COLUMNS) for kind in KINDS}
        lanes.append({"node_id": node, "pid": pid, **actors.get((node, pid), {}), "spans": by_kind})
    return {"lanes": lanes, "total": len(ranks), "start_s": start_s, "end_s": end_s}


def read_attempts(connection: ClusterConnection, task_id: str, owner_node_id: str = "") -> dict[str, Any]:
    """The ended `attempts` of a task, oldest first, without one that has raised its final error. `owner_node_id` saves
    asking the other nodes. Raises ValueError, and the errors of `ClusterConnection`."""
    if len(task_id) != 32 or task_id.strip("0123456789abcdef"):
        raise ValueError(f"{task_id!r:.100} is not the full id of a task, which has 32 hexadecimal digits")
    view = read_view(connection, optional=(Table.WORKER_FAILURES,), timeout_s=TIMEOUT_S)
    query = ListAttempts(task_id)
    answers = view.only(lambda x: x.startswith(owner_node_id)).ask(query)
    view = view.without(view.unanswered)
    copies = find_copies(view, (), with_dropped=True).items()
    owned = {head: kept for head, its in copies if (kept := [x for x in its if x.node_id.startswith(owner_node_id)])}
    rows = [row for _, each in answers + ask_copies(view, query, owned) for row in each]
    failures: dict[str, WorkerFailureRecord] = {x.worker_id.hex(): x for x in view.records(Table.WORKER_FAILURES)}
    records: dict[str, NodeRecord] = {x.node_id.hex(): x for x in view.records(Table.NODES)}
    for row in rows:
        if row.outcome == WORKER_LOST and not row.reason:  # Its owner saw only that the connection closed.
            if (failure := failures.get(row.worker_id)) is not None:
                row.reason = f"its worker died: {describe_cause(failure.cause)}"
            elif (node := records.get(row.node_id)) is not None and node.cause is not None:
                row.reason = f"its worker was lost, and its node is dead: {describe_cause(node.cause)}"
            else:
                row.reason = "its worker died, left, or could not be reached"
    rows.sort(key=lambda row: (row.attempt_number, row.end_time_ms))
    return {"attempts": list(map(msgspec.structs.asdict, rows)), **view.caveats()}
