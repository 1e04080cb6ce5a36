"""Runs a suite whose workload is a shipped one: each driver is a process that runs rounds and verifies them itself.

Role: shell. It completes `ftray.chaos.engine`.
"""

from __future__ import annotations

import itertools
import os
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from chaos.harness import machines
from chaos.harness.campaign import WorkloadCampaign
from chaos.harness.namespaces import NamespaceCluster
from chaos.harness.program import DriverSpec, Program
from chaos.workloads.base import EXACTLY_ONCE, LINEARIZABLE, UNSEARCHED
from ftray.chaos import task_marks
from ftray.chaos.campaign import Campaign
from ftray.chaos.engine import GONE_S, Engine, InvalidRunError
from ftray.chaos.layered import LayeredCluster
from ftray.chaos.record import NOT_CHECKED, RESULTS, Check
from ftray.chaos.target import FaultContext
from ftray.cluster_utils import Cluster

CONVERGE_ROUNDS = 4
"""The number of rounds whose duration is added to `ftray.chaos.engine.CONVERGE_S`."""
S_PER_MB = 0.1
"""Extra time for a round, per megabyte. A small machine needs minutes to sort 2 GB."""
HARNESS_MODULES = (
    "ftray.chaos.checkers.models", "chaos.programs", "ftray.chaos.workloads.base", "ftray.chaos.workloads.fault_log",
)  # fmt: skip
"""The modules that workers of shipped workloads inherit from their node. Importing them would count as recovery
time."""
_WORDS = {
    RESULTS: ("{:,} rounds, all correct", "the workload failed or got a wrong result"),
    LINEARIZABLE: ("{:,} operations, all linearizable", "a history is not linearizable"),
    EXACTLY_ONCE: ("{:,} increments, each counted once", "a counter has missed a call, or counted one twice"),
}
"""The text of each check when it passes and when it fails."""


class WorkloadEngine(Engine[Program]):
    """A run of a suite with a shipped workload."""

    def _new_campaign(self, *arguments: Any) -> Campaign:
        return WorkloadCampaign(*arguments, submits=self.suite.workload.submits)

    def _cluster_type_for_network_faults(self, kinds: set[str]) -> type[Cluster]:
        why_not = machines.why_not()
        self._note_emulated(kinds, no_namespaces=why_not, no_firewall=why_not or machines.why_no_firewall())
        return LayeredCluster if why_not else NamespaceCluster

    def _hooks_of(self, name: str, trace: str) -> list[tuple[str, str]]:
        hooks = super()._hooks_of(name, trace)
        if not name.startswith("head"):
            hooks += [("ftray.chaos:import_shipped", module) for module in HARNESS_MODULES]
        return hooks

    def _driver(self, context: FaultContext, number: int) -> Program:
        spec = self.suite.workload
        driver_spec = DriverSpec(
            spec.name,
            number,
            self.run.seed,
            context.trace.path,
            context.folder,
            context.cluster.endpoints,
            spec.size_mb,
            [hook for hook in context.cluster.hooks_of(context.home.name) if hook[0] != task_marks.HOOK],
        )
        log = os.path.join(context.folder, f"driver-{number}.log")
        return Program(driver_spec, self._environ(context), log, context.cluster.inside(context.home.name))

    def _calibrate(self, context: FaultContext) -> None:
        """Each driver runs one round without faults."""
        self._phase("calibrate")
        begun = time.monotonic()
        limit_s = self.suite.workload.round_s + self.suite.workload.size_mb * S_PER_MB
        while not all(driver.rounds for driver in self._drivers):
            self._step(context)
            for driver in self._drivers:
                if driver.problem is not None:
                    raise InvalidRunError(
                        f"the workload fails without any fault: {driver.problem.text}", driver.problem.details
                    )
            if time.monotonic() > begun + limit_s:
                text = f"the workload did not finish a round within {limit_s:g} s, without any fault"
                advice = "If it needs longer, raise round_s under [workload] in a suite file."
                raise InvalidRunError(text, [*self._drivers[0].log_tail(), advice])
        self._converge_s += CONVERGE_ROUNDS * (time.monotonic() - begun)

    def _converge(self, context: FaultContext) -> None:
        """After the faults, each driver runs one more round to show that the cluster works."""
        self._phase("converge")
        deadline = time.monotonic() + self._converge_s
        self._settle(context)
        last_ms = max((fault.until_ms or 0.0 for fault in self.run.faults), default=0.0)
        for driver in self._drivers:
            driver.finish(self._zero_ms + last_ms)
        while not all(driver.is_idle for driver in self._drivers) and time.monotonic() < deadline:
            self._step(context)

    def _check(self, context: FaultContext) -> None:
        super()._check(context)
        for driver in self._drivers:
            driver.leave(GONE_S)

    def _results(self, context: FaultContext) -> Iterator[Check]:
        return _results_of([*self._drivers, *self._killed], self._converge_s)

    def _rounds_ms(self) -> list[tuple[float, float]]:
        return [
            (begin - self._zero_ms, end - self._zero_ms)
            for driver in (*self._drivers, *self._killed)
            for begin, end in itertools.pairwise(driver.ends_ms)
        ]

    def _finished_count(self, context: FaultContext) -> int:
        return context.history.ended_count

    def _measured(self, context: FaultContext) -> dict[int, str]:
        return context.roots()


def _results_of(drivers: Sequence[Program], limit_s: float) -> Iterator[Check]:
    """The workload's checks of its results and histories. `drivers` includes the killed ones. They had `limit_s` to
    finish."""
    counts = Counter({RESULTS: sum(driver.rounds for driver in drivers)})
    problems: dict[str, list[str]] = {}
    for driver in drivers:
        name = f"driver {driver.number}"
        problem = driver.problem
        counts.update(driver.judged)
        if problem is not None:
            lines = [f"{name}, round {problem.number}: {problem.text}", *problem.details]
            problems.setdefault(problem.check, []).extend(lines)
        elif not driver.is_idle:
            lines = [f"{name} did not finish within {limit_s:.0f} s after the last fault"]
            problems.setdefault(RESULTS, []).extend(lines + driver.log_tail())
    for check, (good, bad) in _WORDS.items():
        if check in problems:
            yield Check(check, "failed", bad, problems[check])
        elif check == LINEARIZABLE and counts[UNSEARCHED]:
            gap = f"{NOT_CHECKED}{counts[UNSEARCHED]:,} operations, in histories that were too hard to search"
            if counts[check]:
                yield Check(check, "held", good.format(counts[check]), [gap])
            else:
                yield Check(check, "undecided", gap)
        elif check in counts:
            yield Check(check, "held", good.format(counts[check]))
