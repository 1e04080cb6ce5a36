"""Turns a finished search into the report that `ftray chaos run` also writes, and into text.

Role: decides and formats, without I/O.
"""

from __future__ import annotations

import difflib
import pickle
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ftray.base.wire.text import counted, visible
from ftray.chaos import record
from ftray.chaos.faults import FaultKind
from ftray.chaos.record import NOT_CHECKED, RESULTS, Check, Diagnosis
from ftray.chaos.verdicts.diagnosis import listed
from ftray.chaos.verdicts.judge import Judge
from ftray.sim.user.records import Outcome
from ftray.sim.user.search import ENDLESS_MAX, Attempt, Failure, Search, UndisturbedRunError

DETERMINISM = "determinism"
NAMES_MAX = 8
SEEDS_MAX = 20
DIFFERENCE_LINES = 8

Replay = Callable[[int, Sequence[int] | None], str]
"""How to run a seed again, with these of its faults: a command or a call."""


@dataclass(frozen=True, kw_only=True)
class FailedSeed:
    """A failure, with the fewest faults that cause it."""

    seed: int
    only: tuple[int, ...]
    """The numbers of the faults that cause the failure."""
    kind: str
    """"hang", "error", "output", "file", or "state" for a replay that has changed an actor's state."""
    message: str
    details: list[str]
    story: list[str]
    """One line for each fault."""
    culprit: str
    remedy: str
    replay: str
    trace: str

    def __str__(self) -> str:
        story = [f"{number}. {line}" for number, line in enumerate(self.story, 1)]
        lines = [
            *story,
            f"{'Then' if story else 'Without any fault,'} {self.message}",
            *(f"  {x}" for x in self.details),
        ]
        if self.remedy:
            lines.append(f"Remedy: {self.remedy}")
        lines.append(f"Replay: {self.replay}")
        return "\n  ".join([f"Seed {self.seed} fails:", *map(visible, lines)])


@dataclass(kw_only=True)
class Result:
    """The verdict of a simulation. `output`, `value`, `trace` and `log` are of the first failure, or the last seed."""

    report: record.Run = field(repr=False)
    seeds: int
    failed_seeds: list[int]
    failures: list[FailedSeed]
    """The first few that differ from each other."""
    output: str = field(default="", repr=False)
    faults: list[str] = field(default_factory=list)
    """What the faults of that run did."""
    trace: str = ""
    """A hash of all that happened in it."""
    log: list[str] = field(default_factory=list, repr=False)
    _value: bytes | None = field(default=None, repr=False)

    @property
    def ok(self) -> bool:
        """Whether no check has failed. `report.checks` says which held, and which were not checked."""
        return self.report.outcome == "held"

    @property
    def value(self) -> Any:
        """What the function returned."""
        return None if self._value is None else pickle.loads(self._value)

    @property
    def story(self) -> list[str]:
        """The steps that led to the first failure, as lines of text."""
        return self.failures[0].story if self.failures else []

    def __str__(self) -> str:
        report = self.report
        lines = [f"{each}\n" for each in self.failures]
        for check in report.checks:
            lines.append(visible(f"{check.name} {check.verdict}: {check.text}"))
            if check.name != RESULTS or not self.failures:
                lines += [f"  {visible(line)}" for line in check.details]
        lines += map(visible, report.notes)
        if report.error:
            lines.append("The run is invalid: " + "\n".join(map(visible, report.error.split("\n"))))
        return "\n".join([*lines, f"{visible(report.headline)}. To repeat: {visible(report.command)}"])


def conclude(search: Search, report: record.Run, replay: Replay, ending: BaseException | None) -> Result:
    """Fills in `report`. `ending` is what cut the search short."""
    tally = search.tally
    failures = [_told(each, replay, search.judge) for each in tally.failures]
    attempt = tally.failures[0].attempt if failures else tally.last
    if isinstance(ending, UndisturbedRunError):
        attempt = ending.failure.attempt
        failed = _told(ending.failure, replay, search.judge)
        failures.insert(0, failed)
        report.notes = _shared_files(attempt.outcome)
        report.outcome = "broken"
        report.error = f"without any fault, in seed {failed.seed}, {failed.message}"
    elif isinstance(ending, Exception):
        report.outcome = "broken"
        report.error = str(ending)
    else:
        report.checks = [_results(search, failures), *search.judge.read_only(), _determinism(search)]
        report.outcome = "interrupted" if ending is not None and not failures else record.verdict_of(report.checks)
        report.notes = _notes(search)
        report.remarks = search.judge.remarks()
        if search.judge.read_only():
            report.diagnosis = search.judge.diagnosis()
        elif failures:
            first = tally.failures[0]
            diagnosis = search.judge.diagnose(first.finding, first.attempt.outcome.hits)
            report.diagnosis = msgspec.structs.replace(diagnosis, story=first.attempt.outcome.story)
            if not first.planned and (count := len(first.attempt.outcome.hits)) > 1:  # Any may be the cause.
                report.diagnosis.fault += f", or another of the run's {count} faults"
    if failures:
        report.seed = failures[0].seed
        report.command = failures[0].replay
    outcome = Outcome() if attempt is None else attempt.outcome
    report.cluster = outcome.cluster
    return Result(
        report=report,
        seeds=tally.seeds,
        failed_seeds=tally.failed or [each.seed for each in failures],
        failures=failures,
        output=outcome.transcript,
        faults=outcome.story,
        trace=outcome.trace,
        log=outcome.log,
        _value=outcome.value,
    )


