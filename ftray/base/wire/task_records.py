"""The record of a job's ended tasks, and the answers that are read from it.

Role: pure. The record has one *part* for each node with owners of the job. A part is a summary, and one log of rows for
each kind. Its node keeps it in memory (`raylet/admin/task_store.py`), and each head has a copy on its disk
(`task_copies.py`). Both answer queries with the functions here.

Rule: each kind has its own limit, so that successes never displace failures, and no failure the first one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Annotated, Literal

import msgspec

from ftray.base.wire.task_reports import FINISHED, AttemptRow, CountRows, FinishedTasks, Selection, TaskQuery, TaskRow

Kind = Literal["first", "failed", "attempts", "cancelled", "finished", "summary"]
ROW_KINDS: tuple[Kind, ...] = ("first", "failed", "attempts", "cancelled", "finished")
"""In the order in which they are copied. `first` is the first failed task of a part."""
FRAME_BYTES = 20
"""What a piece takes in its log beyond its data."""
RATE_WINDOW_S = 30.0
RATE_WINDOW_RUNS = 5
"""A rate covers one to two windows, each of which is also as long as this many runs."""
_decode_finished = msgspec.msgpack.Decoder(FinishedTasks).decode
_decode_rows = msgspec.msgpack.Decoder(list[TaskRow]).decode
_decode_attempts = msgspec.msgpack.Decoder(list[AttemptRow]).decode


class Piece(msgspec.Struct, array_like=True, gc=False):
    """The rows of one kind from one report, or a `Summary`, in MessagePack."""

    job_id: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{8}\Z")]
    kind: Kind
    offset: Annotated[int, msgspec.Meta(ge=0, le=1 << 59)]
    """The position of the piece in its log, which is the same in every copy."""
    count: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
    time_s: float
    """When its node got it."""
    data: bytes


class Pace(msgspec.Struct, array_like=True):
    """The run time of a function's ended tasks, when the first began and the last ended, and how many end a second."""

    wall_s: float
    first_s: float
    last_s: float
    rate: float = 0.0


class Stage(msgspec.Struct, array_like=True):
    """The ended tasks of one function in one part."""

    wall_us: int = 0
    ended: int = 0
    first_s: float = 0.0
    last_s: float = 0.0
    marks: list[tuple[float, int]] = []
    """The starts of the rate's windows, each with the tasks that had ended by then."""

    def add(self, count: int, wall_us: int, now_s: float) -> None:
        if not self.marks:
            self.first_s = now_s - wall_us / max(count, 1) / 1e6
            self.marks = [(self.first_s, 0)]
        self.wall_us += wall_us
        self.ended += count
        self.last_s = now_s
        if now_s - self.marks[-1][0] >= self._window_s():
            self.marks = [self.marks[-1], (now_s, self.ended)]

    def _window_s(self) -> float:
        return max(RATE_WINDOW_S, RATE_WINDOW_RUNS * self.wall_us / max(self.ended, 1) / 1e6)

    def pace(self, now_s: float) -> Pace:
        """The rate is 0 if no task has ended within a window."""
        since_s, before = self.marks[0]
        is_moving = since_s < now_s < self.last_s + self._window_s()
        rate = (self.ended - before) / (now_s - since_s) if is_moving else 0.0
        return Pace(self.wall_us / 1e6, self.first_s, self.last_s, rate)


def combined(paces: Iterable[tuple[str, Pace]]) -> dict[str, Pace]:
    """The pace of each function over several parts."""
    found: dict[str, Pace] = {}
    for function, pace in paces:
        if (other := found.get(function)) is not None:
            times = min(pace.first_s, other.first_s), max(pace.last_s, other.last_s)
            pace = Pace(pace.wall_s + other.wall_s, *times, pace.rate + other.rate)
        found[function] = pace
    return found


class Summary(msgspec.Struct):
    """All tasks of a part, also those whose rows are gone. The heads store it, so fields are only added."""

    time_s: float
    counts: CountRows
    """Unfinished tasks are included, as pending."""
    stages: dict[str, Stage]
    dropped: dict[str, int]
    """By kind, the offset below which the node has no rows left."""
    has_owners: bool


class Copy(msgspec.Struct, array_like=True, frozen=True):
    """Names a head's copy of a part, in a query that is to be answered from it."""

    job_id: str
    node_id: str
    node: Literal["answered", "silent", "dead"]
    """A node that has answered has given the summary, and the rows that it still has."""


class Rows:
    """Pieces of any parts, oldest first. They never change, so any thread may read them."""

    def __init__(self, pieces: dict[Kind, list[Piece]]) -> None:
        self._pieces = pieces

    def select(self, query: TaskQuery) -> tuple[list[TaskRow], int]:
        """The first `query.limit` matching failed tasks, as many cancelled and finished ones, and how many match."""
        step = 1 if query.oldest_first else -1
        selections = {kind: Selection(query) for kind in ROW_KINDS if kind != "attempts"}
        for kind, selection in selections.items():
            for piece in self._pieces[kind][::step]:
                if selection.takes_all and not selection.room:
                    selection.total += piece.count
                elif not may_have(piece, query.prefix):
                    continue
                elif kind == "finished":
                    tasks = _decode_finished(piece.data)
                    indices = range(len(tasks.task_ids))[::step]
                    selection.add(indices, tasks.task_ids[::step], tasks.kind_indices[::step], tasks.row)
                else:
                    selection.add_rows(_decode_rows(piece.data)[::step])
        first, failed, cancelled, finished = (each.rows for each in selections.values())
        failed = sorted(failed + first, key=lambda row: step * (row.end_time_ms or 0))[: query.limit]
        return failed + cancelled + finished, sum(each.total for each in selections.values())

    def finished(self, since_s: float = 0.0) -> Iterator[FinishedTasks]:
        return (_decode_finished(each.data) for each in self._pieces["finished"] if each.time_s >= since_s)

    def failed(self) -> Iterator[TaskRow]:
        return (row for each in self._pieces["first"] + self._pieces["failed"] for row in _decode_rows(each.data))

    def attempts(self) -> Iterator[AttemptRow]:
        return (row for each in self._pieces["attempts"] for row in _decode_attempts(each.data))

    def attempts_of(self, task_id: str) -> list[AttemptRow]:
        """The reported attempts of a task, and those that finished it as any other task is finished."""
        found = [row for row in self.attempts() if row.task_id == task_id]
        reported = {row.attempt_number for row in found}
        for row in self.select(TaskQuery(limit=len(found) + 1, prefix=task_id))[0]:
            if row.state == FINISHED and row.attempt_number not in reported:
                site = row.node_id or "", row.worker_id or "", row.worker_pid or 0
                times = row.start_time_ms or 0, row.end_time_ms or 0
                found.append(AttemptRow(task_id, row.name, row.attempt_number, FINISHED, "", *site, *times))
        return found


def may_have(piece: Piece, prefix: str) -> bool:
    """Whether a piece may have a task whose id starts with `prefix`. It is not decoded."""
    if piece.kind != "finished":
        return prefix.encode() in piece.data
    return not prefix.strip("0123456789abcdef") and bytes.fromhex(prefix[: len(prefix) // 2 * 2]) in piece.data


def add_rows(counts: Counter[tuple[str, str, str]], rows: CountRows, renamed: dict[str, str]) -> None:
    """Adds the counts of a part, with some of their states replaced."""
    for function, task_type, state, count in rows:
        counts[function, task_type, renamed.get(state, state)] += count
