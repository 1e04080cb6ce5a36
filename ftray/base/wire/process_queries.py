"""The queries that a raylet sends to its drivers and workers (`worker/diagnostics/introspection.py`).

Role: pure data. `queries.py` has the rules. The queries about waits are in `wait_queries.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import json

from ftray.base.wire.queries import ROWS_DEFAULT, Count, HexId, ProcessQuery
from ftray.base.wire.task_reports import ProcessTasks, TaskQuery

if TYPE_CHECKING:
    from ftray.base.wire import query_answers as answers  # noqa: F401


class ListReferences(ProcessQuery["answers.References"]):
    """The objects that the process knows, largest first, with the reasons for holding each; and totals."""

    what = "references"
    limit: Count = ROWS_DEFAULT
    prefix: str = ""
    """Selects the objects whose ids start with this."""
    inline: bool = True
    """False leaves out the values that are in no store."""


class ListPending(ProcessQuery["answers.Pending"]):
    """The tasks and actor calls of this owner that have not ended, and what each waits for."""

    what = "pending"
    limit: Count = ROWS_DEFAULT


class ListOwnedTasks(TaskQuery, ProcessQuery[ProcessTasks]):
    """The process first reports its ended tasks. Its raylet passes the answer on undecoded."""

    what = "tasks"

    @classmethod
    def decode_answer(cls, payload: bytes) -> ProcessTasks:
        return json.decode(payload, type=ProcessTasks)


class CancelOwnedTask(ProcessQuery["answers.Cancellation"]):
    """Cancels a task and its children, if the process owns it."""

    what = "cancel"
    task_id: HexId
    force: bool = False


class GetThreads(ProcessQuery["answers.Threads"]):
    what = "stack"
    limit: Count = ROWS_DEFAULT


class ListEvents(ProcessQuery["answers.Events"]):
    """A worker's recent task events."""

    what = "events"
    limit: Count = ROWS_DEFAULT


class ListSpans(ProcessQuery["answers.Spans"]):
    """A worker's waits, fetches and unfinished runs since a Unix time."""

    what = "spans"
    since_s: float


class GetRunning(ProcessQuery["answers.Running"]):
    what = "running"


class GetIdleness(ProcessQuery["answers.Idleness"]):
    what = "idle"


class ReportTaskUsage(ProcessQuery["answers.LoneTask"]):
    """The worker first reports all its readings of CPU time and memory."""

    what = "usage"


class AllowProfiling(ProcessQuery["answers.Activity"]):
    """Lets the node's py-spy read a driver."""

    what = "allow_profiling"


class ReleaseIdleLeases(ProcessQuery["answers.Activity"]):
    """An owner returns its idle leases, before free resources are reported."""

    what = "settle"
