"""Sums and averages of the metrics by which Serve scales its replicas.

Role: pure. A series is a step function: points in order of time, each of whose values holds until the next. Before the
first point its value is 0. Ray has these functions in its compiled core.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from itertools import accumulate
from typing import Protocol

STEPS_PER_S = 100


class Point(Protocol):
    timestamp: float
    value: float


def total(series: Sequence[Sequence[Point]]) -> list[tuple[float, float]]:
    """The sum, with a point wherever one series changes. Times are rounded to 10 ms."""
    changes: defaultdict[int, float] = defaultdict(float)
    for points in series:
        before = 0.0
        for point in points:
            if point.value != before:
                changes[math.floor(point.timestamp * STEPS_PER_S + 0.5)] += point.value - before
                before = point.value
    steps = sorted(changes)
    return list(zip((step / STEPS_PER_S for step in steps), accumulate(changes[step] for step in steps)))


def average(points: Sequence[Point], start_s: float, end_s: float, last_window_s: float) -> float | None:
    """The mean over a window; None if it is empty. A bound of minus infinity selects the first point's time, or
    `last_window_s` after the last point's."""
    if not points:
        return None
    start_s = points[0].timestamp if start_s == -math.inf else start_s
    end_s = points[-1].timestamp + last_window_s if end_s == -math.inf else end_s
    if end_s <= start_s:
        return None
    ends = [*(point.timestamp for point in points[1:]), end_s]
    area = sum(x.value * max(0.0, min(end, end_s) - max(x.timestamp, start_s)) for x, end in zip(points, ends))
    return area / (end_s - start_s)
