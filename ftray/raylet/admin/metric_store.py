"""The metrics that this node's drivers and workers have reported.

Role: logic. Counters and histograms are summed over the processes, so they outlive them. A gauge has a series for each
process, which is kept for `GAUGE_LINGER_MS` after its exit so that a last scrape sees it.

Rule: an update that needs a series over the limits is dropped and counted. Series that have not changed for `STALE_MS`
make room first.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from msgspec import Struct

from ftray.base.wire.metrics import DROPPED, RUNTIME_COUNTERS, Descriptor, Labels, SampleBudget, Series

GAUGE_LINGER_MS = 120_000.0
STALE_MS = 3_600_000.0
EVICTION_PERIOD_MS = 1_000.0

_Key = tuple[Descriptor, Labels, bytes]
"""The metric without its description, the labels, and for a gauge the process."""
_Row = tuple[Descriptor, Labels, list[str], str]
"""The values are text, because JSON has no infinity or NaN. The last field is a gauge's process."""


class _Entry(Struct):
    series: Series
    changed_ms: float = 0.0
    expires_ms: float = inf


class MetricStore:
    def __init__(self) -> None:
        self._own = dict.fromkeys(RUNTIME_COUNTERS, 0.0)
        self._entries: dict[_Key, _Entry] = {}
        self._budget = SampleBudget()
        self._evicted_ms = -inf
        self.reporters: dict[bytes, list[_Entry]] = {}
        """The live processes that have reported, with their gauges."""

    def add(self, worker_id: bytes, report: Iterable[Series], now_ms: float) -> None:
        self.reporters.setdefault(worker_id, [])
        for series in report:
            metric = series.metric
            if len(series.values) != metric.size:
                self._own[DROPPED] += 1
            elif metric in self._own:
                self._own[metric] += series.values[0]
            elif (entry := self._entry(worker_id, series, now_ms)) is None:
                self._own[DROPPED] += 1
            else:
                entry.changed_ms = now_ms
                kept = entry.series
                summed = metric.kind != "gauge"
                kept.values = [old + new for old, new in zip(kept.values, series.values)] if summed else series.values

    def _entry(self, worker_id: bytes, series: Series, now_ms: float) -> _Entry | None:
        metric = series.metric
        gauge = series.metric.kind == "gauge"
        key = (metric._replace(description=""), series.labels, worker_id if gauge else b"")
        if key not in self._entries:
            if not self._budget.take(metric) and not (self._evict(now_ms) and self._budget.take(metric)):
                return None
            self._entries[key] = _Entry(Series(metric, series.labels, [0.0] * metric.size))
            if gauge:
                self.reporters[worker_id].append(self._entries[key])
        return self._entries[key]

    def _evict(self, now_ms: float) -> bool:
        """Drops the gauges of exited processes, and stale sums. False if it has just run, since it scans everything."""
        if now_ms < self._evicted_ms + EVICTION_PERIOD_MS:
            return False
        self._evicted_ms = now_ms
        for key, entry in list(self._entries.items()):
            if entry.expires_ms < inf if key[2] else entry.changed_ms + STALE_MS <= now_ms:
                self._remove(key)
        return True

    def _remove(self, key: _Key) -> None:
        del self._entries[key]
        self._budget.release(key[0])

    def on_process_gone(self, worker_id: bytes, now_ms: float) -> None:
        for entry in self.reporters.pop(worker_id, ()):
            entry.expires_ms = now_ms + GAUGE_LINGER_MS

    def describe(self, now_ms: float) -> dict[str, list[_Row]]:
        """The runtime's counters and the applications' series, oldest first."""
        for key in [key for key, entry in self._entries.items() if entry.expires_ms <= now_ms]:
            self._remove(key)
        return {
            "runtime": [(metric, (), [repr(value)], "") for metric, value in self._own.items()],
            "application": [
                (entry.series.metric, labels, list(map(repr, entry.series.values)), worker_id.hex())
                for (_, labels, worker_id), entry in self._entries.items()
            ],
        }
