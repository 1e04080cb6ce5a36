"""Records the workers that crash, or are killed for lack of memory, in the history."""

from __future__ import annotations

from ftray.base import system
from ftray.base.ids import short
from ftray.gcs.history.events import NAME_CHARS_MAX, Error, Event, clip, worker_fault
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.raylet.base.clients import Client, KillCause
from ftray.raylet.base.history import HistoryWriter
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.workers.exit_records import ExitRecords, describe_exit

EXIT_STATUS_WAIT_MS = 1_000
STDERR_CHARS_MAX = 1_000


class WorkerFaults:
    def __init__(self, node_id: bytes, status: NodeStatus, exits: ExitRecords, history: HistoryWriter) -> None:
        self._node_id = node_id
        self._status = status
        self._exits = exits
        self._history = history

    def on_worker_gone(self, worker: Client, activity: str) -> None:
        out_of_memory = worker.kill_cause is KillCause.MEMORY
        exited = worker.exit_reason is not None and not worker.exit_code
        intended = worker.kill_cause in (KillCause.ROUTINE, KillCause.USER)
        if not out_of_memory and (exited or intended or self._status.ending_workers):
            return
        now_s = system.wall_time()

        def record(cause: DeathCauseRecord | None) -> None:
            cause = cause or DeathCauseRecord()
            how = "was killed for lack of memory" if out_of_memory else describe_exit(cause)
            doing = f" while running {clip(activity, NAME_CHARS_MAX)}" if activity else ""
            details = cause.reason if out_of_memory else "\n".join(cause.stderr_tail)
            kind = "OutOfMemoryError" if out_of_memory else "WorkerCrashedError"
            self._history.record(
                Event(
                    now_s,
                    "worker_out_of_memory" if out_of_memory else "worker_crashed",
                    f"worker pid {worker.pid} on node {short(self._node_id)} {how}{doing}",
                    worker_fault(worker.worker_id),
                    self._node_id,
                    worker.worker_id,
                    worker.job_id,
                    error=Error.clipped(kind, how, details, STDERR_CHARS_MAX),
                )
            )

        self._exits.wait(worker.worker_id, EXIT_STATUS_WAIT_MS, record)
