"""Checks that without pressure, tasks start by priority and then in the order in which they first became ready.

Role: pure. It compares the tasks of one owner that ask for the same resources, until the first pressure.

Rules:
- A retry or reconstruction keeps the rank of its first attempt.
- A task for which another worker blocks may go early.
- A task may be overtaken once for each CPU, since each lease may have been given its next task already.
- A task that is queued at a worker may be overtaken until it is recalled. Behind a stuck worker that takes longer.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Iterator

from property_tests.searches.scheduling import tolerances
from property_tests.searches.scheduling.record import Record, Request, Wait
from property_tests.searches.scheduling.timeline import counted, moment


def overtaken_tasks(record: Record) -> Iterator[str]:
    """Describes the task that was overtaken most often, if that is too often."""
    queues: dict[tuple[str, int, int], list[Wait]] = defaultdict(list)
    for wait in record.waits():
        if wait.request.kind == "task":
            queues[wait.request.owner, wait.request.work.cpus, wait.request.work.memory_bytes].append(wait)
    found: list[tuple[Wait, list[Wait]]] = []
    for waits in queues.values():
        # An owner may hear of two results in either order, but it knows the order of its own submissions.
        found += _overtakers(record, waits, record.ready_ms, tolerances.MESSAGES_MS)
        without_arguments = [wait for wait in waits if not wait.request.arguments]
        found += _overtakers(record, without_arguments, lambda request: request.number, 0)
    if found:
        wait, others = max(found, key=lambda each: len(each[1]))
        yield (
            f"order: {wait} without pressure, while {len(others)} tasks of a later rank started "
            f"({counted(each.request for each in others)}; the first was {others[0].request})\n"
            f"{moment(record, others[0].start_ms)}"
        )


def _overtakers(
    record: Record, waits: list[Wait], position: Callable[[Request], float], margin: float
) -> Iterator[tuple[Wait, list[Wait]]]:
    """The waits that too many others have overtaken, with these. Positions within `margin` count as equal."""

    def rank(wait: Wait, offset: float = 0.0) -> tuple[int, float]:
        return -wait.request.work.priority, position(wait.request) + offset

    pressure_ms = tolerances.first_pressure_ms(record)
    candidates = sorted((wait for wait in waits if not _may_go_early(record, wait)), key=rank)
    later: list[Wait] = []
    for wait in sorted(waits, key=rank, reverse=True):
        while candidates and rank(candidates[-1]) > rank(wait, margin):
            insort(later, candidates.pop(), key=_start_ms)
        first = bisect_left(later, wait.ready_ms + tolerances.handover_ms(record), key=_start_ms)
        last = bisect_left(later, min(wait.start_ms - tolerances.RECALL_MS, pressure_ms), key=_start_ms)
        if last - first > record.total_cpus:
            yield wait, later[first:last]


def _may_go_early(record: Record, wait: Wait) -> bool:
    since_stuck_ms = (wait.start_ms - span.start_ms for span in record.stuck.values())
    return wait.request.blocks_borrower or any(0 <= each < tolerances.STUCK_MS for each in since_stuck_ms)


def _start_ms(wait: Wait) -> float:
    return wait.start_ms
