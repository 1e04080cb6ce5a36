"""Checks what the attempts of a task have loaded against what they have saved.

Role: logic. The rules restate docs/reference/spot.md ("Progress inside a task").

Each call of a batch is checked as a task of its own. The values of all its keys count as one value, which is named
after the save that has completed it (`probe.py`). So a mix of keys from different moments was never saved.

An owner counts on one attempt at a time. So if an attempt still counts when its save returns, the values that are later
are its own next ones, and those of attempts that begin afterwards, or count after the save began: "a value replaces the
one before", and a save takes effect at some time between its call and its return. An attempt that has a backup is not
given up: "the first result counts" (docs/reference/recovery.md).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from chaos.programs.records import FaultSummary, ProgressEvent, Violation


def judge_progress(events: Sequence[ProgressEvent], faults: FaultSummary) -> list[Violation]:
    """Checks what each task has loaded against what it has saved. `events` are in the order in which they happened."""
    by_task: dict[str, list[ProgressEvent]] = {}
    for event in events:
        by_task.setdefault(event.task, []).append(event)
    return [violation for each in by_task.values() for violation in _check_task(each, faults)]


def _check_task(events: Sequence[ProgressEvent], faults: FaultSummary) -> Iterator[Violation]:
    began: dict[str, int] = {}
    saves: dict[str, tuple[int, ProgressEvent]] = {}
    void: set[str] = set()  # values of attempts that did not count at any time during the save
    safe: tuple[int, ProgressEvent] | None = None  # the latest return of a save that counted
    due: dict[str, tuple[int, ProgressEvent] | None] = {}  # the same when each attempt began its latest load
    for at, event in enumerate(events):
        began.setdefault(event.attempt, at)
        if event.what == "saving":
            saves[event.value] = at, event
            if event.standing == "given up":
                void.add(event.value)
        elif event.what == "saved" and event.standing == saves[event.value][1].standing == "overtaken":
            void.add(event.value)
        elif event.what == "saved" and event.standing == "counts" and not faults.disk_full:  # A save may lack room.
            safe = at, event
        elif event.what == "loading":
            due[event.attempt] = safe
        elif event.what == "done":  # The task may end now, which drops its progress.
            safe = None if event.standing != "given up" else safe
        elif event.what == "loaded":
            text = f"attempt {event.attempt} loaded {event.value or 'nothing'}"
            if event.value and event.value not in saves:
                yield Violation("progress", event.step, f"{text}, which its task has never saved", "wrong")
            elif event.value in void:
                yield Violation("progress", event.step, f"{text}, of an attempt that was given up", "given up")
            elif (last := due[event.attempt]) and event.standing == "counts" and not faults.driver_lost:
                if _is_stale(event.value, last, saves, began):
                    yield Violation("progress", event.step, f"{text} after {last[1].value} was saved", "stale")


def _is_stale(
    value: str, last: tuple[int, ProgressEvent], saves: dict[str, tuple[int, ProgressEvent]], began: dict[str, int]
) -> bool:
    """Whether a loaded value is older than the save that had last returned when the load began."""
    if value not in saves:
        return True
    saved_at, save = saves[value]
    returned_at, returned = last
    counted = save.attempt == returned.attempt or save.standing == "counts"
    if counted and saved_at >= saves[returned.value][0]:
        return False
    return began[save.attempt] < returned_at
