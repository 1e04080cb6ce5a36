"""This node's parts of the records of jobs (`wire/task_records.py`), which stay after their owners have exited.

Role: pure. Rows are bounded for all jobs together, and the oldest go first. Every change has a number, by which each
head follows the store at its own speed. A head that falls behind skips the rows that are gone.
"""

from __future__ import annotations

import contextlib
from collections import Counter, deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from itertools import takewhile

import msgspec

from ftray.base.wire.task_records import (
    FRAME_BYTES,
    ROW_KINDS,
    Kind,
    Pace,
    Piece,
    Rows,
    Stage,
    Summary,
    add_rows,
    combined,
)
from ftray.base.wire.task_reports import (
    CANCELLED,
    FAILED,
    FINISHED_FACTOR,
    NAMES_MAX,
    OTHER_NAMES,
    PENDING_NODE_ASSIGNMENT,
    CountRows,
    Counts,
    FinishedTasks,
    TaskReport,
    TaskRow,
    add_count,
    cancelled_row,
    count_rows,
)

PARTS_MAX = 2_000
"""Beyond this, the counts of the oldest parts without owners are merged, and no longer belong to a job."""
_encode = msgspec.msgpack.encode


class _Part(msgspec.Struct, eq=False):
    job_id: str
    by_owner: dict[bytes, CountRows] = {}
    of_exited: Counts = msgspec.field(default_factory=Counter)
    stages: dict[str, Stage] = {}
    ends: Counter[Kind] = msgspec.field(default_factory=Counter)
    """The length of each log."""
    dropped: dict[str, int] = {}
    change: int = 0
    changed_s: float = 0.0
    encoded: Piece | None = None
    """The summary, if it has not changed since a head got it."""

    def counts(self, without: Container[bytes] = ()) -> CountRows:
        owners = (row for owner_id, rows in self.by_owner.items() if owner_id not in without for row in rows)
        return [*count_rows(self.of_exited), *owners]

    def add_times(self, function: str, count: int, wall_us: int, now_s: float) -> None:
        has_room = function in self.stages or len(self.stages) < NAMES_MAX
        self.stages.setdefault(function if has_room else OTHER_NAMES, Stage()).add(count, wall_us, now_s)

    def piece(self, kind: Kind, count: int, data: bytes) -> Piece:
        piece = Piece(self.job_id, kind, self.ends[kind], count, self.changed_s, data)
        self.ends[kind] += FRAME_BYTES + len(data)
        return piece

    def summary(self) -> Piece:
        if self.encoded is None:
            counts: Counts = Counter()
            add_rows(counts, self.counts(), {})
            summary = Summary(self.changed_s, count_rows(counts), self.stages, self.dropped, bool(self.by_owner))
            self.encoded = self.piece("summary", 0, _encode(summary))
        return self.encoded


