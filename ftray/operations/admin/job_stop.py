"""Stops a job, whether it was submitted or its driver was started elsewhere.

Role: shell. Each node first learns the grace time, which its workers get when the job ends. A submitted job's
supervisor then stops the entrypoint. Any other driver is signalled by its own node.

Rejected: the grace time in the GCS's record of the job (every node would read it at the end of every job).
"""

from __future__ import annotations

from ftray.base.wire.node_queries import StopJobs
from ftray.exceptions import FtrayError
from ftray.gcs.state.submissions import GRACE_S_MAX, check_grace
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.job_records import PENDING, RUNNING
from ftray.operations.admin.jobs import JobTable, not_found
from ftray.operations.admin.nodes import read_view

NOTICE_TIMEOUT_S = 1.0
"""A node that misses the notice gives its workers the time that they have at any job's end."""


def default_grace_s(connection: ClusterConnection) -> float:
    return min(connection.config().job_stop_grace_ms / 1000, GRACE_S_MAX)


def stop_job(connection: ClusterConnection, job_id: str, grace_s: float | None = None) -> bool:
    """Requests a stop without waiting for it. False if the job has already finished.

    Raises JobNotFoundError, ValueError for a bad grace time, and FtrayError if a driver's node does not comply.
    """
    table = JobTable(connection)
    grace_s = default_grace_s(connection) if grace_s is None else check_grace(grace_s)
    if (job := table.find(job_id)) is None:
        raise not_found(job_id)
    if job["status"] not in (PENDING, RUNNING):
        return False
    view = read_view(connection)
    endpoints = {node.node_id.hex(): view.endpoint(node) for node in view.nodes}
    notice = StopJobs(job["job_ids"], grace_s, submitted=job["type"] == "SUBMISSION")
    if job["job_ids"]:
        connection.ask([(each, notice) for each in endpoints.values()], NOTICE_TIMEOUT_S)
    if job["type"] == "SUBMISSION":
        return table.stop(job_id, grace_s)
    if (endpoint := endpoints.get(job["driver_node_id"])) is None:
        return False  # It has ended with its node.
    (reply,) = connection.ask([(endpoint, StopJobs(job["job_ids"], grace_s, drivers=True))], connection.timeout_s)
    if reply.error:
        driver = job["driver_info"]
        raise FtrayError(
            f"node {job['driver_node_id'][:12]} did not stop the driver of job {job['job_id']} ({reply.error}): "
            f"end process {driver['pid']} on {driver['node_ip_address'] or 'its machine'} yourself"
        )
    return True
