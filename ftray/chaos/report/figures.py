"""The numbers behind a report's charts: rates, the histogram of recovery times, and axis ticks.

Role: pure.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from ftray.chaos.record import Phase, Run, Sample

BOUNDS_MS = (0, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 10_000, math.inf)
"""The bucket bounds for recovery times."""
BIN_MS_MIN = 500.0
"""Rates over shorter intervals are mostly noise."""


class Rate(NamedTuple):
    """The throughput in an interval."""

    begin_ms: float
    end_ms: float
    per_s: float


def length_ms(run: Run) -> float:
    """The time of the run's last recorded event; at least one second."""
    ends = [phase.end_ms or phase.begin_ms for phase in run.phases]
    times = [fault.until_ms or fault.at_ms or 0.0 for fault in run.faults]
    return max([*ends, *times, *(sample.at_ms for sample in run.samples[-1:]), 1000.0])


def done_by(samples: Sequence[Sample], what: str, at_ms: float) -> float:
    """The count at that time, interpolated between samples. `what` is a field of `Sample`."""
    after = bisect_left(samples, at_ms, key=lambda sample: sample.at_ms)
    if after == 0:
        return float(getattr(samples[0], what)) if samples else 0.0
    if after == len(samples):
        return float(getattr(samples[-1], what))
    before = samples[after - 1]
    later = samples[after]
    part = (at_ms - before.at_ms) / (later.at_ms - before.at_ms)
    return float(getattr(before, what) + part * (getattr(later, what) - getattr(before, what)))


def rates(samples: Sequence[Sample], what: str, bins_max: int) -> list[Rate]:
    """The throughput from the first sample to the last, in equal intervals."""
    if not samples or samples[0].at_ms >= samples[-1].at_ms:
        return []
    begin = samples[0].at_ms
    end = samples[-1].at_ms
    count = max(1, min(bins_max, int((end - begin) / BIN_MS_MIN)))
    edges = [begin + (end - begin) * index / count for index in range(count + 1)]
    done = [done_by(samples, what, edge) for edge in edges]
    return [
        Rate(edges[index], edges[index + 1], (done[index + 1] - done[index]) * 1000 / (edges[index + 1] - edges[index]))
        for index in range(count)
    ]


def rate_in(samples: Sequence[Sample], what: str, phase: Phase) -> float | None:
    """The throughput of a phase; None if nothing was counted in it."""
    end_ms = math.inf if phase.end_ms is None else phase.end_ms
    inside = [sample for sample in samples if phase.begin_ms <= sample.at_ms <= end_ms]
    if not inside or inside[0].at_ms >= inside[-1].at_ms:
        return None
    return float(getattr(inside[-1], what) - getattr(inside[0], what)) * 1000 / (inside[-1].at_ms - inside[0].at_ms)


def buckets(times_ms: Sequence[float]) -> list[tuple[float, float, int]]:
    """(from, to, count) for the buckets from the shortest time to the longest. Inner ones may be empty."""
    counts = [0] * (len(BOUNDS_MS) - 1)
    for each in times_ms:
        counts[max(0, bisect_left(BOUNDS_MS, each) - 1)] += 1
    filled = [index for index, count in enumerate(counts) if count]
    if not filled:
        return []
    return [(BOUNDS_MS[index], BOUNDS_MS[index + 1], counts[index]) for index in range(filled[0], filled[-1] + 1)]


def step_for(length: float, ticks_max: int) -> float:
    """A round tick spacing (1, 2 or 5 times a power of ten) that gives at most `ticks_max` ticks."""
    raw = length / ticks_max
    power: float = 10.0 ** math.floor(math.log10(raw))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= raw * (1 - 1e-9))
