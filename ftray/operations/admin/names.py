"""What users call the jobs and actors that rows and messages give by id.

Role: shell, stateless. It reads any head's records, so it works without a leader.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from typing import NamedTuple

from ftray.base.ids import JOB_ID_BYTES
from ftray.gcs.state.namespaces import JOB_SUBMISSIONS
from ftray.gcs.state.submissions import NAMESPACE
from ftray.gcs.state.tables import ActorRecord, Table
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.job_records import Job, jobs_in


class Name(NamedTuple):
    name: str
    page: str
    """`jobs` or `actors`."""
    id: str
    """The id that the page takes."""


def submitted_jobs(connection: ClusterConnection) -> dict[str, Job]:
    """The submitted jobs, by the job id of each of their drivers."""
    jobs = jobs_in(connection.kv_scan(JOB_SUBMISSIONS, cached=True))[0]
    return {driver.job_id.hex(): job for job in jobs for driver in job.drivers}


def read_names(connection: ClusterConnection, ids: Collection[str]) -> dict[str, Name]:
    """The names of those job ids and actor ids that the cluster knows."""
    names: dict[str, Name] = {}
    if any(len(each) == 2 * JOB_ID_BYTES for each in ids):
        for job in connection.read_all(Table.JOBS, cached=True).values():
            job_id = job.job_id.hex()
            program = os.path.basename(job.entrypoint.partition(" ")[0])
            names[job_id] = Name(f"{program} {job_id}".strip(), "jobs", job_id)
        names |= {key: _of_submission(job.submission.submission_id) for key, job in submitted_jobs(connection).items()}
    for actor in connection.read_all(Table.ACTORS, cached=True).values():
        names[actor.actor_id.hex()] = _of_actor(actor)
        if actor.namespace == NAMESPACE:  # A supervisor belongs to a placeholder job.
            names[actor.job_id.hex()] = _of_actor(actor)
    return {each: names[each] for each in ids if each in names}


def _of_submission(submission_id: str) -> Name:
    return Name(submission_id, "jobs", submission_id)


def _of_actor(actor: ActorRecord) -> Name:
    """A supervisor stands for its job."""
    if actor.namespace == NAMESPACE:
        return _of_submission(actor.name.rpartition("#")[0])
    return Name(actor.name or actor.class_name, "actors", actor.actor_id.hex())
