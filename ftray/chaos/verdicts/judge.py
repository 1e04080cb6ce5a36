"""Judges the runs of a program under faults by its undisturbed runs.

Role: pure. The judge keeps all observations, so a later undisturbed run can clear an earlier trial.

Rules
- The check holds only for what was compared. With nothing to compare, or no fault, it is undecided.
- A slowed run counts as undisturbed unless it has lost results after a timeout or a sleep. A program that drops late
  results has a defect. One whose result follows the order of completion has none.
- The log may gain lines after a fault. Files that nobody has named may change. Both are told, and fail nothing.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import msgspec

from ftray.base.wire.text import counted
from ftray.chaos.record import NOT_CHECKED, READ_ONLY, RESULTS, Check, Diagnosis
from ftray.chaos.verdicts import file_sets, repeats, restarts, written
from ftray.chaos.verdicts.comparison import Difference, Expectation
from ftray.chaos.verdicts.diagnosis import (
    DELAYED,
    Finding,
    Hit,
    diagnose,
    diagnose_repetition,
    listed,
    read_only_writes,
)
from ftray.chaos.verdicts.facts import Facts
from ftray.chaos.verdicts.lines import row_of
from ftray.chaos.verdicts.observation import EMPTY, Content, Observation
from ftray.chaos.verdicts.template import Template
from ftray.owner.tasks.unread_errors import GUTTER

ERROR_LINES = 15
ERROR_CHARS = 200
TOTALS_MAX = 2
"""If a delay changes more lines than this, they follow the order of completion, like a running total."""
OUTPUT = "the output"
LOG = "the log (stderr)"
_EXCEPTION = re.compile(r"(?:[\w.]+\.)?(\w*(?:Error|Exception|Interrupt|Exit|Empty|Full)\b(?:\(\w+\))?(?::.*)?)")
_OUR_FRAME = re.compile(
    r'^  File "(?:.*/ftray/(?:api|driver|owner|worker|chaos|sim)/.*|<string>|<frozen runpy>)", .*\n(?:    .*\n)*', re.M
)
_KERNEL = "SIGKILL comes from outside"
"""The start of ftray's guess at the cause of a SIGKILL, which is wrong for an injected one."""


class Trial(msgspec.Struct, frozen=True):
    """A run under faults."""

    observation: Observation
    hits: tuple[Hit, ...] = ()
    label: str = ""
    """The name of the run, such as "run 5" or "seed 17"."""


def failure_of(observation: Observation, under_faults: bool = False) -> Finding | None:
    """What is wrong with a run on its own: a hang, an exit code, or the objection of the user's check. Under
    faults, so is a replay that has changed an actor's state."""
    if under_faults and (diverged := repeats.divergence(observation.facts)):
        return diverged
    if observation.hang:
        return Finding("hang", f"the program hangs: {observation.hang[0]}", list(observation.hang[1:]))
    if observation.exit_code:
        code = observation.exit_code
        text = f"the program ended with {f'exit code {code}' if code > 0 else f'signal {-code}'}"
        lines = _OUR_FRAME.sub("", observation.errors).strip().splitlines() or list(observation.output.lines)
        lines = [line for line in lines if not (under_faults and _KERNEL in line)]
        lines = [line for line in lines if GUTTER.rstrip() not in line]  # These would displace the program's own error.
        raised = next((found[1] for line in reversed(lines) if (found := _EXCEPTION.fullmatch(line))), "")
        cause = raised.partition(". ")[0][:ERROR_CHARS]
        return Finding("error", f"{text} ({cause})" if cause else text, lines[-ERROR_LINES:])
    if observation.objection:
        return Finding("output", observation.objection[0], list(observation.objection[1:]))
    return None


