"""Judges the record of a run, alone and beside a run without the soft limits.

Role: pure. Each finding is a text that begins with the name of its rule.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator

from property_tests.searches.scheduling import tolerances
from property_tests.searches.scheduling.idleness import idle_cpus
from property_tests.searches.scheduling.order import overtaken_tasks
from property_tests.searches.scheduling.record import NEVER, Record, seconds
from property_tests.searches.scheduling.starvation import starved_requests, unfair_shares


class Trait(enum.Enum):
    """What is known of a program, so that a further rule applies to it."""

    NONE = enum.auto()
    PLAIN_GRAPH = enum.auto()
    """The program's tasks take one CPU each, never block, and are submitted at once."""
    PIPELINE = enum.auto()
    """The program reads each block once, and each store holds a few blocks for each CPU and consumer."""
    BARRIER = enum.auto()
    """The program waits for all its blocks before it reads any, so holding a producer back gains nothing."""
    BUSY_JOBS = enum.auto()
    """Each of the program's jobs submits a backlog at once."""
    HIDDEN_WAITS = enum.auto()
    """The program's tasks wait for each other in a way that the runtime cannot see."""


_TIMED_UNDER_PRESSURE = (Trait.PIPELINE, Trait.BARRIER, Trait.HIDDEN_WAITS)


def judge(record: Record, trait: Trait = Trait.NONE) -> Iterator[str]:
    yield from overtaken_tasks(record)
    yield from idle_cpus(record)
    yield from starved_requests(record)
    if trait is Trait.BUSY_JOBS:
        yield from unfair_shares(record)
    if trait is Trait.PLAIN_GRAPH:
        yield from _beyond_grahams_bound(record)
    if trait is Trait.PIPELINE and record.spilled_bytes:
        total_bytes = sum(request.work.stored_bytes for request in record.requests)
        yield (
            f"spill: a pipeline spilled {record.spilled_bytes:,} bytes, with stores of {record.store_bytes:,} bytes "
            f"and results of {total_bytes:,} bytes"
        )


def repeated_tasks(record: Record) -> Iterator[str]:
    """Whatever the timers are, a task runs again only if it was killed or its result was lost."""
    for request in record.requests:
        if any(attempt.lost_ms == NEVER for attempt in request.attempts[:-1]):
            starts = " and ".join(seconds(attempt.start_ms) for attempt in request.attempts)
            yield f"repeated: {request} started at {starts}, although nothing was lost"
            return


def lateness(record: Record, due_ms: float) -> Iterator[str]:
    if record.end_ms > due_ms:
        yield f"late: the program took {seconds(record.end_ms)}, and was due after {seconds(due_ms)}"


def growth(record: Record, larger: Record) -> Iterator[str]:
    """Computing takes no virtual time, so its steps are counted."""
    if larger.steps > tolerances.STEPS_GROWTH_MAX * record.steps:
        yield (
            f"growth: the program took {record.steps:,} steps, and {larger.steps / record.steps:.1f} times as many "
            f"with {tolerances.GROWTH} times the backlog"
        )


def may_be_slow(record: Record, trait: Trait = Trait.NONE) -> bool:
    """Whether a run without the soft limits is worth its cost.

    It is not if memory ran short even with the limits, or if no schedule at all is enough faster.
    """
    if _ran_short(record) and trait not in _TIMED_UNDER_PRESSURE:
        return False
    stuck_until_ms = [span.end_ms for span in record.stuck.values()]
    best_ms = max([*_work_and_path_ms(record, 0.0), *stuck_until_ms])
    return record.end_ms > tolerances.SLOWDOWN_MAX * best_ms + tolerances.handover_ms(record)


def slowdown(record: Record, unlimited: Record, trait: Trait = Trait.NONE) -> str | None:
    """Compares a run with one of the same program that had the soft limits off."""
    factor = tolerances.SLOWDOWN_MAX
    was_short = _ran_short(unlimited)
    if was_short:
        if trait not in _TIMED_UNDER_PRESSURE:
            return None
        factor = tolerances.PRESSED_SLOWDOWN_MAX
    allowed_ms = factor * unlimited.end_ms + tolerances.handover_ms(record)
    if tolerances.first_pressure_ms(unlimited) < NEVER and trait is not Trait.PIPELINE:
        allowed_ms += tolerances.STALL_MS * (tolerances.HIDDEN_WAIT_STALLS if trait is Trait.HIDDEN_WAITS else 1)
    if record.end_ms <= allowed_ms:
        return None
    return (
        f"slowdown: the program took {seconds(record.end_ms)}, but {seconds(unlimited.end_ms)} without the soft limits"
        f"{'' if was_short else ', where memory never ran short'}; {seconds(allowed_ms)} are allowed"
    )


def _ran_short(record: Record) -> bool:
    return any(tolerances.is_memory_short(record, level) for level in record.levels)


def _beyond_grahams_bound(record: Record) -> Iterator[str]:
    """A schedule that leaves no CPU idle beside a ready task takes at most work / CPUs + the critical path."""
    work_ms, path_ms = _work_and_path_ms(record, tolerances.MESSAGES_MS)
    if record.end_ms > work_ms + path_ms + tolerances.handover_ms(record):
        yield (
            f"Graham's bound: the graph took {seconds(record.end_ms)}, with {seconds(work_ms)} of work for each CPU "
            f"and a critical path of {seconds(path_ms)}"
        )


def _work_and_path_ms(record: Record, overhead_ms: float) -> tuple[float, float]:
    """The work for each CPU and the critical path, if each task takes `overhead_ms` longer."""
    work_ms = 0.0
    paths_ms: list[float] = []
    for request in record.requests:
        duration_ms = request.work.duration_ms + overhead_ms
        work_ms += duration_ms * request.work.cpus
        before = request.arguments if request.follows is None else (*request.arguments, request.follows)
        paths_ms.append(duration_ms + max((paths_ms[number] for number in before), default=0.0))
    return work_ms / record.total_cpus, max(paths_ms, default=0.0)
