"""Judges the runs of a program under faults by its undisturbed runs.

Role: pure. The judge keeps all observations, so a later undisturbed run can acquit an earlier trial.

Rules
- The check holds only for what was compared. With nothing to compare, or no fault, it is undecided.
- A slowed run counts as undisturbed unless it has lost results. A program that drops late results has a defect.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import msgspec

from ftray.chaos.record import RESULTS, Check, Diagnosis
from ftray.chaos.verdicts.comparison import Expectation
from ftray.chaos.verdicts.diagnosis import DELAYED, Finding, Strike, diagnose
from ftray.chaos.verdicts.lines import row_of
from ftray.chaos.verdicts.observation import Content, Observation
from ftray.chaos.verdicts.template import Template

ERROR_LINES, ERROR_CHARS = 15, 200
TOTALS_MAX = 2
"""If a delay changes more lines than this, they follow the order of completion, like a running total."""
OUTPUT = "the output"
_EXCEPTION = re.compile(r"(?:[\w.]+\.)?(\w*(?:Error|Exception|Interrupt|Exit|Empty|Full)\b(?:\(\w+\))?(?::.*)?)")
_OUR_FRAME = re.compile(
    r'^  File "(?:.*/ftray/(?:api|worker|chaos|sim)/.*|<string>|<frozen runpy>)", .*\n(?:    .*\n)*', re.M
)
_KERNEL = "SIGKILL comes from outside"
"""The start of ftray's guess at the cause of a SIGKILL, which is wrong for an injected one."""


class Trial(msgspec.Struct, frozen=True):
    """A run under faults."""

    observation: Observation
    strikes: tuple[Strike, ...] = ()
    label: str = ""
    """Such as "run 5" or "seed 17"."""


def failure_of(observation: Observation, struck: bool = False) -> Finding | None:
    """What is wrong with a run on its own: a hang, an exit code, or the objection of the user's check."""
    if observation.hang:
        return Finding("hang", f"the program hangs: {observation.hang[0]}", list(observation.hang[1:]))
    if observation.exit_code:
        code = observation.exit_code
        text = f"the program ended with {f'exit code {code}' if code > 0 else f'signal {-code}'}"
        lines = _OUR_FRAME.sub("", observation.errors).strip().splitlines() or list(observation.output.lines)
        lines = [line for line in lines if not (struck and _KERNEL in line)]
        raised = next((found[1] for line in reversed(lines) if (found := _EXCEPTION.fullmatch(line))), "")
        cause = raised.partition(". ")[0][:ERROR_CHARS]
        return Finding("error", f"{text} ({cause})" if cause else text, lines[-ERROR_LINES:])
    if observation.objection:
        return Finding("output", observation.objection[0], list(observation.objection[1:]))
    return None


