"""Measures one row on ftray and its alternatives, with the harness that has its program."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path

from ftray.chaos import machines
from ftray.perf.memory import __main__ as memory
from ftray.perf.memory import tpch_tables
from ftray.perf.memory.launch import MeasurementError, Setup, run_child
from ftray.perf.memory.report import Samples
from ftray.perf.memory.rows import select
from ftray.perf.micro import microbenchmark
from ftray.perf.published.results import Outcome
from ftray.perf.published.rows import MICROBENCHMARKS, SPOT_LIMIT_S, STORE_BYTES, Row
from ftray.perf.spot import __main__ as spot
from ftray.perf.spot.report import outcome_of

EVERYDAY_REPEATS = 3
TIMEOUT_S = 300


def _outcomes(samples: Samples) -> dict[str, Outcome]:
    return {
        system: [each["seconds"] for each in repeats] if outcome_of(repeats) == "right" else outcome_of(repeats)
        for system, repeats in samples.items()
    }


def _everyday(row: Row, scale: float, folder: Path) -> dict[str, Outcome]:
    samples: dict[str, list] = {"ftray": [], row.rival: []}
    for repeat in range(max(1, round(EVERYDAY_REPEATS * scale))):
        for system in list(samples)[:: -1 if repeat % 2 else 1]:
            request = {"program": row.name, "on_ftray": system == "ftray", "scale": scale}
            try:
                figures = run_child([sys.executable, "-m", "ftray.perf.everyday.programs"], request, TIMEOUT_S)
            except MeasurementError as error:
                figures = None
                print(f"{row.name} on {system}: {error}", file=sys.stderr)
            samples[system].append(figures)
    return _outcomes(samples)


def _memory(row: Row, scale: float, folder: Path) -> dict[str, Outcome]:
    [chosen] = select([row.name])
    tables = str(tpch_tables.prepare(folder / "tpch", scale)) if chosen.group == "tpch" else ""
    setup = Setup(scale, STORE_BYTES, TIMEOUT_S, tables)
    return _outcomes(memory.measure_row(chosen, ["ftray", *chosen.rivals], 1, setup))


def _spot(row: Row, scale: float, folder: Path) -> dict[str, Outcome]:
    """Always at full scale: at a small one, nodes would be killed faster than a step can finish."""
    options = Namespace(repeats=1, unlabelled=False, no_kills=False, seed=0, scale=1, limit=SPOT_LIMIT_S)
    return _outcomes(spot.measure(row.name, ["ftray", "ray", "dask"], options))


def _micro(row: Row, scale: float, folder: Path) -> dict[str, Outcome]:
    benchmark = MICROBENCHMARKS[row.name]
    if benchmark.namespaces and (reason := machines.why_not()):
        print(f"{row.name} is skipped: {reason}", file=sys.stderr)
        return {}
    rounds = max(1, round(benchmark.rounds * scale))
    found = microbenchmark.measured(benchmark, {"ray": sys.executable}, rounds, lambda step: None)
    for system, error in found.errors.items():
        print(f"{row.name} on {system}: {error}", file=sys.stderr)
    samples = {system: list(figures.samples) for system, figures in found.figures.items()}
    return {**samples, **dict.fromkeys(found.errors, "failed")}


HARNESSES: dict[str, Callable[[Row, float, Path], dict[str, Outcome]]] = {
    "everyday": _everyday,
    "dask": _memory,
    "sorts": _memory,
    "spot": _spot,
    "recovery": _micro,
    "operations": _micro,
}
"""By section. Each takes the row, the scale, and a folder for data. The result is empty if the row cannot run here."""
