"""Logs the errors of this process's tasks and calls that nobody reads.

Role: shell around `tasks/unread_errors.py`, under the runtime's lock. A task that succeeds never gets here. A
worker's log reaches the driver as its other output does. A worker outlives its driver, so it tells its raylet of its
first failure, and is asked for the remaining reports when the driver exits.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable

from ftray.base.backoff import Backoff
from ftray.base.serialization.errors import describe_error
from ftray.base.wire.text import one_line
from ftray.gcs.history.events import NAME_CHARS_MAX, clip
from ftray.owner.references.table import Entry
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.unread_errors import Failure, Reports, UnreadErrors

log = logging.getLogger("ftray.worker")

RAY_VARIABLE = "RAY_IGNORE_UNHANDLED_ERRORS"
DETAILS_CHARS_MAX = 4_000
COUNT_MS = Backoff(1_000.0, 600_000.0)
"""The growing pause before the counts of repeats are logged."""


class ErrorReports:
    def __init__(self, runtime: Runtime, raylet: RayletClient) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self.unread = UnreadErrors(self._report)
        self._reports = Reports()
        self._pause_ms = COUNT_MS.first
        self._is_counting = False

    def add(self, failure: Failure, entries: Iterable[Entry]) -> None:
        """Records a failure that can be read through these objects. Call it before they wake their waiters."""
        runtime = self._runtime
        if runtime.closed or not runtime.config.report_unread_errors:
            return
        if not failure.is_handled:
            self._raylet.note_exit_reports()
        self.unread.hold(failure, entries)

    def close(self, job_ends: bool) -> None:
        """Logs the remaining reports, because this process or its job ends."""
        is_durable = self._runtime.features.logs_calls()

        def survives(entry: Entry) -> bool:
            """A successor keeps what others hold, and a durable actor's state keeps its references."""
            is_shared = bool(entry.borrowers or entry.handoffs or entry.contained or entry.pinned)
            return not job_ends and (is_shared or is_durable)

        if self.unread.held:
            self._runtime.process_releases()
            self.unread.report_held(survives)
        self._log_counts()

    def on_driver_exit(self) -> None:
        if self._runtime.detached:  # It may yet read what it holds.
            self._runtime.process_releases()
            self._log_counts()
        else:
            self.close(job_ends=True)

    def _report(self, failure: Failure) -> None:
        if os.environ.get(RAY_VARIABLE) == "1":
            return
        type_name, message, traceback = describe_error(failure.error)
        details = clip(traceback or f"{type_name}: {message}", DETAILS_CHARS_MAX)
        headline = one_line(clip(message))
        if text := self._reports.add(clip(failure.name, NAME_CHARS_MAX), clip(type_name), headline, details):
            log.error("%s", text)
        elif not self._is_counting:
            self._is_counting = True
            self._runtime.reactor.call_later(self._pause_ms, self._log_counts)
            self._pause_ms = COUNT_MS.after(self._pause_ms)

    def _log_counts(self) -> None:
        self._is_counting = False
        for line in self._reports.take_counts():
            log.error("%s", line)
