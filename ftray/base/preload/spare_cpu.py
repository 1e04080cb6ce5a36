"""Tells from the CPU times of a node's processes whether a library server's imports would slow them down.

Role: pure.

Rejected: counting the workers that run at one instant (between short tasks they wait, and their driver is busy).
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

SAMPLE_MS = 100
"""The time between samples. The kernel reports CPU times in steps of 10 ms."""
SAMPLE_AGE_MAX_MS = 1_000
FREE_CPUS_MIN = 0.85


class SpareCpu:
    def __init__(self) -> None:
        self._used_s: Mapping[int, float] = {}
        self._sampled_ms = -inf

    def is_due(self, now_ms: float) -> bool:
        return now_ms - self._sampled_ms >= SAMPLE_MS

    def on_sample(self, used_s: Mapping[int, float], cpus: int, now_ms: float) -> bool:
        """Takes the CPU time of each process, by pid. Returns whether a CPU was free since a recent sample."""
        elapsed_ms = now_ms - self._sampled_ms
        busy_s = sum(max(0.0, seconds - self._used_s.get(pid, 0.0)) for pid, seconds in used_s.items())
        self._used_s = used_s
        self._sampled_ms = now_ms
        return elapsed_ms <= SAMPLE_AGE_MAX_MS and cpus - busy_s * 1000 / elapsed_ms >= FREE_CPUS_MIN
