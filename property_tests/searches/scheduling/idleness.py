"""Checks that no CPU idles beside a ready request that fits, unless the record shows a reason.

Role: pure. It replays the record, and measures how long each request was held without one of these reasons:
- A larger request waits, for which the CPU may be reserved.
- Its owner is suspended, or some process got stuck a moment ago.
- Its heap does not fit into the node's memory.
- Its result would add to a store that is short, or it would add to many blocked workers. Neither counts for a task
  that is *needed*: a `get` waits for it alone, or an idle actor needs it for its next call.

A scheduler cannot know which call of a function will be large or will block. So beside large heaps or many blocked
workers, it may take one period of the stall detector to find out.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple

from property_tests.searches.scheduling import tolerances
from property_tests.searches.scheduling.record import NEVER, Level, Record, Wait, Work, seconds
from property_tests.searches.scheduling.timeline import moment


class _Demand(NamedTuple):
    """What waiting requests have in common if the same reasons apply to them."""

    owner: str
    work: Work
    is_needed: bool


class _Hold(NamedTuple):
    length_ms: float
    since_ms: float
    wait: Wait
    is_needed: bool


def idle_cpus(record: Record) -> Iterator[str]:
    """Describes the longest hold without a reason, if it is too long."""
    hold = max(_Replay(record).holds(), key=lambda each: each.length_ms, default=None)
    if hold is not None:
        needed = ", and a `get` or an idle actor needed it" if hold.is_needed else ""
        yield (
            f"idle CPU: {hold.wait}; for {seconds(hold.length_ms)} from {seconds(hold.since_ms)} it fitted a free "
            f"CPU{needed}\n{moment(record, hold.since_ms + hold.length_ms / 2)}"
        )


def _needed_ms(record: Record) -> list[float]:
    """Since when each request was needed."""
    needed_ms = [request.awaited_ms for request in record.requests]
    for call in record.requests:
        if call.follows is not None:
            idle_ms = max(call.submitted_ms, record.done_ms(call.follows))
            for number in call.arguments:
                needed_ms[number] = min(needed_ms[number], idle_ms)
    return needed_ms


class _Replay:
    def __init__(self, record: Record) -> None:
        self._record = record
        self._free = dict(record.cpus)
        self._levels = {node: Level(0.0, node, 0, 0, 0) for node in record.cpus}
        self._waiting: dict[_Demand, dict[Wait, float]] = defaultdict(dict)
        """The waits of each demand with their start times, oldest first."""
        self._blocking = {request.work.function for request, attempt in record.attempts() if attempt.blocked}
        self._hungry = {request.work.function for request in record.requests if request.work.heap_bytes}

    def holds(self) -> Iterator[_Hold]:
        """The holds that exceed their tolerance. A hold is repeated as it grows."""
        held_since: dict[_Demand, float] = {}
        for (now_ms, apply), (next_ms, _) in pairwise(sorted(self._events(), key=lambda event: event[0])):
            apply()
            if next_ms == now_ms:
                continue
            held_since = {x: held_since.get(x, now_ms) for x in self._waiting if self._could_start(x, now_ms)}
            for demand, since_ms in held_since.items():
                wait, began_ms = next(iter(self._waiting[demand].items()))
                since_ms = max(since_ms, began_ms)
                if next_ms - since_ms > self._tolerance_ms(demand):
                    yield _Hold(next_ms - since_ms, since_ms, wait, demand.is_needed)

    def _events(self) -> Iterator[tuple[float, Callable[[], object]]]:
        record = self._record
        needed_ms = _needed_ms(self._record)
        for level in record.levels:
            yield level.time_ms, partial(self._levels.__setitem__, level.node, level)
        for node, lost_ms in record.lost_nodes.items():
            yield lost_ms, partial(self._take, node, record.cpus[node])
        for span in record.stuck.values():
            for time_ms in (span.start_ms, span.start_ms + tolerances.STUCK_MS, span.end_ms):
                yield time_ms, lambda: None  # The reasons change at these times.
        for request, attempt in record.attempts():
            for span in attempt.busy_spans():
                yield span.start_ms, partial(self._take, attempt.node, request.work.cpus)
                if span.end_ms < NEVER:
                    yield span.end_ms + tolerances.MESSAGES_MS, partial(self._take, attempt.node, -request.work.cpus)
        for wait in record.waits():
            request = wait.request
            for is_needed, began_ms in (False, wait.ready_ms), (True, max(wait.ready_ms, needed_ms[request.number])):
                if began_ms < wait.start_ms:
                    demand = _Demand(request.owner, replace(request.work, duration_ms=0.0, memory_bytes=0), is_needed)
                    yield began_ms, partial(self._begin_wait, demand, wait, began_ms)
                    yield wait.start_ms, partial(self._end_wait, demand, wait)

    def _take(self, node: str, cpus: int) -> None:
        self._free[node] -= cpus

    def _begin_wait(self, demand: _Demand, wait: Wait, now_ms: float) -> None:
        self._waiting[demand][wait] = now_ms

    def _end_wait(self, demand: _Demand, wait: Wait) -> None:
        del self._waiting[demand][wait]
        if not self._waiting[demand]:
            del self._waiting[demand]

    def _could_start(self, demand: _Demand, now_ms: float) -> bool:
        if not any(free >= demand.work.cpus and self._has_room(node, demand) for node, free in self._free.items()):
            return False
        for name, span in self._record.stuck.items():
            if span.covers(now_ms) and (name == demand.owner or now_ms < span.start_ms + tolerances.STUCK_MS):
                return False
        may_be_reserved = any(other.work.cpus > demand.work.cpus for other in self._waiting)
        return not may_be_reserved and not self._adds_to_short_store(demand)

    def _has_room(self, node: str, demand: _Demand) -> bool:
        level = self._levels[node]
        work = demand.work
        full_bytes = tolerances.HEAP_FULL_SHARE * self._record.heap_bytes
        if work.heap_bytes and level.heap_bytes + work.heap_bytes > full_bytes:
            return False
        return (
            demand.is_needed
            or work.function not in self._blocking
            or level.blocked_workers < tolerances.BLOCKED_WORKERS_PRESSURE
        )

    def _adds_to_short_store(self, demand: _Demand) -> bool:
        """Any node's store counts, since the result may be read there."""
        if demand.is_needed or not demand.work.stored_bytes:
            return False
        fullest_bytes = max(level.store_bytes for level in self._levels.values())
        return fullest_bytes + demand.work.stored_bytes >= tolerances.SHORT_SHARE * self._record.store_bytes

    def _tolerance_ms(self, demand: _Demand) -> float:
        has_many_blocked = any(
            level.blocked_workers >= tolerances.BLOCKED_WORKERS_PRESSURE for level in self._levels.values()
        )
        is_uncertain = has_many_blocked or demand.work.function in self._hungry
        return tolerances.handover_ms(self._record) + (tolerances.STALL_MS if is_uncertain else 0.0)
