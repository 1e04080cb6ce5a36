"""Gives `ftray job list`, `status` and `stop` the jobs of a cluster: from its heads, or from a dashboard's URL.

Role: shell. These commands need no dashboard, so they also reach a program's own session. A dashboard runs the same
functions of `admin/` for them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import click

from ftray.base.wire.filters import LIMIT_MAX
from ftray.cli.confirmation import confirm
from ftray.cli.output import Failure, warn

if TYPE_CHECKING:
    from ftray.job_submission import JobDetails, JobSubmissionClient
    from ftray.operations.admin.connection import ClusterConnection

HTTP_NOT_FOUND = 404


class _AtDashboard:
    def __init__(self, client: JobSubmissionClient) -> None:
        self._client = client
        self.get_job_info = client.get_job_info
        self.stop_job = client.stop_job

    def has_leader(self) -> bool:
        return not self._client.transport.no_leader

    def rows(self) -> dict[str, Any]:
        """The answer of `ClusterState.list`."""
        reply = self._client.transport.json("GET", "/api/v0/jobs", params={"limit": LIMIT_MAX})["data"]["result"]
        return {"rows": reply["result"]} | {
            x: reply[x] for x in ("total", "silent", "unanswered", "note") if x in reply
        }

    def story(self, job_id: str) -> dict[str, Any]:
        story: dict[str, Any] = self._client.transport.json("GET", f"/api/job_tasks/{quote(job_id, safe='')}")
        return story


class _AtHeads:
    def __init__(self, connection: ClusterConnection) -> None:
        self._connection = connection

    def has_leader(self) -> bool:
        from ftray.gcs.state.tables import Table

        return not self._connection.read_tables([Table.NODES])[1]

    def rows(self) -> dict[str, Any]:
        from ftray.operations.admin.state import ClusterState

        return ClusterState(self._connection).list("jobs", (), LIMIT_MAX)

    def story(self, job_id: str) -> dict[str, Any]:
        from ftray.operations.admin.job_story import read_story

        return read_story(self._connection, job_id)

    def get_job_info(self, job_id: str) -> JobDetails:
        import msgspec

        from ftray.operations.admin.jobs import JobTable, not_found
        from ftray.operations.jobs.details import JobDetails

        if (details := JobTable(self._connection).find(job_id)) is None:
            raise Failure(str(not_found(job_id)), "see `ftray job list`", status_code=HTTP_NOT_FOUND)
        return msgspec.convert(details, JobDetails)

    def stop_job(self, job_id: str, *, grace_s: float | None = None) -> bool:
        from ftray.operations.admin.job_stop import stop_job

        return stop_job(self._connection, job_id, grace_s)


def details_of(row: dict[str, Any]) -> JobDetails:
    """Converts a row of `rows()` to the job's details."""
    import msgspec

    from ftray.operations.jobs.details import JobDetails

    return msgspec.convert({"job_ids": [row["job_id"]]} | row, JobDetails)


def last_known(jobs: _AtDashboard | _AtHeads, job_id: str) -> JobDetails:
    """Returns a job's details. Without a leader, it returns any head's record and warns. Only a leader can say that
    there is no such job."""
    if not jobs.has_leader():
        answer = jobs.rows()
        found = [x for x in answer["rows"] if job_id in (x["submission_id"], *x.get("job_ids", [x["job_id"]]))]
        if found and "note" in answer:
            warn(f"the job {answer['note']}")
            return details_of(max(found, key=lambda row: row["type"] == "SUBMISSION"))
    return jobs.get_job_info(job_id)


@contextmanager
def open_jobs(connect: Callable[[], JobSubmissionClient], destroys: str = "") -> Iterator[_AtDashboard | _AtHeads]:
    """The jobs at the running command's address. `destroys` is as in `find.connect`. Raises Failure."""
    from ftray.cli import find
    from ftray.operations.admin.dashboard_servers import names_dashboards

    options = click.get_current_context().params
    if names_dashboards(options["address"] or ""):
        client = without_leader_wait(connect())
        yield _AtDashboard(confirmed(client, destroys) if destroys else client)
    else:
        with find.connect(options["session_root"], options["address"], destroys) as connection:
            yield _AtHeads(connection)


def without_leader_wait(client: JobSubmissionClient) -> JobSubmissionClient:
    """Keeps a short command from waiting a minute for heads that had no leader when it began."""
    if client.transport.no_leader:
        client.transport.stop_waiting()
    return client


def confirmed(client: JobSubmissionClient, action: str) -> JobSubmissionClient:
    """Names the client's cluster, and asks on a terminal. Raises Failure."""
    from ftray.cli.find import confirm_on, find_cluster, origin_of
    from ftray.operations.admin.dashboard_servers import names_dashboards

    options = click.get_current_context().params
    root = options["session_root"]
    address = options["address"]
    if names_dashboards(address or ""):
        confirm(f"{action} on the cluster with the dashboard at {client.get_address()}{origin_of(address)}.")
    else:
        confirm_on(find_cluster(root, address), root, address, action)
    return client
