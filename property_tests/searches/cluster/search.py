"""The search of `python -m property_tests.searches programs`: random programs on whole clusters under faults.

Role: shell around `cluster.runner`. It needs greenlet.

Shrinking keeps a candidate only if it fails with the same kind and signature, so that one defect is not shrunk into
another.
"""

from __future__ import annotations

import importlib.util
import logging
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec

from chaos.programs import Program, render, shrink
from ftray.chaos.faults import Fault
from property_tests.searches.cluster import scenario_files
from property_tests.searches.cluster.fault_drawing import GROUPS
from property_tests.searches.cluster.runner import run_scenario
from property_tests.searches.cluster.scenario import Choices, Scenario, draw_scenario
from property_tests.searches.search import CRASH, Result

RUNS_MAX = 150
CPU_S_MAX = 120.0
NOT_INSTALLED = "hypothesis would shrink it further: pip install 'ftray[sim]'"


@dataclass
class ProgramResult(Result):
    scenario: Scenario
    options: str
    """The words of the replay command that select this run."""
    signature: str = ""
    scenario_file: str = ""
    program_file: str = ""

    @property
    def replay(self) -> str:
        return f"python -m property_tests.searches programs {self.options}"

    def inputs(self) -> str:
        program = self.scenario.program
        layout = self.scenario.layout
        shrunk = f" ({self.shrunk})" if self.shrunk else ""
        saved = f", saved as {self.program_file}" if self.program_file else ""
        source = "\n".join(f"    {line}".rstrip() for line in render(program).splitlines())
        faults = "\n".join(f"    {each}" for each in self.scenario.faults) or "    none"
        return f"Program{shrunk}{saved}:\n{source}\nCluster:\n    {layout}\n    {program.shape}\nFaults:\n{faults}"

    def as_json(self) -> dict[str, Any]:
        return {
            **super().as_json(),
            "faults": [str(fault) for fault in self.scenario.faults],
            "signature": self.signature,
            "program": render(self.scenario.program),
            "program_file": self.program_file,
            "scenario": msgspec.to_builtins(self.scenario),
            "scenario_file": self.scenario_file,
        }


@dataclass(frozen=True)
class ProgramSearch:
    choices: Choices = field(default_factory=Choices)
    scenario: Scenario | None = None
    """A scenario to run instead of a drawn one. Another seed gives it other delays and another order of threads."""
    scenario_file: str = ""
    debug: bool = False
    """The event log includes the runtime's debug messages."""

    def run(self, seed: int) -> ProgramResult:
        return self.run_scenario(self._scenario(seed))

    def run_scenario(self, scenario: Scenario) -> ProgramResult:
        report = run_scenario(scenario, log_level=logging.DEBUG if self.debug else logging.INFO)
        scenario = msgspec.structs.replace(scenario, faults=report.faults or scenario.faults)
        return ProgramResult(
            scenario,
            self.command_options(scenario.seed),
            report.signature,
            seed=scenario.seed,
            kind=report.kind,
            message=report.message,
            trace=report.trace,
            virtual_ms=report.virtual_ms,
            cpu_s=report.cpu_s,
            operations=scenario.program.calls,
            log=report.log,
        )

    def crashed(self, seed: int, message: str) -> ProgramResult:
        return ProgramResult(self._scenario(seed), self.command_options(seed), seed=seed, kind=CRASH, message=message)

    def shrinker(self, failed: ProgramResult, on_progress: Callable[[str], object]) -> ProgramShrinker:
        return ProgramShrinker(failed, self.run_scenario, on_progress)

    def files(self, failed: ProgramResult, out: Path) -> tuple[ProgramResult, dict[Path, bytes]]:
        scenario = failed.scenario
        path = out / scenario_files.file_name(scenario)
        script = path.with_suffix(".py")
        files = {path: scenario_files.encode(scenario), script: render(scenario.program).encode()}
        if scenario == self.scenario:
            del files[path]
            path = Path(self.scenario_file)
        options = ProgramSearch(Choices(), scenario, str(path), self.debug).command_options(scenario.seed)
        return replace(failed, options=options, scenario_file=str(path), program_file=str(script)), files

    def _scenario(self, seed: int) -> Scenario:
        if self.scenario is None:
            return draw_scenario(seed, self.choices)
        return msgspec.structs.replace(self.scenario, seed=seed)

    def command_options(self, seed: int) -> str:
        words = [] if self.scenario is not None and self.scenario.seed == seed else [f"--seed {seed}"]
        if self.scenario is not None:
            words.append(f"--scenario {shlex.quote(self.scenario_file)}")
        for name in ("heads", "nodes", "calls"):
            if (value := getattr(self.choices, name)) is not None:
                words.append(f"--{name} {value}")
        if self.choices.groups != tuple(GROUPS):
            words.append(f"--faults {','.join(self.choices.groups) or 'none'}")
        for name, flag in {"durable": "durability", "transfers": "transfers", "swarm": "swarm", "spot": "spot"}.items():
            if (value := getattr(self.choices, name)) is not None:
                words.append(f"--{flag}" if value else f"--no-{flag}")
        if self.debug:
            words.append("--log-level debug")
        return " ".join(words)


class ProgramShrinker:
    """Shrinks the program and the faults of a failure together."""

    def __init__(
        self, failed: ProgramResult, run: Callable[[Scenario], ProgramResult], on_progress: Callable[[str], object]
    ) -> None:
        self._first = self._best = failed
        self._run = run
        self._on_progress = on_progress
        self._failures = {(failed.scenario.program, failed.scenario.faults): failed}
        self._runs = 0
        self._cpu_s = 0.0

    def run(self) -> ProgramResult:
        first = self._first.scenario
        program, faults = shrink(first.program, first.faults, self._fails, RUNS_MAX, lambda each: list(_simpler(each)))
        self._best = self._failures[program, tuple(faults)]
        return self.result()

    def result(self) -> ProgramResult:
        note = "" if importlib.util.find_spec("hypothesis") else f"; {NOT_INSTALLED}"
        text = f"shrunk from {_size(self._first)} to {_size(self._best)} in {self._runs} runs{note}"
        return replace(self._best, shrunk=text)

    def _fails(self, program: Program, faults: Sequence[Fault]) -> bool:
        if self._cpu_s >= CPU_S_MAX:
            return False
        result = self._run(msgspec.structs.replace(self._first.scenario, program=program, faults=tuple(faults)))
        self._runs += 1
        self._cpu_s += result.cpu_s
        alike = (result.kind, result.signature) == (self._first.kind, self._first.signature)
        if alike:
            self._best = self._failures[program, tuple(faults)] = result
        self._on_progress(f"shrinking: {_size(self._first)} -> {_size(self._best)}, {self._runs} runs")
        return alike


def _size(result: ProgramResult) -> str:
    return f"{len(result.scenario.program.steps)} steps and {len(result.scenario.faults)} faults"


def _simpler(fault: Fault) -> Iterator[Fault]:
    """Variants to try while shrinking, the simplest first."""
    for delay_ms in (0.0, float(round(fault.delay_ms))):
        if delay_ms != fault.delay_ms:
            yield msgspec.structs.replace(fault, delay_ms=delay_ms)
    if fault.duration_ms:
        yield msgspec.structs.replace(fault, duration_ms=0.0)
    if fault.permanent:
        yield msgspec.structs.replace(fault, permanent=False)
    if fault.count > 1:
        yield msgspec.structs.replace(fault, count=1)
    if fault.flag:
        yield msgspec.structs.replace(fault, flag=False)
