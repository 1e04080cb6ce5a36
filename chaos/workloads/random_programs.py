"""Random programs, one in each round, judged by the faults that overlapped it.

Role: shell around `chaos/programs`.

Rule: in the workload `mixed` a program meets kinds of faults whose errors and retries are not modelled. There only a
wrong value or a hang fails it.
"""

from __future__ import annotations

import os
import random
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import ftray
from chaos.programs import FaultSummary, Probe, Shape, draw_program, judge, render, transfers_stream
from chaos.programs.watching import HANG_S, Suspicions, finishes
from ftray.base.config import Config
from ftray.chaos.faults import FaultKind
from ftray.chaos.target import DRAIN_S
from ftray.chaos.trace import clock_ms, traced
from ftray.features.current_core import get_core

from .base import Workload, WorkloadContext, WrongResultError
from .fault_log import FaultLog, LoggedFault

AFTERMATH_MS = 500.0
"""How long after the end of a fault a driver may still hold a lease on a worker that the fault killed."""
PAUSE_S = 0.05
"""How long a program stays at each of its pauses, which makes faults likelier there."""
CALLS = 30
HANG_S_UNMODELLED = 180.0
"""Outages follow each other, and other drivers take CPUs."""


def summarize(faults: Iterable[LoggedFault], now_ms: float, config: Config, suspicions: int) -> FaultSummary:
    counts: Counter[str] = Counter()
    for fault in faults:
        if fault.kind.target in ("worker", "actor", "process", "owner"):
            counts["worker_kills"] += fault.kind.action == "kill"
        elif fault.kind.target != "driver":  # heads are nodes too, which run what needs no CPU
            counts["head_faults"] += fault.kind.target not in ("node", "nodes", "group")
            silent_ms = (fault.until_ms or now_ms) - fault.at_ms + AFTERMATH_MS
            if fault.kind.action == "freeze" and silent_ms < config.heartbeat_timeout_ms:
                counts["silences"] += 1
            elif fault.kind in (FaultKind.DRAIN, FaultKind.RESTART_NODES):
                counts["drains"] += fault.victims
            else:
                counts["node_deaths"] += fault.victims
    return FaultSummary(
        worker_kills=counts["worker_kills"],
        node_deaths=counts["node_deaths"],
        drains=counts["drains"],
        silences=max(counts["silences"], suspicions),
        head_faults=counts["head_faults"],
        stalls=1,
        drain_deadline_s=min(DRAIN_S, config.stop_drain_ms / 2000),
    )


class RandomPrograms:
    """A workload that runs random programs. With `modelled`, the program has the cluster to itself, and all faults are
    of the kinds that its judge knows."""

    def __init__(self, context: WorkloadContext, modelled: bool = True) -> None:
        self._modelled = modelled
        self._hang_s = HANG_S if modelled else HANG_S_UNMODELLED
        self._context = context
        self._config = get_core().runtime.config
        self._faults = FaultLog(context.folder)
        self._suspicions = Suspicions(os.environ["FTRAY_ADDRESS"])
        cpus = [int(count) for node in ftray.nodes() if node["Alive"] and (count := node["Resources"].get("CPU"))]
        self._shape = Shape(
            nodes=max(1, len(cpus) - 1),
            cpus=min(cpus),
            driver_cpus=min(cpus),
            remote="",
            scarce="",
            inline_bytes=self._config.inline_bytes_max,
            calls=CALLS,
            durable=True,
        )

    def round(self, number: int) -> None:
        name = f"random/{self._context.driver}/{number}"
        seed = self._context.rng.getrandbits(32)
        transfers = transfers_stream(random.Random(f"{seed}/transfers"))
        program = draw_program(random.Random(seed), self._shape, transfers)
        runs = Path(self._context.file_of(name))
        probe = Probe(lambda pause: time.sleep(PAUSE_S), path=runs)
        begun_ms = clock_ms()
        with traced(self._context.trace, name):
            finished = finishes(program, probe, self._hang_s)
        logged = self._faults.since(begun_ms - AFTERMATH_MS)
        faults = summarize(logged, clock_ms(), self._config, self._suspicions.take())
        if finished:
            violations = judge(program, probe.outcomes, probe.runs, faults)
            problems = [str(each) for each in violations if self._modelled or each.kind == "value"]
        else:
            problems = [f"not finished after {self._hang_s:g} s, {probe.where()}"]
        if problems:
            details = [*"\n".join(problems).splitlines(), str(faults), str(self._shape), *render(program).splitlines()]
            raise WrongResultError(f"the random program of seed {seed} failed", *details)
        runs.unlink(missing_ok=True)


def make(context: WorkloadContext) -> Workload:
    return RandomPrograms(context)
