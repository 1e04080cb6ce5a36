"""Records this process's metrics, and reports the changes to its raylet.

Role: shell. `recorder` exists before a session starts, and keeps what is recorded until one does. A change is reported
at once, unless a report was sent within `PERIOD_MS`. A process that records nothing has no timer.

Rule: reporting never takes the recorder's lock. It runs under the runtime's lock, which a signal handler may want
while its thread holds the recorder's.

Rejected: raylets that only poll their processes (a crash would lose everything since the last scrape).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from math import inf, isfinite

from ftray.base import system
from ftray.base.wire.messages import ClientReply, FlushMetrics, ReportMetrics
from ftray.base.wire.metrics import DROPPED, Descriptor, Labels, SampleBudget, Series, encode_report
from ftray.base.wire.reactor import Alarm, Link
from ftray.base.wire.router import Router
from ftray.owner.shell.runtime.state import Runtime

PERIOD_MS = 1_000.0
TEXT_CHARS_MAX = 1_000
"""Longer descriptions, tag keys and tag values are truncated."""


class _Cell:
    """One series. Recording threads write `values`, and reports write `reported`."""

    __slots__ = ("labels", "metric", "reported", "values")

    def __init__(self, metric: Descriptor, labels: Labels) -> None:
        self.metric = metric._replace(description=_encodable(metric.description))
        self.labels = tuple(sorted((_encodable(key), _encodable(value)) for key, value in labels))
        self.values = [0.0] * metric.size
        self.reported = [0.0] * metric.size


class Recorder:
    """The series of one process."""

    def __init__(self) -> None:
        self._lock = system.RLock()  # reentrant for finalisers and signal handlers
        self._cells: dict[tuple[Descriptor, Labels], _Cell] = {}
        self._budget = SampleBudget()
        self.changed: dict[_Cell, None] = {}
        self.on_change: Callable[[], None] | None = None
        """Called once, at the next change."""

    def record(self, metric: Descriptor, labels: Labels, value: float) -> None:
        """Increments a counter, sets a gauge, or adds an observation to a histogram. From any thread."""
        with self._lock:
            cell = self._cells.get((metric, labels))
            if cell is None:
                if not self._budget.take(metric):
                    self.count(DROPPED)
                    return
                cell = self._cells[metric, labels] = _Cell(metric, labels)
            kind = metric.kind
            values = cell.values
            if kind == "counter":
                values[0] += value
            elif kind == "gauge":
                values[0] = value
            elif isfinite(value):
                values[bisect_left(metric.boundaries, value)] += 1
                values[-1] += value
            else:  # It is left out of the sum, which would never recover.
                values[0 if value < 0 else -2] += 1
        self._mark(cell)

    def count(self, metric: Descriptor) -> None:
        """Increments one of the runtime's own counters. Each is protected by a lock that its callers hold."""
        cell = self._cells.get((metric, ()))
        if cell is None:
            cell = self._cells[metric, ()] = _Cell(metric, ())
        cell.values[0] += 1
        self._mark(cell)

    def _mark(self, cell: _Cell) -> None:
        self.changed[cell] = None
        if (on_change := self.on_change) is not None:
            self.on_change = None
            on_change()

    def take_changes(self) -> list[Series]:
        """The series that have changed since the last call. Under the runtime's lock."""
        changes = []
        for _ in range(len(self.changed)):
            cell, _ = self.changed.popitem()
            before, cell.reported = cell.reported, cell.values[:]
            values = cell.reported
            if cell.metric.kind != "gauge":
                values = [new - old if new != old else 0.0 for new, old in zip(values, before)]
            changes.append(Series(cell.metric, cell.labels, values))
        return changes[::-1]

    def reset(self) -> None:
        """Starts afresh in a forked child, where another thread may have held the lock."""
        Recorder.__init__(self)


recorder = system.process_local(Recorder)


def send_report(raylet: Link | None) -> None:
    """Queues a report, if anything has changed. Under the runtime's lock."""
    if recorder.changed and raylet is not None and not raylet.closed:
        raylet.send(ReportMetrics(), encode_report(recorder.take_changes()))


class Reporter:
    """Schedules the reports of one session. `raylet` returns the link, once the raylet takes reports."""

    def __init__(self, runtime: Runtime, router: Router[()], raylet: Callable[[], Link | None]) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._sent_ms = -inf
        self._alarm = Alarm(runtime.reactor, self._report)
        router.register(FlushMetrics, self._on_flush)
        recorder.on_change = self._on_change
        if recorder.changed:
            self._schedule(PERIOD_MS)

    def _on_flush(self, message: FlushMetrics) -> None:
        if (link := self._raylet()) is not None:
            send_report(link)
            link.send(ClientReply(message.request))

    def _on_change(self) -> None:
        if not self._runtime.run_in_loop(self._wake):
            recorder.on_change = self._on_change

    def _wake(self) -> None:
        with self._runtime.lock:
            self._schedule(max(0.0, self._sent_ms + PERIOD_MS - self._runtime.reactor.now_ms()))

    def _schedule(self, delay_ms: float) -> None:
        if not self._runtime.closed:
            self._alarm.set(delay_ms)

    def _report(self) -> None:
        link = self._raylet()
        if link is None:
            self._schedule(PERIOD_MS)
            return
        self._sent_ms = self._runtime.reactor.now_ms()
        recorder.on_change = self._on_change  # first, so that no change goes unnoticed
        send_report(link)


def _encodable(text: str) -> str:
    return text[:TEXT_CHARS_MAX].encode("utf-8", "backslashreplace").decode()
