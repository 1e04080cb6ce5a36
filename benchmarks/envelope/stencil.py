"""The minimum effective task granularity (METG) of a stencil, as Task Bench (Slaughter et al., SC20) defines it.

The graph has a column for each CPU. A task computes for a fixed time, and needs the results of its own and the
neighbouring columns from the step before. Efficiency is the share of the CPUs' time that goes into that computation.
Granularity is the CPUs' time for each task, overhead included. METG is the granularity at which efficiency falls to
a half.
"""

from __future__ import annotations

import math
import time
from typing import Any

from benchmarks.checks import check
from benchmarks.envelope.calls import Calls
from benchmarks.processes import CPUS
from benchmarks.protocol import Sample
from benchmarks.rows import VALUE

EFFICIENCY = 0.5
WORK_MAX_S = 0.2
"""The search gives up here, as it must on a machine that is too busy for any length to be efficient."""
STEPS_S = 2.0
"""Long tasks get fewer steps, so that one graph takes about this time."""


def compute(work_s: float, *before: int) -> int:
    """Uses `work_s` of CPU time, and returns the number of its step."""
    end_s = time.thread_time() + work_s
    while time.thread_time() < end_s:
        pass
    return min(before, default=0) + 1


def granularity_s(calls: Calls, work_s: float, steps: int) -> float:
    submit = calls.task(compute)
    began_s = time.perf_counter()
    row: list[Any] = []
    for _ in range(steps):
        row = [submit(work_s, *row[max(0, column - 1) : column + 2]) for column in range(CPUS)]
    last = calls.get(row)
    elapsed_s = time.perf_counter() - began_s
    check("the last step", last, [steps] * CPUS)
    return elapsed_s / steps


def metg(calls: Calls, count: int) -> Sample:
    """Doubles the work of a task until the graph is efficient, and interpolates between the last two lengths.

    A graph has at most `count` steps. The figure `empty_us` is the time of a step whose tasks compute nothing.
    """
    empty_s = granularity_s(calls, 0, count)
    short_s, short_efficiency = empty_s, 0.0
    work_s = empty_s / 2
    while work_s < WORK_MAX_S:
        long_s = granularity_s(calls, work_s, min(count, math.ceil(STEPS_S / short_s)))
        efficiency = work_s / long_s
        if efficiency >= EFFICIENCY:
            share = (EFFICIENCY - short_efficiency) / (efficiency - short_efficiency)
            return {VALUE: (short_s + share * (long_s - short_s)) * 1e6, "empty_us": empty_s * 1e6}
        short_s, short_efficiency = long_s, efficiency
        work_s *= 2
    raise RuntimeError(f"no task of less than {WORK_MAX_S} s was efficient: measure on an idle machine")
