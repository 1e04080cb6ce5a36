"""Reads a cluster's history of jobs, failures and recoveries, as JSON-ready data.

docs/reference/history.md has the fields.

Role: shell around `ftray/gcs/history`. Any head answers, also without a leader. All readers raise the errors of
`ClusterConnection`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from ftray.gcs.history.costs import accounts_by_job, cost_of, prefix_of
from ftray.gcs.history.events import FailedTask
from ftray.gcs.history.incidents import event_row, incidents, outcomes_of_jobs
from ftray.gcs.history.storage import COSTS, EVENT_STREAMS, JOBS, TASKS, Batch, decode_batch
from ftray.gcs.state.namespaces import HISTORY
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.driver_deaths import with_restarts
from ftray.operations.admin.names import submitted_jobs

__all__ = ["failed_tasks", "incidents", "job_outcomes", "read_history", "with_costs"]


def read_history(connection: ClusterConnection, limit: int | None = None) -> list[dict[str, Any]]:
    """The events, oldest first. `limit` keeps the newest."""
    events = _events(connection, EVENT_STREAMS)
    if any(each["kind"] == "driver_died" for each in events):
        events = with_restarts(events, submitted_jobs(connection))
    return events if limit is None else events[max(0, len(events) - limit) :]


def job_outcomes(connection: ClusterConnection) -> dict[str, dict[str, Any]]:
    """By job id: `start_s`, `end_s`, `failed`, `reason`, `error` and `entrypoint`."""
    return outcomes_of_jobs(_events(connection, [JOBS]))


def with_costs(connection: ClusterConnection, jobs: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Adds `cost` to rows of jobs: that of their `job_ids`, or else of their `job_id`, which may be `restarted`."""
    ids = [job.get("job_ids") or [job["job_id"]] if job["job_id"] else [] for job in jobs]
    wanted = {job_id for each in ids for job_id in each}
    prefix = prefix_of(bytes.fromhex(min(wanted))) if len(wanted) == 1 else COSTS
    accounts = accounts_by_job(connection.kv_scan(HISTORY, prefix, cached=True)) if wanted else {}
    return [
        job | {"cost": cost_of(accounts, each, each if job.get("restarted") else job.get("earlier_job_ids", ()))}
        for job, each in zip(jobs, ids)
    ]


def failed_tasks(connection: ClusterConnection) -> list[FailedTask]:
    """The failed tasks that releases up to 0.3.0 have stored."""
    return [task for batch in _batches(connection, [TASKS]) for task in batch.tasks]


def _events(connection: ClusterConnection, streams: Iterable[bytes]) -> list[dict[str, Any]]:
    events = [event for batch in _batches(connection, streams) for event in batch.events]
    return [event_row(event) for event in sorted(events, key=lambda event: event.time_s)]


def _batches(connection: ClusterConnection, streams: Iterable[bytes]) -> Iterator[Batch]:
    for stream in streams:
        for _, value in sorted(connection.kv_scan(HISTORY, stream, cached=True).items()):
            yield decode_batch(value)
