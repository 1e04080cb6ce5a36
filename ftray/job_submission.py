"""Submits programs to a cluster as jobs, as `ray.job_submission` does. See docs/jobs.md."""

from __future__ import annotations

from ftray.operations.jobs.client import JobRequestError, JobSubmissionClient
from ftray.operations.jobs.details import DriverInfo, JobDetails, JobErrorType, JobInfo, JobStatus, JobType

__all__ = [
    "DriverInfo", "JobDetails", "JobErrorType", "JobInfo", "JobRequestError", "JobStatus", "JobSubmissionClient",
    "JobType",
]  # fmt: skip
