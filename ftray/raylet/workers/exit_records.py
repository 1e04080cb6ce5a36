"""Collects causes of process deaths from the closed link, the fork server's report and the last stderr lines.

Role: shell-side bookkeeping, with the reactor's timers. Freeing a dead worker's resources never waits for the cause. A
caller that needs it waits here for a bounded time, and then gets the known part.
"""

from __future__ import annotations

import signal
from collections import OrderedDict
from collections.abc import Callable

from ftray.base.dicts import put_bounded
from ftray.base.wire.internal_errors import EXIT_STATUS, REPORT_PREFIX
from ftray.base.wire.reactor import Reactor, Timer
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.raylet.base.clients import Client
from ftray.raylet.workers.processes import Process
from ftray.store.scoreboard import Scoreboard
from ftray.store.start_marks import read_marks

CAUSES_KEPT = 1_000
MARKS_KEPT = 128

OnCause = Callable[[DeathCauseRecord | None], None]


class ExitRecords:
    """Recent death causes and the queries that wait for them. Under the reactor's lock."""

    def __init__(self, reactor: Reactor, node_id: bytes) -> None:
        self._reactor = reactor
        self._node = node_id.hex()
        self._complete: OrderedDict[bytes, DeathCauseRecord] = OrderedDict()
        self._partial: OrderedDict[bytes, DeathCauseRecord] = OrderedDict()
        self._waiters: dict[bytes, dict[Timer, OnCause]] = {}
        self._scoreboards: dict[bytes, Scoreboard] = {}
        self.start_marks: dict[bytes, dict[int, int]] = {}
        """By the worker of an actor, once its process has ended."""

    def expect_marks(self, worker_id: bytes, scoreboard: Scoreboard) -> None:
        self._scoreboards[worker_id] = scoreboard

    def _keep_marks(self, worker_id: bytes, has_status: bool) -> None:
        """Without an exit status the process may still be starting calls."""
        scoreboard = self._scoreboards.pop(worker_id, None)
        if has_status and scoreboard is not None and (marks := read_marks(scoreboard.replies, worker_id)) is not None:
            put_bounded(self.start_marks, worker_id, marks, MARKS_KEPT)

    def on_link_closed(self, client: Client, what: str, reason: str) -> None:
        """Records a partial cause: the link has closed, but the exit status is unknown."""
        if client.worker_id in self._complete:
            return
        text = client.exit_reason if client.exit_reason is not None else f"its connection was closed ({reason})"
        record = DeathCauseRecord(self._node, client.pid, client.worker_id.hex(), what=what, reason=text)
        put_bounded(self._partial, client.worker_id, record, CAUSES_KEPT)

    def on_reaped(self, process: Process, what: str) -> DeathCauseRecord:
        """Records the full cause, once the exit status is known and all output is read."""
        self._keep_marks(process.worker_id, process.status is not None)
        partial = self._partial.pop(process.worker_id, None)
        status = process.status
        code = status if status is not None and status >= 0 else None
        signum = -status if status is not None and status < 0 else None
        reason = process.kill_reason
        if not reason and code == 0 and partial is not None:
            reason = partial.reason
        elif code == EXIT_STATUS and process.logs and any(x.startswith(REPORT_PREFIX) for x in process.logs.tail):
            reason = f"it has had an internal error; the report is in {process.logs.streams[1].file.path}"
        record = DeathCauseRecord(
            self._node,
            process.pid,
            process.worker_id.hex(),
            code,
            signum,
            what or (partial.what if partial is not None else ""),
            process.stderr_tail(),
            reason,
        )
        put_bounded(self._complete, process.worker_id, record, CAUSES_KEPT)
        for timer, callback in self._waiters.pop(process.worker_id, {}).items():
            timer.cancel()
            callback(record)
        return record

    def get(self, worker_id: bytes) -> DeathCauseRecord | None:
        """The cause as known now, possibly partial."""
        return self._complete.get(worker_id) or self._partial.get(worker_id)

    def wait(self, worker_id: bytes, wait_ms: float, callback: OnCause) -> None:
        """Calls back with the full cause, or after `wait_ms` with the partial one or None."""
        record = self._complete.get(worker_id)
        if record is not None:
            callback(record)
            return

        def on_timeout() -> None:
            waiters = self._waiters[worker_id]
            del waiters[timer]
            if not waiters:
                del self._waiters[worker_id]
            callback(self.get(worker_id))

        timer = self._reactor.call_later(wait_ms, on_timeout)
        self._waiters.setdefault(worker_id, {})[timer] = callback


def describe_exit(record: DeathCauseRecord) -> str:
    """For display: 'was killed by SIGKILL', 'exited with code 1', or 'died'."""
    if record.signal is not None:
        try:
            return f"was killed by {signal.Signals(record.signal).name}"
        except ValueError:
            return f"was killed by signal {record.signal}"
    return f"exited with code {record.exit_code}" if record.exit_code is not None else "died"


def describe_death(record: DeathCauseRecord) -> str:
    """Describes a death, with what the process ran and why it ended."""
    doing = f" while running {record.what}" if record.what else ""
    return f"{describe_exit(record)}{doing}" + (f": {record.reason}" if record.reason else "")
