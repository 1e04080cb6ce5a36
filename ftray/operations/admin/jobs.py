"""Reads, stops and deletes submitted jobs.

Role: shell, stateless; any number of processes may use it at once. No process watches the supervisors: a reader that
finds one dead, or waiting in vain, records the job's outcome.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import msgspec

from ftray.base.ids import HEAD_RESOURCE
from ftray.base.wire.node_queries import DeleteJobFiles, DeleteJobLogs, DeleteTaskCopies
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.text import is_text, visible
from ftray.exceptions import FtrayError
from ftray.gcs.state.commands import KillActor
from ftray.gcs.state.namespaces import JOB_FILES, JOB_LOG_TAILS, JOB_SUBMISSIONS
from ftray.gcs.state.submissions import NAMESPACE
from ftray.gcs.state.tables import ActorRecord, ActorState, JobRecord, NodeRecord, NodeState, Table
from ftray.operations.admin import job_records as records
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.history import job_outcomes, with_costs
from ftray.operations.admin.job_outcomes import driver_row
from ftray.operations.admin.job_records import Job, Outcome, Submission, key_of
from ftray.operations.admin.nodes import live_nodes

FINISHED_MAX = 1_000
FINISHED_BYTES_MAX = 16 << 20
"""Limits on the records of finished jobs. The oldest are deleted."""
DELETE_LOGS_TIMEOUT_S = 1.0


class JobNotFoundError(FtrayError, LookupError):
    """No job has this id."""


class NoFolderError(ValueError):
    """The job has no folder in which the nodes keep its files."""


def not_found(job_id: str) -> JobNotFoundError:
    return JobNotFoundError(f"job {visible(job_id, 300)} does not exist: it was never submitted, or has been deleted")


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class JobTable:
    """Methods take a submission id or a driver's job id. They raise JobNotFoundError, ValueError if the job's type or
    status does not allow the operation, and the errors of the connection."""

    def __init__(self, connection: ClusterConnection) -> None:
        self._connection = connection

    # --- reading ------------------------------------------------------------------------------------------------------

    def submissions(self, without_leader: bool = False) -> list[dict[str, Any]]:
        """Ray's `JobDetails` of each submission, oldest first. `without_leader`: as any head last knew them."""
        if without_leader:
            jobs = records.jobs_in(self._connection.kv_scan(JOB_SUBMISSIONS, cached=True))[0]
            actors = self._connection.read_all(Table.ACTORS, cached=True)
            return [_as_last_known(job, actors.get(job.submission.supervisor)) for job in jobs]
        return [records.details_of(*self._settled(job)) for job in self._scan()]

    def details(self) -> list[dict[str, Any]]:
        """The submitted jobs, followed by the drivers that were not submitted. Each has its `cost`."""
        rows = self.submissions()
        submitted = {job_id for row in rows for job_id in row["job_ids"]}
        drivers: dict[bytes, JobRecord] = self._connection.read_all(Table.JOBS)
        others = (each for key, each in drivers.items() if each.namespace != NAMESPACE and key.hex() not in submitted)
        return with_costs(self._connection, rows + self._drivers(list(others)))

    def find(self, job_id: str) -> dict[str, Any] | None:
        if (job := self._lookup(job_id)) is not None:
            return with_costs(self._connection, [records.details_of(*self._settled(job))])[0]
        driver = self._driver(job_id)
        return with_costs(self._connection, self._drivers([driver]))[0] if driver else None

    def get(self, job_id: str) -> Job:
        """The records of a submission."""
        job = self._lookup(job_id)
        if job is not None:
            return self._settled(job)[0]
        if self._driver(job_id) is None:
            raise not_found(job_id)
        raise ValueError(f"job {job_id} was not submitted but started with ftray.init(): use its own terminal")

    def owners_of_files(self, job_id: str) -> tuple[list[str], Sequence[records.Attempt]]:
        """The names under which nodes keep a job's files, and the starts of its entrypoint."""
        job = self._lookup(job_id)
        if job is None:
            if (driver := self._driver(job_id)) is None:
                raise not_found(job_id)
            return [driver.job_id.hex()], ()
        if not (job.drivers or (job.submission.request.runtime_env or {}).get("working_dir")):
            raise NoFolderError(f"job {visible(job_id)} has no folder of its own: submit it with a working_dir")
        return _owners_of_files(job), job.attempts

    def stored(self, submission_id: str) -> Job | None:
        """The records as they are, even if the supervisor is dead."""
        if "\0" in submission_id or not is_text(submission_id):
            return None
        return next(iter(self._scan(records.prefix_of(submission_id))), None)

    def _scan(self, prefix: bytes = b"") -> list[Job]:
        return records.jobs_in(self._connection.kv_scan(JOB_SUBMISSIONS, prefix))[0]

    def _lookup(self, job_id: str) -> Job | None:
        job = self.stored(job_id)
        if job is None and (key := _job_key(job_id)):
            return next((job for job in self._scan() if any(each.job_id == key for each in job.drivers)), None)
        return job

    def _driver(self, job_id: str) -> JobRecord | None:
        key = _job_key(job_id)
        record: JobRecord | None = self._connection.read(Table.JOBS, key) if key else None
        return record if record is not None and record.namespace != NAMESPACE else None

    def _drivers(self, jobs: list[JobRecord]) -> list[dict[str, Any]]:
        if not jobs:
            return []
        nodes = self._connection.read_all(Table.NODES)
        outcomes = job_outcomes(self._connection)
        return [driver_row(job, nodes.get(job.node_id), outcomes.get(job.job_id.hex(), {})) for job in jobs]

    def _settled(self, job: Job) -> tuple[Job, ActorRecord | None]:
        """Records an outcome that the supervisor cannot record. Also returns an unfinished job's supervisor."""
        if job.outcome is not None:
            return job, None
        is_viewer = self._connection.address.is_viewer
        supervisor: ActorRecord | None = self._connection.read(Table.ACTORS, job.submission.supervisor)
        if not records.is_abandoned(job, supervisor):
            return job, supervisor
        if supervisor is not None and supervisor.state is not ActorState.DEAD and not is_viewer:
            reason = "its job was stopped" if job.stop_requested else records.loss_of(supervisor)
            self._connection.command(KillActor(supervisor.actor_id, True, reason))  # It is not running.
        latest = self._again(job)  # The supervisor may have written more since the first read.
        if latest is not None and latest.outcome is None:
            latest.outcome = records.outcome_without(latest, supervisor, now_ms())
            if not is_viewer:
                self.finish(job.submission, latest.outcome)
                latest = self._again(job)
        if latest is None:  # Deleted meanwhile.
            job.outcome = records.outcome_without(job, supervisor, now_ms())
        return latest or job, None

    def _again(self, job: Job) -> Job | None:
        latest = self.stored(job.submission.submission_id)
        return latest if latest is not None and latest.submission.supervisor == job.submission.supervisor else None

    # --- writing ------------------------------------------------------------------------------------------------------

    def claim(self, submission: Submission) -> Job | None:
        """Stores the submission unless its id is taken. Returns the job that has the id."""
        key = key_of(submission, records.SUBMISSION)
        value = msgspec.msgpack.encode(submission)
        if self._connection.kv_put(JOB_SUBMISSIONS, key, value, overwrite=False):
            return Job(submission)
        return self.stored(submission.submission_id)

    def finish(self, submission: Submission, outcome: Outcome) -> None:
        """Records the outcome, unless the job has one."""
        value = msgspec.msgpack.encode(outcome)
        self._connection.kv_put(JOB_SUBMISSIONS, key_of(submission, records.OUTCOME), value, overwrite=False)

    def stop(self, job_id: str, grace_s: float | None = None) -> bool:
        """Requests a stop without waiting for it. False if the job has already finished."""
        job = self.get(job_id)
        if job.outcome is not None:
            return False
        self._connection.kv_put(
            JOB_SUBMISSIONS, key_of(job.submission, records.STOP), b"" if grace_s is None else b"%f" % grace_s
        )
        job.stop_requested = True
        self._settled(job)
        return True

    def delete(self, job_id: str) -> None:
        """Deletes a finished job, its logs and its files."""
        job = self.get(job_id)
        if job.outcome is None:
            raise ValueError(f"job {visible(job_id)} has not finished, so it cannot be deleted: stop it first")
        self._delete([job])
        if owners := _owners_of_files(job):
            nodes = self._connection.read_all(Table.NODES, cached=True).values()
            queries = [(node.endpoint, DeleteJobFiles(owners)) for node in live_nodes(nodes)]
            self._connection.ask(queries, DELETE_LOGS_TIMEOUT_S)

    def prune(self, count_max: int = FINISHED_MAX) -> None:
        """Deletes the oldest finished jobs beyond the limits, and records written after their job's deletion."""
        jobs, strays = records.jobs_in(self._connection.kv_scan(JOB_SUBMISSIONS))
        self._delete(records.oldest_beyond([self._settled(job)[0] for job in jobs], count_max, FINISHED_BYTES_MAX))
        for key in strays:
            self._connection.kv_delete(JOB_SUBMISSIONS, key)

    def _delete(self, jobs: Sequence[Job]) -> None:
        connection = self._connection
        logs: dict[bytes, list[str]] = {}
        job_ids: list[str] = []
        heads = self.heads() if jobs else []
        for job in jobs:
            if self._again(job) is None:
                continue
            supervisor: ActorRecord | None = connection.read(Table.ACTORS, job.submission.supervisor)
            if supervisor is not None and supervisor.state is not ActorState.DEAD:  # A restart would run it again.
                connection.command(KillActor(supervisor.actor_id, True, "its job was deleted"))
            if (job.submission.request.runtime_env or {}).get("working_dir"):
                connection.kv_delete(JOB_FILES, f"{job.submission.supervisor.hex()}/".encode(), prefix=True)
            connection.kv_delete(JOB_LOG_TAILS, job.submission.supervisor)
            connection.kv_delete(JOB_SUBMISSIONS, records.prefix_of(job.submission.submission_id), prefix=True)
            job_ids += [driver.job_id.hex() for driver in job.drivers]
            for attempt in job.attempts:
                for node_id in dict.fromkeys((attempt.node_id, *attempt.log_copies, *heads)):
                    logs.setdefault(node_id, []).append(job.log_name(attempt.incarnation))
        # A node that misses this deletes the files when it reaches its own limit.
        queries: list[tuple[str, NodeQuery[None]]] = [
            *((node.endpoint, DeleteJobLogs(logs[node.node_id])) for node in self.live([*logs])),
            *((node.endpoint, DeleteTaskCopies(job_ids)) for node in self.live(heads) if job_ids),
        ]
        connection.ask(queries, DELETE_LOGS_TIMEOUT_S)

    def heads(self) -> list[bytes]:
        """The nodes that keep jobs' records across a restart of the cluster."""
        nodes: dict[bytes, NodeRecord] = self._connection.read_all(Table.NODES, cached=True)
        return [key for key, node in nodes.items() if node.state is NodeState.ALIVE and HEAD_RESOURCE in node.resources]

    def live(self, node_ids: Sequence[bytes]) -> list[NodeRecord]:
        """The records of the live nodes among these."""
        nodes = (self._connection.read(Table.NODES, node_id, cached=True) for node_id in node_ids)
        return [node for node in nodes if node is not None and node.state is NodeState.ALIVE]


def _owners_of_files(job: Job) -> list[str]:
    """Without a `working_dir` of the job's, each driver has the folders that it has uploaded. The last comes first."""
    if (job.submission.request.runtime_env or {}).get("working_dir"):
        return [job.submission.supervisor.hex()]
    return [driver.job_id.hex() for driver in reversed(job.drivers)]


def _as_last_known(job: Job, supervisor: ActorRecord | None) -> dict[str, Any]:
    if job.outcome is None and records.is_abandoned(job, supervisor):
        job.outcome = records.outcome_without(job, supervisor, now_ms())
    return records.details_of(job, supervisor)


def _job_key(job_id: str) -> bytes:
    try:
        return bytes.fromhex(job_id) if len(job_id) == 8 else b""
    except ValueError:
        return b""
