"""Measures the CPU and memory of a dashboard that nobody watches.

Role: as `measures.py`, for ftray only. The jobs are submitted through the dashboard, so that it handles each of them.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import psutil

from benchmarks.micro.measures import IDLE_AFTER_S, IDLE_S, Samples
from benchmarks.processes import cpu_percent
from ftray.cluster_utils import Cluster
from ftray.job_submission import JobSubmissionClient

JOBS_PER_SAMPLE = 250
JOBS_AT_ONCE = 4
POLL_S = 0.02


@contextmanager
def _dashboard() -> Iterator[tuple[Any, Any]]:
    """A dashboard's process, and a job client of it."""
    with Cluster(heads=1, head_num_cpus=2, include_dashboard=True, fsync=False) as cluster:
        client = JobSubmissionClient(cluster.dashboard_urls[0], headers={"Authorization": f"Bearer {cluster.token}"})
        _run_job(client)
        children = psutil.Process(cluster.list_all_nodes()[0].pid).children()
        yield next(each for each in children if each.name() == "ftray:dashboard"), client


def _run_job(client: Any) -> None:
    job = client.submit_job(entrypoint="true")
    while not (status := client.get_job_status(job)).is_terminal():
        time.sleep(POLL_S)
    assert status == "SUCCEEDED", client.get_job_info(job)


def idle(system: Any) -> Samples:
    """The dashboard's CPU use after a job, in percent of a core."""
    with _dashboard() as (process, _):
        time.sleep(IDLE_AFTER_S)
        while True:
            yield cpu_percent([process.pid], lambda: time.sleep(IDLE_S))


def memory(system: Any) -> Samples:
    """The dashboard's resident megabytes after each batch of jobs. The samples are equal if it stays flat."""
    with _dashboard() as (process, client), ThreadPoolExecutor(JOBS_AT_ONCE) as threads:
        while True:
            list(threads.map(_run_job, [client] * JOBS_PER_SAMPLE))
            yield process.memory_info().rss / 1e6
