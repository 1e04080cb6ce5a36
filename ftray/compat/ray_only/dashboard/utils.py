"""Finds the dashboard of a cluster."""

from __future__ import annotations

from ftray.job_submission import JobSubmissionClient


def get_address_for_submission_client(address: str | None) -> str:
    """The URL that a `JobSubmissionClient` with this address uses. Raises that client's errors."""
    return JobSubmissionClient(address).get_address()
