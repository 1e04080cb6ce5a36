"""Measures a row on each of its systems, in child processes.

Role: shell. One child runs at a time, so a failure or a hang affects only its row and system. Each child has a private
folder as its home, its working directory and its session root. The systems take turns, so that a drift of the
machine's speed favours none.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from benchmarks.isolation import private_home
from benchmarks.protocol import Answers, Request, read_answers
from benchmarks.results import Result
from benchmarks.rows import OTHER, OURS, Row, System
from ftray.exceptions import FtrayError
from ftray.raylet.session import scratch

SOURCE = Path(__file__).resolve().parents[1]
"""The folder that has the package `ftray`."""
START_AND_STOP_S = 20.0
"""How long a child may outlast its system's budget."""
LOG_TAIL_CHARS = 4_000
NOT_INHERITED = ("FTRAY_ADDRESS", "RAY_ADDRESS", "COLUMNS")
"""With an address, `init` would join a cluster instead of starting a node. With few columns, commands would wrap the
cells for which a benchmark waits."""


class BenchmarkError(FtrayError):
    """A benchmark could not be run, gave a wrong result, or took too long."""


class Turn(NamedTuple):
    """One child, which takes `samples` samples, beginning with the one numbered `repeat`."""

    system: System
    repeat: int
    samples: int


def turns(row: Row) -> Iterator[Turn]:
    """The children of a row, in the order in which they run.

    If each sample has its own child, the order of the systems is reversed in every other repeat. Otherwise each system
    has one child, and ftray has a second one after the others, for half of its samples. Another commit of ftray has
    two children as well, because the first samples of a child may be slower.
    """
    repeats = {system.label: min(row.repeats, system.repeats_max or row.repeats) for system in row.systems}
    if row.fresh:
        for repeat in range(row.repeats):
            systems = reversed(row.systems) if repeat % 2 else iter(row.systems)
            yield from (Turn(system, repeat, 1) for system in systems if repeat < repeats[system.label])
        return
    second_turns = []
    for system in row.systems:
        is_split = len(row.systems) > 1 and system.label in (OURS, OTHER)
        later = repeats[system.label] // 2 if is_split else 0
        earlier = repeats[system.label] - later
        yield Turn(system, 0, earlier)
        if later:
            second_turns.append(Turn(system, earlier, later))
    yield from reversed(second_turns)


def environment_of(row: Row, system: System) -> str:
    """The name of the environment in which a system runs a row."""
    return system.environment or row.suite.environment


@dataclass(frozen=True, slots=True)
class Runner:
    """The conditions that all rows of a run share."""

    interpreters: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """For each environment, the command that starts its interpreter. The default is this process's interpreter."""
    scale: float = 1.0
    other_source: Path | None = None
    """Like `SOURCE`, for the system `OTHER`."""
    on_step: Callable[[str], None] = lambda text: None
    """Called with the row and the system before each child starts."""

    def measure(self, row: Row) -> Result:
        """Measures a row on all its systems. A system that fails gets no further turn, and the result has its error.

        If checksums differ, every system that gave one has failed, since any of them may be the wrong one.
        """
        result = Result(row)
        checksums: set[tuple[str, str]] = set()
        if row.prepare:
            self.on_step(f"{row.name}: preparing")
            try:
                self._run_child(row, Turn(row.systems[0], 0, 0), row.prepare)
            except BenchmarkError as error:
                result.errors = {system.label: f"the preparation failed: {error}" for system in row.systems}
        for turn in turns(row):
            label = turn.system.label
            if label in result.errors:
                continue
            self.on_step(f"{row.name}: {label}")
            try:
                answers = self._run_child(row, turn, row.suite.driver or turn.system.program or row.program)
            except BenchmarkError as error:
                result.errors[label] = str(error)
            else:
                result.add(label, answers.samples, answers.notes, answers.unfinished)
                if answers.checksum is not None:
                    checksums.add((label, answers.checksum))
        if len({checksum for _, checksum in checksums}) > 1:
            found = ", ".join(f"{label} gave {checksum!r:.200}" for label, checksum in sorted(checksums))
            result.errors = {label: f"the checksums differ: {found}" for label, _ in checksums} | result.errors
        return result

    def _run_child(self, row: Row, turn: Turn, driver: str) -> Answers:
        """Runs one child to its end. The samples that it took before a timeout count. Raises BenchmarkError."""
        system = turn.system
        budget_s = min(row.timeout_s, system.budget_s or row.timeout_s)
        limit_s = min(row.timeout_s, budget_s + START_AND_STOP_S)
        package = f"{row.suite.root}.{row.suite.name}"
        python = self.interpreters.get(environment_of(row, system), [sys.executable])
        with scratch.folder() as folder:
            output = Path(folder, "answers")
            output.touch()
            request = Request(
                driver=f"{package}.{driver}",
                program=f"{package}.{system.program or row.program}",
                system=system.runs_on or system.name,
                arguments={**row.arguments, **system.arguments},
                settings={**row.suite.settings, **row.settings},
                scale=self.scale,
                repeat=turn.repeat,
                count=turn.samples,
                budget_s=budget_s,
                output=str(output),
            )
            command = [*python, "-m", "benchmarks.child", request.encode()]
            exit_code, log = _supervise(command, folder, self._variables(system, folder), limit_s)
            answers = read_answers(output)
        if exit_code:
            raise BenchmarkError(f"it failed with exit code {exit_code}\n{log}")
        if exit_code is None and not answers.samples and not answers.unfinished:
            raise BenchmarkError(f"it did not finish within {limit_s:g} s\n{log}".strip())
        return answers

    def _variables(self, system: System, folder: str) -> dict[str, str]:
        """Prepares a child's home, and returns its environment variables."""
        source = self.other_source if self.other_source and system.name == OTHER else SOURCE
        inherited_paths = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
        return {
            # Generated data and Playwright's browsers are in the user's cache.
            "XDG_CACHE_HOME": os.path.expanduser("~/.cache"),
            **{name: value for name, value in os.environ.items() if name not in NOT_INHERITED},
            **private_home(folder),
            **dict.fromkeys(("TMPDIR", "RAY_TMPDIR", "FTRAY_SESSION_ROOT"), folder),
            "PYTHONPATH": os.pathsep.join([str(source), *inherited_paths]),
            **system.variables,
        }


def _supervise(command: list[str], folder: str, variables: dict[str, str], limit_s: float) -> tuple[int | None, str]:
    """Runs a child. Returns its exit code, which is None after a timeout, and the end of its output."""
    log = Path(folder, "output.log")
    with log.open("wb") as output:
        # Leaving this block closes the child's stdin, which ends it and its descendants. So does this process's death.
        with subprocess.Popen(
            command,
            cwd=folder,
            env=variables,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            start_new_session=True,
        ) as process:
            try:
                exit_code: int | None = process.wait(limit_s)
            except subprocess.TimeoutExpired:
                exit_code = None
            except KeyboardInterrupt:
                process.communicate()  # `with` would not wait for the child after an interrupt.
                raise
    return exit_code, log.read_text(encoding="utf-8", errors="replace").strip()[-LOG_TAIL_CHARS:]
