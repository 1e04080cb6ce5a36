"""What the record of a job's tasks says: the progress of each stage, the first cause of a failure, and what is missing.

Role: shell, stateless. The job's page and `ftray job status` show it; docs/reference/history.md has the fields.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ftray.base.wire.task_reports import ENDED_STATES, FAILED
from ftray.gcs.state.tables import Table
from ftray.operations.admin import task_rows
from ftray.operations.admin.connection import TIMEOUT_S, ClusterConnection
from ftray.operations.admin.jobs import not_found
from ftray.operations.admin.nodes import ClusterView, read_view
from ftray.operations.admin.rows import Row
from ftray.operations.admin.state import ClusterState
from ftray.operations.admin.task_records import Counted, count_tasks, describe_losses, silent_owners


def read_story(connection: ClusterConnection, job_id: str, timeout_s: float = TIMEOUT_S) -> Row:
    """Takes a submission id or a driver's job id. Raises JobNotFoundError, and the errors of `ClusterState`."""
    state = ClusterState(connection, timeout_s)
    if (job := state.get("jobs", job_id)["row"]) is None:
        raise not_found(job_id)
    earlier_ids = job.get("earlier_job_ids", [])
    latest_ids = [each for each in job["job_ids"] if each not in earlier_ids]
    view = read_view(connection, optional=(Table.ACTORS, Table.JOBS), timeout_s=timeout_s)
    story: Row = {"summary": {}, "earlier": {}, "cause": None, "first_failure": None, "gaps": [], "silent": []}
    for key, job_ids in (("earlier", earlier_ids), ("summary", latest_ids)):
        if job_ids:
            tasks = count_tasks(view, job_ids)
            story[key] = task_rows.summary(tasks.answers, task_rows.creations(view.tables), job_ids)["summary"]
            story["gaps"] += _gaps(view, job_ids, tasks, is_earlier=key == "earlier")
            story["silent"] = silent_owners(tasks.answers)
    if any(FAILED in each["state_counts"] for each in story["summary"].values()):
        story["first_failure"] = state.first_failure(latest_ids)
    if job["error"] and job["error"]["task_id"]:
        story["cause"] = state.get("tasks", job["error"]["task_id"])["row"]
    return story | view.caveats()


def _gaps(view: ClusterView, job_ids: Sequence[str], tasks: Counted, is_earlier: bool) -> Iterator[str]:
    yield from describe_losses("The job", [each for answer in tasks.answers for each in answer.cut_short])
    answered = {node.node_id for node in view.nodes}
    for job_id in job_ids:
        record = view.tables.get(Table.JOBS, {}).get(bytes.fromhex(job_id))
        if record is not None and record.node_id not in answered and all(x.job_id != job_id for x in tasks.copies):
            yield f"No head has the tasks of driver {job_id}: it submitted none, or their record is lost or too old."
    counts = task_rows.count(tasks.answers, (), job_ids)
    ended = sum(count for (_, _, state), count in counts.items() if state in ENDED_STATES)
    if (unlisted := ended - sum(answer.total for answer in tasks.answers)) > 0:
        yield (
            f"Lists, searches and the task stream lack {unlisted:,} of the {ended:,} ended tasks"
            f"{' of earlier starts' * is_earlier}. The record has only counted them."
        )
