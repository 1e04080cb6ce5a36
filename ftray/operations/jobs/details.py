"""The types that describe a job to the users of `ftray.job_submission`. They have Ray's names and fields.

Role: pure.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from ftray.base.pickled_names import stable_name


@stable_name
class JobStatus(enum.StrEnum):
    """The state of a job."""

    PENDING = "PENDING"
    """The job waits for resources or for its runtime environment."""
    RUNNING = "RUNNING"
    STOPPED = "STOPPED"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"

    def is_terminal(self) -> bool:
        """Whether the status is final."""
        return self not in (JobStatus.PENDING, JobStatus.RUNNING)


@stable_name
class JobType(enum.StrEnum):
    """Whether a job was submitted, or is a driver that connected by itself."""

    SUBMISSION = "SUBMISSION"
    DRIVER = "DRIVER"
    """A program that called `ftray.init()` without having been submitted."""


@stable_name
class JobErrorType(enum.StrEnum):
    """The values of `error_type`."""

    RUNTIME_ENV_SETUP_FAILURE = "RUNTIME_ENV_SETUP_FAILURE"
    JOB_SUPERVISOR_ACTOR_START_FAILURE = "JOB_SUPERVISOR_ACTOR_START_FAILURE"
    JOB_SUPERVISOR_ACTOR_UNSCHEDULABLE = "JOB_SUPERVISOR_ACTOR_UNSCHEDULABLE"
    JOB_SUPERVISOR_ACTOR_DIED = "JOB_SUPERVISOR_ACTOR_DIED"
    JOB_ENTRYPOINT_COMMAND_START_ERROR = "JOB_ENTRYPOINT_COMMAND_START_ERROR"
    JOB_ENTRYPOINT_COMMAND_ERROR = "JOB_ENTRYPOINT_COMMAND_ERROR"


@stable_name
@dataclass
class DriverInfo:
    """The job id, the node's address and the process id of a job's driver."""

    id: str
    """The driver's job id, in hexadecimal."""
    node_ip_address: str
    pid: str


@stable_name
@dataclass
class JobInfo:
    """A job's status and what was submitted. Times are milliseconds since the epoch."""

    status: JobStatus
    entrypoint: str
    message: str | None = None
    error_type: str | None = None
    start_time: int | None = None
    end_time: int | None = None
    metadata: dict[str, str] | None = None
    runtime_env: dict[str, Any] | None = None
    entrypoint_num_cpus: float | None = None
    entrypoint_num_gpus: float | None = None
    entrypoint_memory: float | None = None
    entrypoint_resources: dict[str, float] | None = None
    driver_agent_http_address: str | None = None
    driver_node_id: str | None = None
    driver_exit_code: int | None = None
    """Negative for a signal."""


@stable_name
@dataclass(kw_only=True)
class JobDetails(JobInfo):
    """`JobInfo` with the job's identity."""

    type: JobType
    job_id: str | None = None
    """The job id of the latest driver; None until the entrypoint calls `ftray.init()`."""
    submission_id: str | None = None
    driver_info: DriverInfo | None = None
    restarts: int = 0
    max_restarts: int = 0
    job_ids: list[str] = field(default_factory=list)
    """The job ids of all the job's drivers."""
    cost: Mapping[str, float] | None = None
    """`useful_s`, `repeated_s` and `waiting_s` (for machines) of all its drivers; None if the history has none."""
    submitter_user: str | None = None
    """The user who submitted the job, as stated by the client. Nothing verifies it."""
    submitter_host: str | None = None
    """The name of that user's machine, as stated by the client."""

    def model_dump(self) -> dict[str, Any]:
        """The fields as a dictionary, as with Ray's pydantic model."""
        return asdict(self)

    dict = model_dump
