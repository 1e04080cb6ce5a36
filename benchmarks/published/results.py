"""The file docs/benchmarks.json, and the comparisons that follow from it."""

from __future__ import annotations

from typing import Literal

import msgspec

from benchmarks.figures import Figures, ratio
from benchmarks.rows import BEST, Row

Outcome = list[float] | Literal["unfinished", "failed"]
"""The measurements of one row on one system, or why there are none."""
NAMES = {"ray": "Ray", "dask": "Dask's cluster", "frisky": "Frisky"}


class Results(msgspec.Struct, omit_defaults=True):
    origin: str
    """The page's first paragraph, which says where its figures come from."""
    about: dict[str, str]
    """The machine and the versions."""
    rows: dict[str, dict[str, Outcome]]
    """The outcomes by row and system."""
    own_runs: dict[str, dict[str, str]] = {}
    """For each section that was measured in a run of its own, the entries in which that run differs from `about`."""

    def speeds(self, row: Row) -> dict[str, float]:
        """ftray's speed as a multiple of each other system's, if both have finished."""
        outcomes = self.rows.get(row.name, {})
        finished = {system: Figures(tuple(each)) for system, each in outcomes.items() if isinstance(each, list)}
        ours = finished.pop("ftray", None)
        return {system: ratio(ours, theirs, row.more_is_better) for system, theirs in finished.items()} if ours else {}

    def speed(self, row: Row, against: str = BEST) -> float | None:
        """ftray's speed as a multiple of one system's, by default of the best alternative's."""
        speeds = self.speeds(row)
        return min(speeds.values(), default=None) if against == BEST else speeds.get(against)


def times(speed: float) -> str:
    return f"{speed:,.0f}×" if speed >= 9.95 else f"{speed:#.2g}×"
