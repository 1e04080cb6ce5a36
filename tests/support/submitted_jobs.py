"""Clients for the submitted jobs of a test cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable

from support.processes import wait_until

from ftray.cluster_utils import Cluster
from ftray.job_submission import JobDetails, JobSubmissionClient
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection


def connect(cluster: Cluster) -> ClusterConnection:
    return ClusterConnection(ClusterAddress(tuple(cluster.endpoints), bytes.fromhex(cluster.token)))


def client_of(cluster: Cluster, index: int = 0) -> JobSubmissionClient:
    return JobSubmissionClient(cluster.dashboard_urls[index], headers={"Authorization": f"Bearer {cluster.token}"})


def finished(client: JobSubmissionClient, job_id: str) -> tuple[JobDetails, str]:
    logs = "".join(client.follow_job_logs(job_id))
    return client.get_job_info(job_id), logs


def eventually(condition: Callable[[], object]) -> None:
    wait_until(condition, 30.0)


def cli(cluster: Cluster, *words: str, group: str = "job") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "ftray.cli", group, *words]
    environ = os.environ | cluster.environ | {"COLUMNS": "160"}  # pytest's readline may have set it to 80.
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