def _told(failure: Failure, replay: Replay, judge: Judge) -> FailedSeed:
    order = failure.attempt.order
    outcome = failure.attempt.outcome
    finding = failure.finding
    only = tuple(each.number for each in order.faults)
    diagnosis = judge.diagnose(finding, outcome.hits) if outcome.hits else Diagnosis(RESULTS, finding.text)
    return FailedSeed(
        seed=order.seed,
        only=only,
        kind=finding.kind,
        message=finding.text,
        details=finding.details,
        story=outcome.story,
        culprit=diagnosis.culprit,
        remedy=diagnosis.remedy,
        replay=replay(order.seed, only),
        trace=outcome.trace,
    )


def _results(search: Search, failures: list[FailedSeed]) -> Check:
    tally = search.tally
    if failures:
        first = failures[0]
        return Check(
            RESULTS, "failed", first.message, [f"seed {first.seed}, after: {'; '.join(first.story)}", *first.details]
        )
    gaps = [f"the death of {listed(list(tally.spared), NAMES_MAX)}"] if tally.spared else []
    gaps += [f"{counted(count, 'run')} in which {why}" for why, count in tally.excused.most_common(2)]
    called = tally.called.union(search.first.outcome.sites if search.first is not None else ())
    if tally.faults and (missed := sorted(called - tally.interrupted)):
        gaps.append(f"faults during {listed([f'`{name}`' for name in missed], NAMES_MAX)}, which no seed has struck")
    advice = "run more seeds" if FaultKind.KILL_DRIVER in search.kinds else "add kill_driver to the faults"
    return search.judge.check(gaps, search.program.asserts, advice)


def _determinism(search: Search) -> Check:
    if search.unrepeatable is not None:
        return _nondeterminism(*search.unrepeatable)
    if not search.tally.repeated:
        return Check(DETERMINISM, "undecided", f"{NOT_CHECKED}no run was repeated")
    return Check(
        DETERMINISM, "held", f"{counted(search.tally.repeated, 'run')} repeated exactly in another interpreter"
    )


def _nondeterminism(attempt: Attempt, second: Outcome) -> Check:
    first = attempt.outcome
    parts = [("the output", first.transcript.splitlines(), second.transcript.splitlines())]
    parts += [("the returned value", list(first.observation.output.lines), list(second.observation.output.lines))]
    for name in sorted({*first.observation.files, *second.observation.files}):
        one, other = (
            [*x.lines, x.digest] if (x := each.observation.files.get(name)) else [] for each in (first, second)
        )
        parts.append((f"the file {name}", one, other))
    parts.append(("the event log", first.log, second.log))
    what, one, other = next(
        (each for each in parts if each[1] != each[2]), ("the trace", [first.trace], [second.trace])
    )
    changes = [line for line in difflib.unified_diff(one, other, n=0, lineterm="") if not line.startswith("@@")][2:]
    text = f"{NOT_CHECKED}that a failure would replay, because two runs of seed {attempt.order.seed} differ in {what}"
    causes = "Memory addresses, file times, native code and files outside the working directory are not simulated."
    return Check(DETERMINISM, "undecided", text, [*changes[:DIFFERENCE_LINES], *(_shared_files(first) or [causes])])


def _shared_files(outcome: Outcome) -> list[str]:
    advice = "With a relative path, each run has a file of its own."
    return [f"All runs share {listed(outcome.outside, NAMES_MAX)}. {advice}"] if outcome.outside else []


def _notes(search: Search) -> list[str]:
    tally = search.tally
    notes = []
    if search.first is not None:
        if outside := search.first.outcome.outside:
            notes.append(f"Seeds ran one at a time, because all of them write {listed(outside, NAMES_MAX)}.")
        if left_out := search.first.order.left_out:
            notes.append(
                f"Runs started without {listed(left_out, NAMES_MAX)}, which the program writes before it reads."
            )
    if tally.endless >= ENDLESS_MAX:
        notes.append(f"The search ended early, after {tally.endless} runs that would not end.")
    faults = ", ".join(f"{count:,} {kind}" for kind, count in tally.faults.most_common()) or "none"
    failed = f" ({listed([str(each) for each in tally.failed], SEEDS_MAX)})" if tally.failed else ""
    return [*notes, f"{counted(tally.seeds, 'seed')}, {len(tally.failed):,} failed{failed}. Faults: {faults}."]
