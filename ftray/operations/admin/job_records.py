"""The key-value records of submitted jobs, and the status that follows from them.

Role: pure. A job's keys start with its submission id and NUL, so one read returns them all:

| key, after that prefix | value | written by |
| --- | --- | --- |
| `s` | `Submission` | the first head or supervisor that gets there |
| `a` supervisor, incarnation | `Attempt` | that incarnation of the supervisor |
| `d` supervisor, job id | `Driver` | the driver, in `ftray.init()` |
| `x` supervisor | a stop request: its grace time in seconds as text, or empty | any head |
| `o` supervisor | `Outcome` | the supervisor, or any reader that finds it dead; the first write wins |

Rule: the GCS has no compare-and-swap, so a key has one writer or is written once. Keys name the supervisor, which is
new for each submission, so a late write cannot affect a later job with the same id.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ftray.gcs.state.submissions import STOP as STOP
from ftray.gcs.state.tables import ActorRecord, ActorState, DeathKind
from ftray.runtime_env import SETUP, redacted

SUBMISSION = b"s"
ATTEMPT = b"a"
DRIVER = b"d"
OUTCOME = b"o"
PENDING = "PENDING"
RUNNING = "RUNNING"
STOPPED = "STOPPED"
SUCCEEDED = "SUCCEEDED"
FAILED = "FAILED"
STOPPED_MESSAGE = "The job was stopped by request."


class JobRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The body of `POST /api/jobs/`."""

    entrypoint: str
    submission_id: str | None = None
    job_id: str | None = None
    """Ray's former name for `submission_id`."""
    runtime_env: dict[str, Any] | None = None
    metadata: dict[str, str] | None = None
    entrypoint_num_cpus: float | None = None
    entrypoint_num_gpus: float | None = None
    entrypoint_memory: float | None = None
    entrypoint_resources: dict[str, float] | None = None
    entrypoint_label_selector: dict[str, str] | None = None
    max_restarts: int = 0
    """-1: unlimited."""
    as_ray: bool = False
    """`import ray` gives ftray in the entrypoint and its workers."""
    submitter_user: str | None = None
    submitter_host: str | None = None
    """Who submits the job, and from where, as the client states it."""

    def repeats(self, other: JobRequest) -> bool:
        """Whether both ask for the same job, whoever sends them."""
        sender = {"submitter_user": other.submitter_user, "submitter_host": other.submitter_host}
        return msgspec.structs.replace(self, **sender) == other


class Submission(msgspec.Struct, frozen=True):
    submission_id: str
    supervisor: bytes
    """The supervisor's actor id."""
    time_ms: int
    request: JobRequest


class Attempt(msgspec.Struct, frozen=True):
    """One start of the entrypoint."""

    incarnation: int
    time_ms: int
    node_id: bytes
    host: str
    log_copies: tuple[bytes, ...]
    """The other nodes that have, or had, a copy of its output."""
    keeps_files: bool = False
    """Whether its written files outlive their nodes, and the GCS knows these. Not so up to release 0.3.0."""


class Driver(msgspec.Struct, frozen=True):
    time_ms: int
    job_id: bytes
    pid: int
    incarnation: int
    resumable: bool = False
    """The job has a checkpoint directory."""


class Outcome(msgspec.Struct, frozen=True):
    status: str
    message: str
    time_ms: int
    error_type: str | None = None
    exit_code: int | None = None
    """Negative for a signal."""


class LogTail(msgspec.Struct, frozen=True):
    incarnation: int
    offset: int
    data: bytes


def prefix_of(submission_id: str) -> bytes:
    return submission_id.encode() + b"\0"


def key_of(submission: Submission, kind: bytes, suffix: bytes = b"") -> bytes:
    return prefix_of(submission.submission_id) + kind + (b"" if kind == SUBMISSION else submission.supervisor) + suffix


@dataclass(slots=True)
class Job:
    """All records of one submission."""

    submission: Submission
    attempts: list[Attempt] = field(default_factory=list)
    drivers: list[Driver] = field(default_factory=list)
    stop_requested: bool = False
    outcome: Outcome | None = None
    size_bytes: int = 0

    @property
    def may_start(self) -> bool:
        """Whether the entrypoint may start once more."""
        return self.allows_starts(1)

    def allows_starts(self, count: int) -> bool:
        """Whether the entrypoint may start so many more times."""
        limit = self.submission.request.max_restarts
        return limit < 0 or len(self.attempts) + count - 1 <= limit

    def has_used(self, incarnation: int) -> bool:
        """Whether a start would replace an earlier one's records. On a restored cluster, incarnations begin again."""
        return any(each.incarnation >= incarnation for each in self.attempts)

    def resumes(self, incarnation: int) -> bool:
        """Whether the entrypoint starts again after it was killed: a rerun then skips what is done."""
        return self.may_start and any(each.resumable and each.incarnation == incarnation for each in self.drivers)

    def log_name(self, incarnation: int) -> str:
        return f"{self.submission.supervisor.hex()}-{incarnation}"


def jobs_in(rows: Mapping[bytes, bytes]) -> tuple[list[Job], list[bytes]]:
    """Groups records into jobs, oldest first. Also returns the keys that belong to no job."""
    decode = msgspec.msgpack.decode
    parts = [(key, *key.partition(b"\0")[::2], value) for key, value in sorted(rows.items())]
    jobs = {name: Job(decode(value, type=Submission)) for _, name, rest, value in parts if rest == SUBMISSION}
    strays = []
    for key, name, rest, value in parts:
        job = jobs.get(name)
        kind = rest[:1]
        if job is None or (kind != SUBMISSION and not rest.startswith(job.submission.supervisor, 1)):
            strays.append(key)
            continue
        job.size_bytes += len(key) + len(value)
        if kind == ATTEMPT:
            job.attempts.append(decode(value, type=Attempt))
        elif kind == DRIVER:
            job.drivers.append(decode(value, type=Driver))
            job.drivers.sort(key=lambda driver: (driver.incarnation, driver.time_ms))
        elif kind == STOP:
            job.stop_requested = True
        elif kind == OUTCOME:
            job.outcome = decode(value, type=Outcome)
    return sorted(jobs.values(), key=lambda job: job.submission.time_ms), strays


