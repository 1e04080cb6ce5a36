"""The task stream: what each worker has done, as spans of time that are merged to the width of a screen.

Role: pure. Runs come from the owners' reports, which outlive killed workers and say which attempts count. Waits,
fetches and unfinished runs come from the workers. Each node merges its part, and the reader merges the nodes'.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from math import inf
from operator import attrgetter

import msgspec

from ftray.base.wire.task_records import Rows
from ftray.base.wire.task_reports import RECONSTRUCTED, RETRIED

RUNNING, REPEATED, LOST, WAITING, FETCHING = KINDS = "running", "repeated", "lost", "waiting", "fetching"
"""In the order of drawing: a span of a later kind covers a part or all of a run."""
COLUMNS = 500
"""Gaps shorter than this fraction of the whole period are closed."""
SEPARATE_COLUMNS = 3
"""A span of this width stays separate from its neighbours, unless they overlap."""
_start = attrgetter("start_s")
_end = attrgetter("end_s")


class Span(msgspec.Struct, array_like=True, gc=False):
    """`count` activities that took `busy_s` together. The name and the task are empty unless they share them."""

    start_s: float
    end_s: float
    busy_s: float
    count: int
    name: str
    task_id: str
    function: str = ""
    """Gives the span its colour. Where several functions are too close to tell apart, it is one of them."""


Key = tuple[str, int, str]
"""Node id, process id and kind."""


class NodeStream(msgspec.Struct):
    """A raylet's answer to `task_stream`. It has the tasks that its processes own, wherever they ran."""

    spans: list[tuple[Key, list[Span]]]
    silent: list[str]
    cut_short: list[tuple[str, float]] = []
    """As in `NodeTasks`."""


def merged(spans: list[Span], column_s: float) -> list[Span]:
    """Sorts and changes the given spans."""
    spans.sort(key=_start)
    found: list[Span] = []
    last = None
    last_is_open = False
    separate_s = column_s * SEPARATE_COLUMNS
    for span in spans:
        is_open = span.count > 1 or span.busy_s < separate_s
        if last is not None and span.function != last.function and last.end_s - last.start_s >= separate_s:
            last_is_open = False  # It is wide enough to show its own colour.
        if last is None or span.start_s - last.end_s >= (column_s if is_open and last_is_open else -column_s):
            found.append(span)
            last = span
            last_is_open = is_open
            continue
        if span.end_s > last.end_s:
            last.end_s = span.end_s
        if span.busy_s > last.busy_s:
            last.function = span.function
        last.busy_s += span.busy_s
        last.count += span.count
        if span.name != last.name:
            last.name = ""
        if span.task_id != last.task_id:
            last.task_id = ""
    return found


class Stream:
    """Collects the spans between `since_s` and `until_s`. The runs of the jobs in `redone` are repeated work."""

    def __init__(self, since_s: float, until_s: float = inf, redone: Iterable[str] = ()) -> None:
        self._redone = set(redone)
        self.since_s = since_s
        self._until_s = until_s
        self.spans: defaultdict[Key, list[Span]] = defaultdict(list)

    def add(self, key: Key, start_s: float, end_s: float, name: str, task_id: str, function: str = "") -> None:
        if end_s >= self.since_s and start_s <= self._until_s:
            shown = max(start_s, self.since_s), min(end_s, self._until_s)
            self.spans[key].append(Span(*shown, end_s - start_s, 1, name, task_id, function or name))

    def add_rows(self, rows: Rows) -> None:
        for tasks in rows.finished(self.since_s):
            lanes = [((at.node_id or "", at.pid or 0, RUNNING), name, function) for name, function, at in tasks.kinds]
            is_redone = tasks.owner.job_id in self._redone
            for kind, task_id, end_s, work_us in zip(tasks.kind_indices, tasks.task_ids, tasks.ended_s, tasks.work_us):
                key, name, function = lanes[kind]
                self.add(key, end_s - work_us / 1e6, end_s, name, task_id.hex(), function)
                if is_redone:
                    self.add((*key[:2], REPEATED), end_s - work_us / 1e6, end_s, name, task_id.hex(), function)
        for row in rows.failed():
            if row.start_time_ms and row.end_time_ms:
                key = row.node_id or "", row.worker_pid or 0, LOST
                self.add(key, row.start_time_ms / 1e3, row.end_time_ms / 1e3, row.name, row.task_id)
        for each in rows.attempts():
            key = each.node_id, each.worker_pid, REPEATED if each.outcome in (RETRIED, RECONSTRUCTED) else LOST
            self.add(key, each.start_time_ms / 1e3, each.end_time_ms / 1e3, each.name, each.task_id)

    def period(self) -> tuple[float, float]:
        """The given period if it has an end. Otherwise from the first start to the last end; zeros without spans."""
        if self._until_s < inf:
            return self.since_s, self._until_s
        lists = [each for each in self.spans.values() if each]
        start_s = min((min(map(_start, each)) for each in lists), default=0.0)
        return start_s, max((max(map(_end, each)) for each in lists), default=0.0)

    def merge(self) -> list[tuple[Key, list[Span]]]:
        start_s, end_s = self.period()
        return [(key, merged(each, (end_s - start_s) / COLUMNS)) for key, each in self.spans.items() if each and key[1]]
