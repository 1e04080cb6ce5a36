"""The error for a lost object counts the runs of its task, not its attempt numbers."""

from __future__ import annotations

from ftray.exceptions import ObjectReconstructionFailedError, ObjectReconstructionFailedMaxAttemptsExceededError
from ftray.owner.lineage.errors import retry_error
from ftray.owner.tasks.records import FunctionInfo, TaskRecord


def _error(**fields):
    task = TaskRecord(bytes(16), FunctionInfo(b"f", "work"), num_returns=1, retries_left=0, **fields)
    return retry_error(bytes(20), task.for_lineage(()), b"node", "its node is dead")


def test_an_attempt_that_never_started_is_no_run():
    error = _error(last_attempt=1, unstarted=1)
    assert type(error) is ObjectReconstructionFailedError
    assert "max_retries is 0" in str(error)


def test_a_task_that_has_used_its_retries_reports_its_runs():
    error = _error(last_attempt=2, unstarted=1)
    assert type(error) is ObjectReconstructionFailedMaxAttemptsExceededError
    assert "has run 2 times" in str(error)
