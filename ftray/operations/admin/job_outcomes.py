"""Decides how a job has ended. Every command, API and page takes a job's status from the rows built here.

Role: pure. The sources, in the order in which they count:

1. A submission's record has its entrypoint's outcome. It stands for the submission's latest driver too.
2. The GCS's record of a driver says whether it runs, and whether it was killed or stopped.
3. The history has its times and its uncaught exception, and outlasts the other two.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ftray.base.ids import host_of
from ftray.gcs.state import rows as gcs
from ftray.gcs.state.submissions import was_stopped
from ftray.gcs.state.tables import JobRecord, JobState, NodeRecord
from ftray.operations.admin.job_records import FAILED, PENDING, RUNNING, STOPPED, SUCCEEDED, driver_info
from ftray.runtime_env import redacted

Row = dict[str, Any]


def status_of(record: JobRecord | None, recorded: Row) -> str:
    """The status of a driver's job. `recorded` is its part of the history, which may be empty; the GCS forgets the
    `record` first."""
    if record is not None and record.state is JobState.RUNNING:
        return RUNNING
    if record is not None and was_stopped(record):
        return STOPPED
    if recorded.get("failed") or (record is not None and record.cause is not None):
        return FAILED
    return SUCCEEDED if record is not None or recorded.get("end_s") else RUNNING


def driver_row(record: JobRecord, node: NodeRecord | None, recorded: Row) -> Row:
    """Ray's `JobDetails` of a driver, with the fields of the GCS's record."""
    row = gcs.job_row(record)
    status = status_of(record, recorded)
    error = recorded.get("error")
    start_s = recorded.get("start_s")
    end_s = recorded.get("end_s")
    reason = recorded.get("reason") or row["reason"]
    return row | {
        "type": "DRIVER",
        "submission_id": None,
        "status": status,
        "reason": reason,
        "message": reason or None,
        "error_type": error["type"] if error else None,
        "error": error,
        "start_time": start_s and int(start_s * 1e3),
        "end_time": end_s and int(end_s * 1e3),
        "driver_info": driver_info(record.job_id, host_of(node.endpoint) if node else "", record.driver_pid),
        "driver_agent_http_address": None,
        "driver_node_id": row["node_id"],
        "driver_exit_code": record.cause.exit_code if record.cause is not None else None,
        "metadata": {},
        "runtime_env": {},
        "restarts": 0,
        "max_restarts": 0,
        "submitter_user": None,
        "submitter_host": None,
        "job_ids": [row["job_id"]],
    }


def job_rows(
    records: Iterable[JobRecord],
    nodes: Mapping[bytes, NodeRecord],
    history: Mapping[str, Row],
    submissions: Sequence[Row],
) -> list[Row]:
    """A row per submission, with the fields of its latest driver, and per driver that was not submitted."""
    earlier = {job_id for each in submissions for job_id in each["job_ids"][:-1]}
    rows: dict[str, Row] = {}
    for record in records:
        if (job_id := record.job_id.hex()) not in earlier:
            rows[job_id] = driver_row(record, nodes.get(record.node_id), history.get(job_id, {}))
    for each in submissions:
        state = each["status"] if each["status"] in (PENDING, RUNNING) else "FINISHED"
        reason = each["message"] or "" if each["status"] == FAILED else ""
        blank = {"state": state, "namespace": "", "pid": 0, "worker_id": "", "reason": reason, "error": None}
        key = each["job_id"] if each["job_id"] in rows else f"submission {each['submission_id']}"
        rows[key] = rows.get(key, blank | {"node_id": each["driver_node_id"] or ""}) | each
        rows[key]["runtime_env"] = redacted(each["runtime_env"] or {})
    return list(rows.values())


def with_status(recorded: Row, listed: Row | None) -> Row:
    """A job of the history with the status of its row, if it still has one."""
    if listed is None:
        return recorded | {"status": status_of(None, recorded)}
    failed = listed["status"] == FAILED
    reason = recorded["reason"] or (listed["message"] or "").partition(" Its last output:")[0]
    return recorded | {"status": listed["status"], "failed": failed, "reason": reason if failed else ""}
