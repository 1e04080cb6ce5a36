"""The measurements of one row, and the ratios and verdicts that follow from them.

Role: pure.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from benchmarks.figures import Figures, ratio
from benchmarks.rows import BEST, OTHER, OURS, VALUE, Row, Target

Outcome = Literal["measured", "unfinished", "failed"]


@dataclass(slots=True)
class Result:
    """The measurements of one row. The keys are the labels of systems."""

    row: Row
    samples: dict[str, list[Mapping[str, float]]] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)
    unfinished: dict[str, int] = field(default_factory=dict)
    """The number of repeats that did not end within the benchmark's own limit."""
    notes: dict[str, list[str]] = field(default_factory=dict)

    def add(self, system: str, samples: Sequence[Mapping[str, float]], notes: Sequence[str], unfinished: bool) -> None:
        """Adds the answers of one child."""
        if samples:
            self.samples.setdefault(system, []).extend(samples)
        if notes:
            self.notes.setdefault(system, []).extend(notes)
        if unfinished:
            self.unfinished[system] = self.unfinished.get(system, 0) + 1

    def outcome(self, system: str) -> Outcome:
        """The worst outcome among a system's repeats."""
        if system in self.errors:
            return "failed"
        return "unfinished" if system in self.unfinished else "measured"

    @property
    def ftray_failed(self) -> bool:
        """Whether this tree's ftray failed or did not finish, in any variant."""
        ours = [each for each in self.row.systems if OURS in (each.name, each.runs_on) and each.name != OTHER]
        return any(self.outcome(system.label) != "measured" for system in ours)

    def figures(self, system: str, figure: str = VALUE) -> Figures | None:
        """One figure of all of a system's samples. None if it has none, or if a repeat was unfinished: the median of
        the finished ones would flatter it."""
        values = tuple(sample[figure] for sample in self.samples.get(system, ()) if figure in sample)
        return Figures(values) if values and system not in self.unfinished else None

    def medians(self, system: str) -> dict[str, float]:
        """The median of each of a system's figures."""
        names = dict.fromkeys(name for sample in self.samples.get(system, ()) for name in sample)
        return {name: found.median for name in names if (found := self.figures(system, name))}

    def more_is_better(self, figure: str) -> bool:
        return figure == VALUE and self.row.more_is_better

    def advantage(self, system: str, figure: str = VALUE) -> float | None:
        """How many times better ftray is than another system; None unless both have the figure."""
        if system == BEST:
            found = [self.advantage(each.label, figure) for each in self.row.systems if each.name != OTHER]
            return min((each for each in found if each is not None), default=None)
        ours = self.figures(OURS, figure)
        theirs = self.figures(system, figure)
        if ours is None or theirs is None or system == OURS:
            return None
        return ratio(ours, theirs, self.more_is_better(figure))

    def reached(self, target: Target) -> bool | None:
        """Whether ftray has reached a target; None if the figures for it are missing."""
        if target.system in self.unfinished:
            return False
        if target.against:
            advantage = self.advantage(target.against, target.figure)
            return None if advantage is None else advantage >= target.bound
        ours = self.figures(target.system, target.figure)
        if ours is None:
            return None
        return ours.median >= target.bound if self.more_is_better(target.figure) else ours.median <= target.bound


class Mean(NamedTuple):
    """The geometric mean of ftray's advantage over one system, in the measured rows of a suite."""

    suite: str
    system: str
    rows: int
    advantage: float
    target: float
    worst_row: str
    worst_advantage: float


def means(results: Sequence[Result]) -> Iterator[Mean]:
    """The means for which a suite has a target."""
    suites = {result.row.suite.name: result.row.suite for result in results}
    for name, suite in suites.items():
        for system, target in suite.mean_targets.items():
            counted = [result for result in results if result.row.suite.name == name and result.row.in_mean]
            if found := {each.row.name: advantage for each in counted if (advantage := each.advantage(system))}:
                worst = min(found, key=found.__getitem__)
                mean = statistics.geometric_mean(found.values())
                yield Mean(name, system, len(found), mean, target, worst, found[worst])
