"""Checks that a watcher receives every change once and in order, also across resumptions.

Role: pure, one pass. The *log* is the true sequence of changes; a *stream* is what one watcher received.

Rules
- From its start, a stream has exactly the log's changes to the watched keys, in order. Changes to different keys may
  share a revision.
- A resumed watch names the revision up to which it is current. That may be above its last change, if no watched key
  changed in between.
- A snapshot stands for all changes up to its revision, and must match the log.

After a problem the check continues from the stream's position, so that each fault is reported once.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from ftray.chaos.checkers.exactly_once import shown
from ftray.chaos.checkers.history import HistoryError, Value, counted, frozen


class MalformedLogError(HistoryError):
    """The log to check streams against goes back, or changes a key twice in one revision: record it at the source."""


@dataclass(frozen=True, slots=True)
class Change:
    """A key has a new value; None if it was deleted."""

    revision: int
    key: Value
    value: Value

    def __str__(self) -> str:
        what = "deleted" if self.value is None else f"= {self.value!r}"
        return f"revision {self.revision} ({self.key!r} {what})"


@dataclass(frozen=True, slots=True)
class Resumed:
    """The watch was reopened for changes after this revision."""

    after: int


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All watched keys at a revision. `items` has them with their values."""

    revision: int
    items: Mapping[Value, Value] = field(default_factory=dict)


type Told = Change | Resumed | Snapshot


@dataclass(frozen=True, slots=True)
class StreamReport:
    """The result of checking a stream or a log. `str()` formats it."""

    name: str
    changes: int
    resumptions: int
    snapshots: int
    problems: tuple[str, ...]

    @property
    def ok(self) -> bool:
        """Whether no problem was found."""
        return not self.problems

    def __str__(self) -> str:
        counts = [counted(self.changes, "change")]
        if self.resumptions > 0:
            counts.append(counted(self.resumptions, "resumption"))
        if self.snapshots > 0:
            counts.append(counted(self.snapshots, "snapshot"))
        head = f"{self.name} ({', '.join(counts)})"
        return f"in order: {head}" if self.ok else "\n".join([f"not in order: {head}", *shown(self.problems)])


def check_log(log: Iterable[Change]) -> StreamReport:
    """Whether each revision of a log is the last one plus one, or the same with another key."""
    problems = []
    count = 0
    keys: set[Value] = set()
    last: Change | None = None
    for each in log:
        count += 1
        if last is not None and each.revision != last.revision:
            if each.revision < last.revision:
                problems.append(f"{each} comes after {last}: the log goes back")
            elif each.revision > last.revision + 1:
                missing = counted(each.revision - last.revision - 1, "revision")
                problems.append(f"{each} comes after {last}: lost between them: {missing}")
            keys = set()
        if each.key in keys:
            problems.append(f"{each} comes after another change of that key in the same revision")
        keys.add(each.key)
        last = each
    return StreamReport("log", count, 0, 0, tuple(problems))


def check_stream(
    log: Sequence[Change],
    stream: Iterable[Told],
    *,
    name: str = "stream",
    keys: Container[Value] | None = None,
    since: int = 0,
    until: int | None = None,
    initial: Mapping[Value, Value] | None = None,
) -> StreamReport:
    """Checks a watcher's stream against the log.

    - `name`: what the report calls the stream.
    - `keys`: the watched keys; None means all.
    - `since`: the revision after which the watch started.
    - `until`: the revision up to which the stream must be complete; None allows a missing tail.
    - `initial`: the state before the log, if streams have snapshots.

    Raises MalformedLogError.
    """
    check = _Check([each for each in log if keys is None or each.key in keys], keys, since, initial or {})
    for each in stream:
        if isinstance(each, Change):
            check.change(each)
        elif isinstance(each, Resumed):
            check.resumed(each)
        else:
            check.snapshot(each)
    if until is not None:
        check.lost_before(
            check.after(until), f"it ended at revision {check.seen}, and should have continued to {until}"
        )
    return StreamReport(name, check.changes, check.resumptions, check.snapshots, tuple(check.problems))


class _Check:
    """One pass over a stream."""

    def __init__(
        self, log: list[Change], keys: Container[Value] | None, since: int, initial: Mapping[Value, Value]
    ) -> None:
        self.log = log
        self.revisions = [each.revision for each in log]
        self.places = {(each.revision, each.key): place for place, each in enumerate(log)}
        if self.revisions != sorted(self.revisions) or len(self.places) != len(log):
            raise MalformedLogError("the log goes back, or changes a key twice in one revision; see check_log")
        self.keys = keys
        self.initial = {key: value for key, value in initial.items() if keys is None or key in keys}
        self.items = dict(self.initial)
        self.applied = 0
        """How many changes of the log are in `items`."""
        self.seen = since
        self.next = self.after(since)
        """The index of the next expected change."""
        self.changes = self.resumptions = self.snapshots = 0
        self.problems: list[str] = []

    def after(self, revision: int) -> int:
        """The index of the first change after a revision."""
        return bisect_right(self.revisions, revision)

    def change(self, each: Change) -> None:
        self.changes += 1
        place = self.places.get((each.revision, each.key))
        if self.keys is not None and each.key not in self.keys:
            self.problems.append(f"the watcher received {each}, which it does not watch")
        elif place is None:
            self.problems.append(f"the watcher received {each}, which is not in the log")
        elif place < self.next:
            # Skipped by a snapshot or already received: either way it is in the past.
            self.problems.append(
                f"the watcher received {each} when it was at revision {self.seen}: the event is a duplicate, or out "
                "of order"
            )
        else:
            if self.log[place].value != each.value:
                self.problems.append(f"the watcher received {each}, but the log has {self.log[place]}")
            self.lost_before(place, f"then came {each}")
            self.next = place + 1
            self.seen = each.revision

    def resumed(self, each: Resumed) -> None:
        self.resumptions += 1
        place = self.after(each.after)
        if place < self.next:
            repeated = self.next - place
            self.problems.append(
                f"it resumed after revision {each.after}, but had received up to {self.seen}: "
                f"{counted(repeated, 'change')} would come twice"
            )
        self.lost_before(place, f"then it resumed after revision {each.after}")
        self.next = place
        self.seen = each.after

    def snapshot(self, each: Snapshot) -> None:
        self.snapshots += 1
        place = self.after(each.revision)
        if each.revision < self.seen:
            self.problems.append(f"it got a snapshot of revision {each.revision} when it was at {self.seen} already")
        if place < self.applied:
            self.items = dict(self.initial)
            self.applied = 0
        for change in self.log[self.applied : place]:
            if change.value is None:
                self.items.pop(change.key, None)
            else:
                self.items[change.key] = change.value
        self.applied = place
        given = {frozen(key): frozen(value) for key, value in each.items.items() if value is not None}
        for key in [*self.items, *(key for key in given if key not in self.items)]:
            if self.items.get(key) != given.get(key):
                self.problems.append(
                    f"in the snapshot of revision {each.revision}, {key!r} is {given.get(key)!r}, "
                    f"and by the log {self.items.get(key)!r}"
                )
        self.next = place
        self.seen = each.revision

    def lost_before(self, place: int, context: str) -> None:
        """Reports the changes that the stream skipped before this index."""
        lost = self.log[self.next : place]
        if lost:
            more = f" and {len(lost) - 3} more" if len(lost) > 3 else ""
            self.problems.append(f"the watcher missed {', '.join(map(str, lost[:3]))}{more}; {context}")
