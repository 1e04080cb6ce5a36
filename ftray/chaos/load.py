"""How much longer work takes on this machine than on an idle one.

Role: shell; it reads the kernel's count of runnable threads. Threads share the CPUs evenly, so with n of them for each
CPU, work takes n times as long.

Rejected: the load average (it lags by a minute, and a recovery lasts milliseconds); the harness's own wait for a CPU
(it mostly sleeps, so the kernel treats it unlike a process that computes).
"""

from __future__ import annotations

import os
from collections import deque

from ftray.base import system

KEPT_MS = 30_000.0


def threads_per_cpu() -> float:
    """The runnable threads of the whole machine, the caller included, for each of its CPUs; 0 if it does not tell."""
    text = system.read_kernel_file("/proc/loadavg")
    return int(text.split()[3].partition("/")[0]) / (os.cpu_count() or 1) if text else 0.0


class LoadSamples:
    """Each sample stands for the time since the one before."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque()

    def add(self, now_ms: float, per_cpu: float) -> None:
        self._samples.append((now_ms, max(per_cpu, 1.0)))
        while self._samples[0][0] < now_ms - KEPT_MS:
            self._samples.popleft()

    def mean(self, begin_ms: float, end_ms: float) -> float:
        """The mean load in that time; at least 1."""
        total = covered_ms = 0.0
        later: tuple[float, float] | None = None
        for at_ms, load in reversed(self._samples):
            if later is not None and (span_ms := min(later[0], end_ms) - max(at_ms, begin_ms)) > 0:
                total = total + span_ms * later[1]
                covered_ms = covered_ms + span_ms
            if at_ms <= begin_ms:
                break
            later = at_ms, load
        return total / covered_ms if covered_ms else 1.0
