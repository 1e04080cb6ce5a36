"""The state of a submitted job."""

from __future__ import annotations

from ftray.job_submission import JobErrorType, JobInfo, JobStatus

__all__ = ["JobErrorType", "JobInfo", "JobStatus"]
