"""One figure of a benchmark over several measurements, and how it compares with another system's.

Role: pure. The median counts. The smallest and the largest measurement show the noise.
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Figures:
    """The measurements of one figure on one system. There is at least one."""

    samples: tuple[float, ...]

    @property
    def median(self) -> float:
        return statistics.median(self.samples)

    @property
    def least(self) -> float:
        return min(self.samples)

    @property
    def most(self) -> float:
        return max(self.samples)


def ratio(ours: Figures, theirs: Figures, more_is_better: bool) -> float:
    """How many times better our median is. Below 1 it is worse."""
    dividend = ours.median if more_is_better else theirs.median
    divisor = theirs.median if more_is_better else ours.median
    return dividend / divisor if divisor else float("inf")


def shown(value: float) -> str:
    """Formats a figure with about three significant digits, and with separated thousands."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    if abs(value) >= 10 or value == 0:
        return f"{value:.3g}"
    return f"{value:.2f}" if abs(value) >= 0.1 else f"{value:.2g}"