class Judge:
    """Compares runs under faults with undisturbed ones. With `users_check`, the user's check has judged the output
    (`Observation.objection`), and only files are compared."""

    def __init__(self, users_check: bool = False) -> None:
        self._users_check = users_check
        self._drops_late = False
        self.references: list[Observation] = []
        self.trials: list[Trial] = []
        self.facts = Facts()
        self.doubted: set[str] = set()
        """The labels of trials whose difference did not recur with the same faults."""
        self._late = ""
        """How a result has shrunk in a slowed run that counts as undisturbed."""
        self._expectations: dict[str, Expectation] | None = None
        self._sets = file_sets.FileSets([])
        self._shared: dict[Content, Content] = {}

    def learn(self, observation: Observation) -> None:
        """Takes an undisturbed run. One that has failed teaches nothing."""
        self.facts.add(observation.facts)
        if failure_of(observation) is not None:
            return
        lost = self._lost(observation) if observation.slowed else ""
        if lost and any(fact.kind in ("timeout", "deadline") for fact in observation.facts):
            self._drops_late = True
        else:
            self.references.append(observation)
            self._expectations = None
            self._sets = file_sets.FileSets([each.files for each in self.references])
            self._late = self._late or lost

    def add(self, trial: Trial) -> None:
        observation = trial.observation
        self.facts.add(observation.facts)
        # Thousands of trials write the same.
        files = {name: each and self._shared.setdefault(each, each) for name, each in observation.written.items()}
        log = self._shared.setdefault(observation.log, observation.log)
        comparisons = tuple(fact for fact in observation.facts if fact.kind in repeats.COMPARISONS)
        observation = msgspec.structs.replace(observation, written=files, log=log, facts=comparisons)
        self.trials.append(Trial(observation, trial.hits, trial.label))

    def _contents(self, observation: Observation) -> dict[str, Content]:
        files = {f"the file {name}": content for name, content in observation.files.items()}
        for pattern, names in self._sets.members(observation.files).items():
            files[file_sets.described(pattern)] = file_sets.joined(files.pop(f"the file {name}") for name in names)
        return files if self._users_check else {OUTPUT: observation.output, **files, LOG: observation.log}

    @property
    def _expected(self) -> dict[str, Expectation]:
        """What is expected of the output, the log, each file of all undisturbed runs, and each set of others."""
        if self._expectations is None:
            runs = [self._contents(each) for each in self.references]
            duration_s = max((each.duration_s for each in self.references), default=0.0)
            self._expectations = {
                name: Expectation([run[name] for run in runs], duration_s)
                for name in (runs[0] if runs else ())
                if all(name in run for run in runs)
            }
        return self._expectations

    def _difference(self, name: str, content: Content, killed: Content | None = None) -> Difference | None:
        expectation = self._expected[name]
        if killed is not None:
            return expectation.compare_resumed(killed, content, name == LOG)[0]
        return expectation.compare_log(content)[0] if name == LOG else expectation.compare(content)[0]

    def _lost(self, slowed: Observation) -> str:
        """The difference, if a slowed run has fewer lines or smaller integers where the undisturbed runs agree."""
        plain = [self._contents(each) for each in self.references]
        for name, content in self._contents(slowed).items():
            if name in self._expected and not content.binary and (difference := self._difference(name, content)):
                found = Template([run[name].lines for run in plain], slowed.duration_s).compare(content.lines)
                smaller = len(found.missing) <= TOTALS_MAX and _sum(found.unexpected) < _sum(found.missing)
                if len(found.unexpected) < len(found.missing) or smaller:
                    return f"{name} {difference.text}"
        return ""

    def fault_of(self, observation: Observation, lossy: bool = False) -> Finding | None:
        """What is wrong with a run under faults. `lossy`: prints of tasks may have been lost with their node."""
        if failure := failure_of(observation, under_faults=True):
            return failure
        for pattern, miscount in self._sets.miscounted(observation.files):
            text = f"{file_sets.described(pattern)} {miscount.text}"
            return Finding("file", text, growth=miscount.growth, names_vary=True)
        contents = self._contents(observation)
        for name, expectation in self._expected.items():
            if name not in contents:
                return Finding("file", f"{name} is missing", growth=-1)
            killed = _killed(observation, name)
            difference = self._difference(name, contents[name], killed)
            if difference is None and name in (OUTPUT, LOG) and self._by_prints and not lossy:
                printed = (*(killed or EMPTY).printed, *contents[name].printed)
                difference = expectation.compare_printed(Content(printed=printed))
            if difference is not None:
                text = f"{name} {difference.text}"
                kind = "output" if name in (OUTPUT, LOG) else "file"
                return Finding(kind, text, difference.details, difference.growth)  # type: ignore[arg-type]
        if self.references and (new := sorted(contents.keys() - self._expected.keys())):
            return Finding("file", f"{new[0]} exists only after a fault")
        return None

    @property
    def _by_prints(self) -> bool:
        """Whether the prints of tasks and actors are the only values that the program shows."""
        streams = [self._expected[name] for name in (OUTPUT, LOG) if name in self._expected]
        return any(each.printed for each in streams) and not any(each.has_values for each in streams)

    def differences(self) -> Iterator[tuple[Trial, Finding]]:
        """The trials that went wrong. A difference in a run that no fault hit is not held against the program."""
        for trial in self.trials:
            lossy = any(hit.node for hit in trial.hits)
            if trial.hits and (finding := self.fault_of(trial.observation, lossy)):
                yield trial, finding

    def failures(self) -> Iterator[tuple[Trial, Finding]]:
        """The entries of `differences` that are not in doubt."""
        return (each for each in self.differences() if each[0].label not in self.doubted)

    def diagnose(self, finding: Finding, hits: Sequence[Hit]) -> Diagnosis:
        if (found := diagnose_repetition(finding, hits, self.facts)) is not None:
            return found
        found = diagnose(finding, hits, self.facts)
        if not found.remedy and (restart := next((hit for hit in hits if hit.driver), None)) is not None:
            found = restarts.diagnose(finding, restart, self.facts)
        if self._drops_late and finding.kind in ("output", "file") and finding.growth <= 0:
            found.remedy = DELAYED
        return found

    def diagnosis(self) -> Diagnosis | None:
        """Diagnoses the first read-only method that writes, or else the first failed trial."""
        if found := read_only_writes(self.facts):
            return found[0]
        return next((self.diagnose(finding, trial.hits) for trial, finding in self.failures()), None)

    def read_only(self) -> list[Check]:
        """The check `read-only`, which is shown only if it fails."""
        found = read_only_writes(self.facts)
        return [Check(READ_ONLY, "failed", first.what, [each.what for each in found[1:]]) for first in found[:1]]

    def remarks(self) -> list[str]:
        """Sentences for the verdict's last line, about restarts of the driver, attempts and replays."""
        restart = restarts.remark(self.facts, self._restarts)
        if self.diagnosis() is not None:
            return [restart] if self.facts.of("resumable") else []
        return [restart, *repeats.remarks(self.facts, self._comparisons)]

    @property
    def _restarts(self) -> int:
        return sum(hit.driver for trial in self.trials for hit in trial.hits)

    @property
    def _comparisons(self) -> Facts:
        return Facts(fact for trial in self.trials for fact in trial.observation.facts)

    def _unchecked_resumption(self, disturbed: Sequence[Trial]) -> Iterator[str]:
        for trial in disturbed:
            for name, content in self._contents(trial.observation).items():
                killed = _killed(trial.observation, name)
                if killed and (change := self._expected[name].compare_resumed(killed, content, name == LOG)[1]):
                    yield f"lines that resuming may change: in {trial.label or 'a run'}, {name} {change}"
                    return

    def _unchecked_prints(self, disturbed: Sequence[Trial]) -> Iterator[str]:
        everything = [*self.references, *(trial.observation for trial in disturbed)]
        if self.facts.of("unforwarded"):
            yield "what tasks and actors print or log, because log_to_driver is off"
        elif any(each.log.printed or each.output.printed for each in everything):
            printed = {line for each in self.references for line in (*each.output.printed, *each.log.printed)}
            compared = {line for name in (OUTPUT, LOG) if self._by_prints for line in self._expected[name].printed}
            some = "repeated, added or lost lines that" if self._by_prints and printed <= compared else "what"
            yield f"{some} tasks and actors print or log (stdout, stderr), because retries repeat it"

    def _unchecked_log(self, disturbed: Sequence[Trial]) -> Iterator[str]:
        everything = [*self.references, *(trial.observation for trial in disturbed)]
        log = self._expected.get(LOG, Expectation([EMPTY], 0.0))
        if LOG not in self._expected or not log.is_whole:
            if any(each.log.size_bytes for each in everything):
                yield LOG
            return
        unbroken = (trial for trial in disturbed if trial.observation.killed_log is None)
        changes = ((trial, log.compare_log(trial.observation.log)[1]) for trial in unbroken)
        if (found := next((each for each in changes if each[1]), None)) is not None:
            yield (
                f"lines that {LOG} gains after a fault, or that mention retries: in {found[0].label or 'a run'} it "
                f"{found[1]}"
            )
        if parts := log.unchecked:
            yield f"in {LOG}, {parts[0]}"

    def check(self, gaps: Sequence[str] = (), asserts: bool = False, restart_advice: str = "") -> Check:
        """The check `results`. `gaps` are what the faults have left out. `asserts`: the program checks itself.
        `restart_advice` says how to get a restart of the driver, in case there was none."""
        disturbed = [trial for trial in self.trials if trial.hits]
        if failed := list(self.failures()):
            return _failed_check(failed, len(disturbed))
        parts = [*gaps, *restarts.gaps(self.facts, self._restarts, restart_advice), *self._unchecked_calls()]
        if not disturbed:
            text = f"{NOT_CHECKED}no fault struck a run, so this proves nothing"
            return Check(RESULTS, "undecided", text, [NOT_CHECKED + part for part in parts])
        files = written.review(self.references, [(trial.label or "a run", trial.observation) for trial in disturbed])
        parts += files.unchecked
        parts += self._unchecked_output(disturbed)
        undisturbed = Facts(fact for each in self.references for fact in each.facts)
        parts += repeats.gaps(undisturbed, self._comparisons)
        details = [NOT_CHECKED + part for part in parts]
        if doubt := files.doubt or self._doubt(disturbed):
            return Check(RESULTS, "undecided", NOT_CHECKED + doubt, details)
        compared = [*self._compared_output(), *files.compared]
        if not compared and not self._users_check and not asserts:
            return self._nothing_compared(len(disturbed), details)
        evidence = self._evidence(compared, asserts)
        return Check(RESULTS, "held", f"{counted(len(disturbed), 'run')} under faults {evidence}", details)

    def _unchecked_calls(self) -> Iterator[str]:
        if used := self.facts.of("checkpoints"):
            yield (
                f"calls that did not run because the checkpoint directory {listed(used)} had their results: test with "
                "an empty one too"
            )
        if self.facts.callees("unwatched"):
            yield "tasks that child processes of the program submit, which no fault is aimed at"

    def _unchecked_output(self, disturbed: Sequence[Trial]) -> Iterator[str]:
        yield from self._unchecked_resumption(disturbed)
        yield from self._unchecked_prints(disturbed)
        yield from self._unchecked_log(disturbed)
        for pattern in self._sets.patterns:
            if self._sets.usual_count(pattern) is None:
                yield f"the number of files in {file_sets.described(pattern)}, which varies without faults"
        for name, expected in self._expected.items():
            if name != LOG:
                yield from (f"in {name}, {part}" for part in expected.unchecked)

    def _compared_output(self) -> Iterator[str]:
        for name, expected in self._expected.items():
            if expected.compared and (name != LOG or (expected.has_values and expected.is_whole)):
                yield f"{name} ({expected.compared})"
        for pattern in self._sets.patterns:
            if (count := self._sets.usual_count(pattern)) is not None:
                yield f"the number of files {pattern} ({count:,})"
        if self._by_prints:
            yield "what tasks and actors print"

    def _nothing_compared(self, disturbed_count: int, details: list[str]) -> Check:
        silent = not any(each.output.size_bytes or each.log.size_bytes or each.files for each in self.references)
        why = "the program prints nothing" if silent else "nothing in the output is the same in all undisturbed runs"
        ended = f"{counted(disturbed_count, 'run')} under faults ended with exit code 0"
        advice = "Print or assert the results, or name the files that hold them with --compare."
        return Check(RESULTS, "undecided", f"{NOT_CHECKED}{why}; {ended}", [*details, advice])

    def _evidence(self, compared: list[str], asserts: bool) -> str:
        """Says what the runs under faults have passed or matched."""
        if len(compared) > 4:
            compared = [*compared[:3], f"{len(compared) - 3:,} more files"]
        parts = []
        if self._users_check:
            parts.append("passed the check")
        if asserts:
            parts.append("passed the function's assertions")
        if compared:
            parts.append(f"matched {counted(len(self.references), 'run')} without faults in {', '.join(compared)}")
        return " and ".join(parts)

    def _doubt(self, disturbed: Sequence[Trial]) -> str:
        """A difference that fails nothing, and that only the user can judge."""
        for trial, finding in self.differences():
            return (
                f"whether chance or a fault caused a difference that did not recur with the same faults. In "
                f"{trial.label}, {finding.text}, after: {trial.hits[-1].text}"
            )
        if self._late:
            return f"whether timing may change the result. When a call is only delayed, {self._late}"
        for trial in disturbed:
            for name, content in self._contents(trial.observation).items():
                if name != LOG and name in self._expected and self._expected[name].compare(content)[1]:
                    text = f"whether order matters. {name.capitalize()[0]}{name[1:]} had the same values"
                    return f"{text} in another order in {trial.label or 'a run'}"
        return ""


def _killed(observation: Observation, name: str) -> Content | None:
    """What a killed driver wrote to the stream with this name; None for a file, or if no driver was killed."""
    return {OUTPUT: observation.killed_output, LOG: observation.killed_log}.get(name)


def _failed_check(failed: Sequence[tuple[Trial, Finding]], disturbed_count: int) -> Check:
    trial, finding = failed[0]
    where = f"{trial.label or 'a run'}, after: {'; '.join(hit.text for hit in trial.hits[-5:])}"
    details = [where, *finding.details]
    if len(failed) > 1:
        details.append(f"{len(failed):,} of {counted(disturbed_count, 'run')} under faults failed")
    return Check(RESULTS, "failed", finding.text, details)


def _sum(lines: list[str]) -> int:
    return sum(int(value) for line in lines for value in row_of(line).values if value.isdecimal() and len(value) < 19)
