"""The search of `python -m property_tests.searches scheduling`.

Role: shell around the package `scheduling`. It needs greenlet. Programs are small and of one kind, so none is shrunk.

A seed runs its program with the default settings, and judges the record. If the limits may have slowed it, it runs
the program again without the soft limits. A program with a larger form is compared with that instead. Some seeds run it
once more with scaled timers, where only results count.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import NoReturn

from property_tests.searches.scheduling.judge import growth, judge, lateness, may_be_slow, repeated_tasks, slowdown
from property_tests.searches.scheduling.kinds import KINDS, draw_program
from property_tests.searches.scheduling.program import Program
from property_tests.searches.scheduling.record import Record
from property_tests.searches.scheduling.runner import SOFT_LIMITS, run_program, scaled_timers
from property_tests.searches.scheduling.timeline import timeline
from property_tests.searches.search import CRASH, SAFETY, Result

EFFICIENCY = "efficiency"
TIMER_FACTORS = (0.01, 100.0)
SCALED_SHARE = 0.1
"""The share of seeds that also run with each of `TIMER_FACTORS`."""
SCALED_LENGTH_MS = 3_000.0
"""Programs longer than this get fewer such runs, because fast ticks are costly."""
TIMINGS = 6
"""The timing of messages alone can change a schedule's length. So a run is too slow only if it is so beside this many
runs without limits, each with another timing."""


@dataclass(kw_only=True)
class SchedulingResult(Result):
    program_kind: str
    timeline: list[str] = field(repr=False, default_factory=list)

    @property
    def replay(self) -> str:
        return f"python -m property_tests.searches scheduling --kinds {self.program_kind} --seed {self.seed}"

    def inputs(self) -> str:
        kind = self.program_kind
        lines = [f"Program: {kind}. {KINDS[kind].__doc__}", f"Cluster: {draw_program(kind, self.seed).cluster}"]
        return "\n".join([*lines, *self.timeline])

    def __str__(self) -> str:
        if self.kind != EFFICIENCY:
            return super().__str__()
        return f"seed {self.seed}: {self.kind} failure\n{self.message}\n\nReplay: {self.replay}\n{self.inputs()}"


@dataclass(frozen=True)
class SchedulingSearch:
    """Seeds take the kinds in turn. `prepare` is called first in each run's process: tests plant defects."""

    kinds: tuple[str, ...] = tuple(KINDS)
    with_timeline: bool = False
    prepare: Callable[[], object] = bool

    def run(self, seed: int) -> SchedulingResult:
        result = SchedulingResult(seed=seed, program_kind=self._kind_of(seed))
        _Trial(self, result).run()
        return result

    def crashed(self, seed: int, message: str) -> SchedulingResult:
        return SchedulingResult(seed=seed, program_kind=self._kind_of(seed), kind=CRASH, message=message)

    def shrinker(self, failed: SchedulingResult, on_progress: Callable[[str], object]) -> NoReturn:
        raise TypeError("this search does not shrink: run it with no_shrink")

    def files(self, failed: SchedulingResult, out: Path) -> tuple[SchedulingResult, dict[Path, bytes]]:
        return failed, {}

    def _kind_of(self, seed: int) -> str:
        return self.kinds[seed % len(self.kinds)]


class _Trial:
    """The runs of one seed, which fill in its result. The first failure ends them."""

    def __init__(self, search: SchedulingSearch, result: SchedulingResult) -> None:
        self._search = search
        self._result = result
        self._program = draw_program(result.program_kind, result.seed)

    def run(self) -> None:
        result = self._result
        record = self._run_with({})
        if record is None:
            return
        self._fail(EFFICIENCY, judge(record, self._program.trait))
        self._fail(EFFICIENCY, lateness(record, self._program.due_ms))
        if result.ok and self._program.larger is not None:
            if (larger := self._run_with({}, program=self._program.larger)) is not None:
                self._fail(EFFICIENCY, [*judge(larger), *growth(record, larger)])
        elif result.ok and may_be_slow(record, self._program.trait):
            self._compare(record)
        rng = Random(f"{result.seed}/{result.program_kind}/timers")
        share = SCALED_SHARE * min(1.0, SCALED_LENGTH_MS / record.end_ms)
        for factor in TIMER_FACTORS:
            if rng.random() < share and result.ok:
                self._run_with(scaled_timers(factor))

    def _compare(self, record: Record) -> None:
        findings = []
        for timing in range(TIMINGS):
            unlimited = self._run_with(dict.fromkeys(SOFT_LIMITS, 0), timing)
            if unlimited is None or (finding := slowdown(record, unlimited, self._program.trait)) is None:
                return
            findings.append(finding)
        self._fail(EFFICIENCY, findings[:1])

    def _run_with(self, settings: Mapping[str, int], timing: int = 0, program: Program | None = None) -> Record | None:
        """Returns None if the run has failed. The result shows the first run, or the one that failed."""
        result = self._result
        counts_steps = self._program.larger is not None
        prepare = self._search.prepare
        report = run_program(program or self._program, result.seed + timing, settings, prepare, counts_steps)
        record: Record | None = report.value
        result.virtual_ms += report.virtual_ms
        result.cpu_s += report.cpu_s
        result.kind = report.kind
        result.message = report.message
        if record is not None:
            result.operations += len(record.requests)
            self._fail(SAFETY, repeated_tasks(record))
        if not settings or not result.ok:
            result.trace = report.trace
            result.log = report.log
            result.timeline = timeline(record) if record is not None and self._search.with_timeline else []
        if settings and not result.ok:
            result.message += f"\nThis run had the settings {settings}."
        return record if result.ok else None

    def _fail(self, kind: str, findings: Iterable[str]) -> None:
        if self._result.ok and (message := "\n".join(findings)):
            self._result.kind = kind
            self._result.message = message