class TaskStore:
    """`rows_max()` is the setting `task_events_max`, which a node learns when it joins its cluster."""

    def __init__(self, rows_max: Callable[[], int]) -> None:
        self._rows_max = rows_max
        self._pieces: dict[Kind, deque[tuple[int, Piece]]] = {kind: deque() for kind in ROW_KINDS}
        """Each with the number of its change."""
        self._row_counts: Counter[Kind] = Counter()
        self._parts: dict[str, _Part] = {}
        """In the order of their last changes."""
        self._merged = _Part("")
        self._changes = 0
        self._unfinished: dict[bytes, dict[str, msgspec.Raw]] = {}
        """By owner and task id, the rows to add if the owner goes without reporting these tasks."""

    def on_report(self, job_id: str, owner_id: bytes, report: TaskReport, now_s: float) -> None:
        part = self._parts.get(job_id) or _Part(job_id)
        part.changed_s = now_s
        part.by_owner[owner_id] = report.counts
        self._on_changed(part)
        if unfinished := self._unfinished.get(owner_id):
            for task_id in _ended_ids(report):
                unfinished.pop(task_id, None)
        for function, (count, wall_us) in report.times.items():
            part.add_times(function, count, wall_us, now_s)
        failed = [row for row in report.failed if row.state == FAILED]
        first = [] if part.ends["first"] else [row for row in failed if row.error_type != "TASK_CANCELLED"][:1]
        by_kind: dict[Kind, Collection[object]] = {
            "first": first,
            "failed": [row for row in failed if not first or row is not first[0]],
            "cancelled": [row for row in report.failed if row.state != FAILED],
            "attempts": report.attempts,
        }
        for kind, rows in by_kind.items():
            if rows:
                self._append(part.piece(kind, len(rows), _encode(rows)))
        if report.finished_count:
            self._append(part.piece("finished", report.finished_count, report.finished))
        if len(self._parts) > PARTS_MAX:
            self._merge_oldest()

    def on_owner_ending(self, owner_id: bytes, unfinished: Iterable[TaskRow], now_s: float) -> None:
        """Takes the tasks of an owner that is about to be killed. It may still finish some."""
        self._unfinished[owner_id] = {x.task_id: msgspec.Raw(_encode(cancelled_row(x, now_s))) for x in unfinished}

    def on_owner_gone(self, job_id: str, owner_id: bytes, now_s: float) -> None:
        """The tasks that a killed owner had not finished have ended with it."""
        rows = list(self._unfinished.pop(owner_id, {}).values())
        if (part := self._parts.get(job_id)) is not None and owner_id in part.by_owner:
            for function, task_type, state, count in part.by_owner.pop(owner_id):
                state = CANCELLED if state == PENDING_NODE_ASSIGNMENT else state
                add_count(part.of_exited, function, task_type, state, count)
            part.changed_s = now_s
            self._on_changed(part)
            if rows:
                self._append(part.piece("cancelled", len(rows), _encode(rows)))

    def _on_changed(self, part: _Part) -> None:
        self._changes += 1
        part.change = self._changes
        part.encoded = None
        self._parts.pop(part.job_id, None)
        self._parts[part.job_id] = part

    def _append(self, piece: Piece) -> None:
        kind = piece.kind
        pieces = self._pieces[kind]
        pieces.append((self._changes, piece))
        self._row_counts[kind] += piece.count
        limit = PARTS_MAX if kind == "first" else self._rows_max() * (FINISHED_FACTOR if kind == "finished" else 1)
        while pieces and self._row_counts[kind] - pieces[0][1].count >= limit:
            _, oldest = pieces.popleft()
            self._row_counts[kind] -= oldest.count
            if (part := self._parts.get(oldest.job_id)) is not None:
                part.dropped[kind] = oldest.offset + 1
                self._on_changed(part)

    def _merge_oldest(self) -> None:
        if (part := next((each for each in self._parts.values() if not each.by_owner), None)) is not None:
            del self._parts[part.job_id]
            for row in part.counts():
                add_count(self._merged.of_exited, *row)
            for function, stage in part.stages.items():
                self._merged.add_times(function, stage.ended, stage.wall_us, stage.last_s)

    # --- readers. Without `job_ids` they cover all jobs ---------------------------------------------------------------

    def rows(self, job_ids: Collection[str] = ()) -> Rows:
        by_kind = self._pieces.items()
        return Rows({kind: [x for _, x in pieces if not job_ids or x.job_id in job_ids] for kind, pieces in by_kind})

    def counts(self, job_ids: Collection[str], without: Container[bytes]) -> Counts:
        """All tasks, except those of the owners in `without`."""
        counts: Counts = Counter()
        for part in self._parts_of(job_ids):
            add_rows(counts, part.counts(without), {})
        return counts

    def paces(self, job_ids: Collection[str], now_s: float) -> dict[str, Pace]:
        return combined((name, x.pace(now_s)) for part in self._parts_of(job_ids) for name, x in part.stages.items())

    def _parts_of(self, job_ids: Collection[str]) -> list[_Part]:
        if job_ids:
            return [self._parts[each] for each in set(job_ids) & self._parts.keys()]
        return [self._merged, *self._parts.values()]

    def following(self, sent: dict[Kind, int], size_bytes_max: float) -> Iterator[Piece]:
        """What has changed after the numbers in `sent`, which are advanced. It ends once the size is exceeded."""
        parts = takewhile(lambda part: part.change > sent.get("summary", 0), reversed(self._parts.values()))
        due: list[tuple[int, Piece]] = [(part.change, part.summary()) for part in parts][::-1]
        for kind, pieces in self._pieces.items():
            due += reversed(_after(pieces, sent.get(kind, 0)))
        for change, piece in due:
            if size_bytes_max <= 0:
                return
            size_bytes_max -= len(piece.data)
            sent[piece.kind] = change
            yield piece


def _ended_ids(report: TaskReport) -> Iterator[str]:
    yield from (row.task_id for row in report.failed)
    with contextlib.suppress(ValueError):
        yield from map(bytes.hex, msgspec.msgpack.decode(report.finished, type=FinishedTasks).task_ids)


def _after(pieces: deque[tuple[int, Piece]], change: int) -> list[tuple[int, Piece]]:
    return list(takewhile(lambda each: each[0] > change, reversed(pieces)))
