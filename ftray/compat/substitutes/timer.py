"""Stands in for `ray.util.timer`."""

from __future__ import annotations

from collections import deque
from statistics import fmean

from ftray.base import system


class _Timer:
    """Times `with` blocks, and averages the last `window_size` durations and amounts of work."""

    def __init__(self, window_size: int = 10) -> None:
        self.count = 0
        self._began_s = 0.0
        self._durations_s: deque[float] = deque(maxlen=window_size)
        self._amounts: deque[float] = deque(maxlen=window_size)

    def __enter__(self) -> None:
        self._began_s = system.monotonic()

    def __exit__(self, *error: object) -> None:
        self.push(system.monotonic() - self._began_s)

    def push(self, time_delta: float) -> None:
        self.count += 1
        self._durations_s.append(time_delta)

    def push_units_processed(self, n: float) -> None:
        self._amounts.append(n)

    def has_units_processed(self) -> bool:
        return bool(self._amounts)

    @property
    def mean(self) -> float:
        return fmean(self._durations_s or [0])

    @property
    def mean_units_processed(self) -> float:
        return fmean(self._amounts or [0])

    @property
    def mean_throughput(self) -> float:
        return sum(self._amounts) / sum(self._durations_s) if any(self._durations_s) else 0.0