class Judge:
    """With `users_check`, that has judged the output (`Observation.objection`), and only files are compared."""

    def __init__(self, users_check: bool = False) -> None:
        self._users_check = users_check
        self._drops_late = False
        self.references: list[Observation] = []
        self.trials: list[Trial] = []
        self._expectations: dict[str, Expectation] | None = None

    def learn(self, observation: Observation) -> None:
        """Takes an undisturbed run. One that has failed teaches nothing."""
        if failure_of(observation) is not None:
            return
        if observation.slowed and self._has_lost(observation):
            self._drops_late = True
        else:
            self.references.append(observation)
            self._expectations = None

    def add(self, trial: Trial) -> None:
        self.trials.append(trial)

    def _contents(self, observation: Observation) -> dict[str, Content]:
        files = {f"the file {name}": content for name, content in observation.files.items()}
        return files if self._users_check else {OUTPUT: observation.output, **files}

    @property
    def _expected(self) -> dict[str, Expectation]:
        """For the output, and each file that all undisturbed runs have."""
        if self._expectations is None:
            runs = [self._contents(each) for each in self.references]
            duration_s = max((each.duration_s for each in self.references), default=0.0)
            self._expectations = {
                name: Expectation([run[name] for run in runs], duration_s)
                for name in (runs[0] if runs else ())
                if all(name in run for run in runs)
            }
        return self._expectations

    @property
    def _files_vary(self) -> bool:
        return len({frozenset(each.files) for each in self.references}) > 1

    def _has_lost(self, slowed: Observation) -> bool:
        """Whether a slowed run has fewer lines or smaller integers, where the undisturbed runs agree."""
        plain = [self._contents(each) for each in self.references]
        for name, content in self._contents(slowed).items():
            if name in self._expected and self._expected[name].compare(content)[0] and not content.binary:
                found = Template([run[name].lines for run in plain], slowed.duration_s).compare(content.lines)
                smaller = len(found.missing) <= TOTALS_MAX and _sum(found.unexpected) < _sum(found.missing)
                if len(found.unexpected) < len(found.missing) or smaller:
                    return True
        return False

    def fault_of(self, observation: Observation, lossy: bool = False) -> Finding | None:
        """What is wrong with a run under faults. `lossy`: prints of tasks may have been lost with their node."""
        if failure := failure_of(observation, struck=True):
            return failure
        contents = self._contents(observation)
        for name, expectation in self._expected.items():
            if name not in contents:
                return Finding("file", f"{name} is missing", growth=-1)
            difference = expectation.compare(contents[name])[0]
            if difference is None and name == OUTPUT and self._by_prints and not lossy:
                difference = expectation.compare_printed(contents[name])
            if difference is not None:
                text = f"{name} {difference.text}"
                return Finding("output" if name == OUTPUT else "file", text, difference.details, difference.growth)
        if self.references and not self._files_vary and (new := sorted(contents.keys() - self._expected.keys())):
            return Finding("file", f"{new[0]} exists only after a fault")
        return None

    @property
    def _by_prints(self) -> bool:
        """Whether the prints of tasks and actors are all that the output offers."""
        output = self._expected.get(OUTPUT)
        return output is not None and not output.compared and bool(output.printed)

    def failures(self) -> Iterator[tuple[Trial, Finding]]:
        """The failed trials. A difference in a run that no fault hit is not held against the program."""
        for trial in self.trials:
            lossy = any(strike.node for strike in trial.strikes)
            if trial.strikes and (finding := self.fault_of(trial.observation, lossy)):
                yield trial, finding

    def diagnosis(self) -> Diagnosis | None:
        """Of the first failed trial."""
        for trial, finding in self.failures():
            found = diagnose(finding, trial.strikes)
            if self._drops_late and finding.kind in ("output", "file"):
                found.remedy = DELAYED
            return found
        return None

    def unchecked(self) -> list[str]:
        """The parts of the output and the files that are not compared, each to follow "not checked:"."""
        parts = [f"in {name}, {part}" for name, each in self._expected.items() for part in each.unchecked]
        if OUTPUT in self._expected and any(each.output.printed for each in self.references):
            some = "repeated, added or lost lines that" if self._by_prints else "what"
            parts.append(f"{some} tasks and actors print, because retries repeat it")
        if self._files_vary:
            parts.append("files whose names vary without faults")
        return parts

    def check(self) -> Check:
        """The check `results`."""
        struck = [trial for trial in self.trials if trial.strikes]
        if failed := list(self.failures()):
            trial, finding = failed[0]
            where = f"{trial.label or 'a run'}, after: {'; '.join(strike.text for strike in trial.strikes[-5:])}"
            count = [f"{len(failed):,} of {_runs(len(struck))} under faults failed"] * (len(failed) > 1)
            return Check(RESULTS, "failed", finding.text, [where, *finding.details, *count])
        if not struck:
            return Check(RESULTS, "undecided", "not checked: no fault struck a run, so this proves nothing")
        details = [f"not checked: {part}" for part in self.unchecked()]
        ended = f"{_runs(len(struck))} under faults ended with exit code 0"
        compared = [f"{name} ({each.compared})" for name, each in self._expected.items() if each.compared]
        compared += ["what tasks and actors print"] * self._by_prints
        if not compared and not self._users_check:
            silent = not any(each.output.size_bytes or each.files for each in self.references)
            why = (
                "the program prints nothing" if silent else "nothing in the output is the same in all undisturbed runs"
            )
            advice = "Print or assert the results, or name the files that hold them with --compare."
            return Check(RESULTS, "undecided", f"not checked: {why}; {ended}", [*details, advice])
        for trial in struck:
            for name, content in self._contents(trial.observation).items():
                if name in self._expected and self._expected[name].compare(content)[1]:
                    text = f"not checked: whether order matters. {name.capitalize()[0]}{name[1:]} had the same values"
                    return Check(RESULTS, "undecided", f"{text} in another order in {trial.label or 'a run'}", details)
        if len(compared) > 4:
            compared[3:] = [f"{len(compared) - 3:,} more files"]
        good = ["passed the check"] * self._users_check
        good += [f"matched {_runs(len(self.references))} without faults in {', '.join(compared)}"] * bool(compared)
        return Check(RESULTS, "held", f"{_runs(len(struck))} under faults {' and '.join(good)}", details)


def _runs(count: int) -> str:
    return f"{count:,} run{'s' * (count != 1)}"


def _sum(lines: list[str]) -> int:
    return sum(int(value) for line in lines for value in row_of(line).values if value.isdecimal() and len(value) < 19)