def oldest_beyond(jobs: Iterable[Job], count_max: int, bytes_max: int) -> list[Job]:
    """The finished jobs to delete, so that the latest ones fit both limits."""
    ended = sorted(((job.outcome.time_ms, job) for job in jobs if job.outcome), key=lambda pair: -pair[0])
    total = 0
    for index, (_, job) in enumerate(ended):
        total += job.size_bytes
        if index >= count_max or total > bytes_max:
            return [job for _, job in ended[index:]]
    return []


def loss_of(supervisor: ActorRecord | None) -> str:
    """Why the supervisor's last incarnation ended, as a clause."""
    if supervisor is None or supervisor.cause is None or not supervisor.cause.reason:
        return "its supervisor has ended"
    cause = supervisor.cause
    if supervisor.kind is DeathKind.NODE_DIED:
        return f"its node {cause.node_id[:12]} died ({cause.reason})"
    return cause.reason if supervisor.kind is DeathKind.DRAINED else f"its supervisor died ({cause.reason})"


def is_abandoned(job: Job, supervisor: ActorRecord | None) -> bool:
    """Whether the entrypoint neither runs nor will start. `job` must have been read before `supervisor`.

    A drain costs the supervisor no restart, so it may wait for a node although its job has none left.
    """
    if supervisor is None or supervisor.state is ActorState.DEAD:
        return True
    return supervisor.state is not ActorState.ALIVE and (job.stop_requested or not job.may_start)


def outcome_without(job: Job, supervisor: ActorRecord | None, now_ms: int) -> Outcome:
    """The outcome of a job whose supervisor is dead, or may not start it again."""
    if job.stop_requested:
        return Outcome(STOPPED, STOPPED_MESSAGE, now_ms)
    if supervisor is not None and supervisor.cause is not None:
        reason = supervisor.cause.reason
        if supervisor.cause.what == SETUP:
            return Outcome(FAILED, f"The runtime_env setup failed: {reason}", now_ms, "RUNTIME_ENV_SETUP_FAILURE")
        if supervisor.kind is DeathKind.UNSCHEDULABLE:
            text = f"No node can run the entrypoint: {reason}"
            return Outcome(FAILED, text, now_ms, "JOB_SUPERVISOR_ACTOR_UNSCHEDULABLE")
        if supervisor.kind is DeathKind.CREATION_FAILED:
            text = f"The job's supervisor could not start: {reason}"
            return Outcome(FAILED, text, now_ms, "JOB_SUPERVISOR_ACTOR_START_FAILURE")
    hint = "" if job.submission.request.max_restarts else " Submit it with max_restarts to have it started again."
    return Outcome(FAILED, f"The job failed because {loss_of(supervisor)}.{hint}", now_ms, "JOB_SUPERVISOR_ACTOR_DIED")


def details_of(job: Job, supervisor: ActorRecord | None) -> dict[str, Any]:
    """The job as Ray's `JobDetails`, with our additions. An unfinished job needs its supervisor's record."""
    submission = job.submission
    outcome = job.outcome
    request = job.submission.request
    attempt = job.attempts[-1] if job.attempts else None
    if outcome is not None:
        status = outcome.status
        message = outcome.message
    elif attempt is None:
        placed = supervisor is not None and supervisor.node_id
        status = PENDING
        message = f"The job waits for {'its runtime_env and a worker' if placed else 'a node with free resources'}."
    elif supervisor is not None and supervisor.incarnation != attempt.incarnation:
        status = RUNNING
        message = f"The job is restarting because {loss_of(supervisor)}."
    else:
        status = RUNNING
        message = "The job is being stopped." if job.stop_requested else "The job is running."
    driver = job.drivers[-1] if job.drivers else None
    hosts = {each.incarnation: each.host for each in job.attempts}
    return {
        "type": "SUBMISSION",
        "job_id": driver and driver.job_id.hex(),
        "submission_id": submission.submission_id,
        "driver_info": driver and driver_info(driver.job_id, hosts.get(driver.incarnation, ""), driver.pid),
        "status": status,
        "entrypoint": request.entrypoint,
        "message": message,
        "error_type": outcome and outcome.error_type,
        "start_time": submission.time_ms,
        "end_time": outcome and max(outcome.time_ms, submission.time_ms),
        "metadata": request.metadata or {},
        "runtime_env": redacted(request.runtime_env or {}),
        "driver_agent_http_address": None,
        "driver_node_id": attempt and attempt.node_id.hex(),
        "driver_exit_code": outcome and outcome.exit_code,
        "restarts": max(0, len(job.attempts) - 1),
        "max_restarts": request.max_restarts,
        "submitter_user": request.submitter_user,
        "submitter_host": request.submitter_host,
        "job_ids": [each.job_id.hex() for each in job.drivers],
        "earlier_job_ids": [x.job_id.hex() for x in job.drivers if attempt and x.incarnation < attempt.incarnation],
    }


def driver_info(job_id: bytes, host: str, pid: int) -> dict[str, str]:
    return {"id": job_id.hex(), "node_ip_address": host, "pid": str(pid)}
