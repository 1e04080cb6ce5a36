"""The search of `python -m property_tests.searches autoscaling`.

Role: shell around `cluster.autoscaling`. It needs greenlet. A scenario has at most five faults, so it is not shrunk.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from property_tests.searches.cluster.autoscaling import draw_scenario, run_scenario
from property_tests.searches.search import CRASH, Result


class AutoscalingResult(Result):
    @property
    def replay(self) -> str:
        return f"python -m property_tests.searches autoscaling --seed {self.seed}"

    def inputs(self) -> str:
        return str(draw_scenario(self.seed))


@dataclass(frozen=True)
class AutoscalingSearch:
    def run(self, seed: int) -> AutoscalingResult:
        scenario = draw_scenario(seed)
        report = run_scenario(scenario)
        return AutoscalingResult(
            seed=seed,
            kind=report.kind,
            message=report.message,
            trace=report.trace,
            virtual_ms=report.virtual_ms,
            cpu_s=report.cpu_s,
            operations=scenario.needed,
            log=report.log,
        )

    def crashed(self, seed: int, message: str) -> AutoscalingResult:
        return AutoscalingResult(seed=seed, kind=CRASH, message=message)

    def shrinker(self, failed: AutoscalingResult, on_progress: Callable[[str], object]) -> NoReturn:
        raise TypeError("this search does not shrink: run it with no_shrink")

    def files(self, failed: AutoscalingResult, out: Path) -> tuple[AutoscalingResult, dict[Path, bytes]]:
        return failed, {}
