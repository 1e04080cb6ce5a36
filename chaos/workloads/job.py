"""Submits `count_hits.py`, the example of docs/surviving.md, as a job that restarts, and checks its total.

Role: a client of the cluster. A round is one submission. Its driver runs on the engine's node for jobs, which faults
may kill, unlike the node of this process.
"""

from __future__ import annotations

import os
import shlex
import time
from importlib import import_module

from ftray.chaos.control import connect
from ftray.chaos.workloads import JOB_NODE_LABELS
from ftray.gcs.state.commands import KillActor
from ftray.gcs.state.tables import Table
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.job_logs import JobLogs
from ftray.operations.admin.job_records import SUCCEEDED, Job, JobRequest
from ftray.operations.admin.jobs import JobTable
from ftray.operations.jobs.submitter import JobSubmitter

from .base import Workload, WorkloadContext, WrongResultError

count_hits = import_module("ftray.chaos.workloads.count_hits")  # mypy knows this folder by another name.

ANSWER_S = 60.0
POLL_S = 0.05


class SubmittedJob:
    def __init__(self, context: WorkloadContext, program: str) -> None:
        self._context = context
        self._program = program
        hits_in = count_hits.hits_in
        hits = sum(hits_in(shard, batch) for shard in range(count_hits.SHARDS) for batch in range(count_hits.BATCHES))
        self._expected = f"{hits} hits"

    def round(self, number: int) -> None:
        name = f"job/{self._context.driver}/{number}"
        with connect(self._context.heads, os.environ["FTRAY_TOKEN"], ANSWER_S) as connection:
            submission_id, _ = JobSubmitter(connection).submit(self._request(connection, name))
            table = JobTable(connection)
            while (job := table.get(submission_id)).outcome is None:
                time.sleep(POLL_S)
            lines = _output(connection, submission_id).splitlines()
            actor_count = _kill_actors(connection, job)
            table.delete(submission_id)
        what = f"{name}, after {len(job.attempts) - 1} restarts,"
        if job.outcome.status != SUCCEEDED:
            raise WrongResultError(f"{what} has failed", job.outcome.message, *lines)
        if (printed := {line for line in lines if line.endswith(" hits")}) != {self._expected}:
            raise WrongResultError(f"{what} has printed {sorted(printed)} instead of {self._expected!r}", *lines)
        if actor_count != 1:
            raise WrongResultError(f"{what} has started again with a new total", *lines)

    def _request(self, connection: ClusterConnection, name: str) -> JobRequest:
        nodes = connection.read_all(Table.NODES).values()
        has_job_node = any(JOB_NODE_LABELS.items() <= node.labels.items() for node in nodes)
        return JobRequest(
            # With -P, this folder's `queue.py` does not hide the standard library's.
            entrypoint=shlex.join(["python", "-P", self._program]),
            runtime_env={"env_vars": {"FTRAY_CHECKPOINT_DIR": self._context.file_of(name)}},
            entrypoint_label_selector=JOB_NODE_LABELS if has_job_node else None,  # An existing cluster has none.
            max_restarts=-1,
        )


def _output(connection: ClusterConnection, submission_id: str) -> str:
    logs = JobLogs(connection)
    chunks = [logs.read(submission_id)]
    while not chunks[-1].done:
        chunks.append(logs.read(submission_id, chunks[-1].cursor))
    return "".join(chunk.text for chunk in chunks)


def _kill_actors(connection: ClusterConnection, job: Job) -> int:
    """Ends the actors that the job's starts have created, and returns their number."""
    job_ids = {driver.job_id for driver in job.drivers}
    actors = [actor for actor in connection.read_all(Table.ACTORS).values() if actor.job_id in job_ids]
    for actor in actors:
        connection.command(KillActor(actor.actor_id, True, "its job is over"))
    return len(actors)


def make(context: WorkloadContext) -> Workload:
    return SubmittedJob(context, str(count_hits.__file__))
