"""The client of the jobs API."""

from __future__ import annotations

from ftray.job_submission import JobDetails, JobStatus, JobSubmissionClient

__all__ = ["JobDetails", "JobStatus", "JobSubmissionClient"]
