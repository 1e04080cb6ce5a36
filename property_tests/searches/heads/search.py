"""The search of `python -m property_tests.searches heads`: Raft heads and their clients under a schedule of faults.

Role: shell around `runner` and `shrinking`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from property_tests.searches.heads import schedules
from property_tests.searches.heads.runner import Outcome, run_seed
from property_tests.searches.heads.shrinking import Shrinker
from property_tests.searches.heads.world import Options
from property_tests.searches.search import CRASH


@dataclass(frozen=True)
class HeadSearch:
    options: Options
    schedule_file: str = ""
    """Where `options.schedule` was read from."""

    def run(self, seed: int) -> Outcome:
        return replace(run_seed(seed, self.options), schedule_file=self.schedule_file)

    def crashed(self, seed: int, message: str) -> Outcome:
        faults = list(self.options.schedule or ())
        return Outcome(self.options, faults, self.schedule_file, seed=seed, kind=CRASH, message=message)

    def shrinker(self, failed: Outcome, on_progress: Callable[[str], object]) -> Shrinker:
        return Shrinker(failed, on_progress=on_progress)

    def files(self, failed: Outcome, out: Path) -> tuple[Outcome, dict[Path, bytes]]:
        """A schedule needs a file only if shrinking has changed its faults."""
        schedule = failed.options.schedule
        if schedule is None or schedule == self.options.schedule:
            return replace(failed, schedule_file=self.schedule_file), {}
        path = out / schedules.file_name(failed.seed, schedule)
        failed = replace(failed, schedule_file=str(path))
        return failed, {path: schedules.encode(schedule, failed.replay)}
