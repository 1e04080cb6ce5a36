"""The programs of `make bench-memory` give right results on ftray, at a tiny scale. TPC-H needs its own environment."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from ftray.perf.memory import report
from ftray.perf.memory.child import load
from ftray.perf.memory.launch import CHECKOUT, TESTS, Setup, measure
from ftray.perf.memory.rows import Row, select
from ftray.perf.memory.run import Run
from ftray.perf.memory.systems import Ftray

pytestmark = pytest.mark.heavy

SESSION = {"num_cpus": 2, "object_store_memory": 400_000_000}
CASES = [
    *(pytest.param(row, {}, id=row.name) for row in select(["pipelines", "sorts", "collections", "tasks", "put"])),
    *(pytest.param(row, row.rivals["window"], id=f"{row.name}-window") for row in select(["pipelines"])),
]


@pytest.mark.usefixtures("session")
@pytest.mark.parametrize(("row", "arguments"), CASES)
def test_a_program_passes_its_own_check(row: Row, arguments: dict[str, Any]) -> None:
    if row.group == "collections":
        pytest.importorskip("dask.dataframe")
    run = Run(Ftray(), scale=0.025 if row.group == "pipelines" else 0.002)  # more chains than the window
    load(row.program)(run, **row.arguments, **arguments)
    assert run.figures.keys() >= {"seconds", "spilled_bytes", "driver_bytes", *(each.figure for each in row.targets)}


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("row", select(["scheduling"]), ids=lambda row: row.name)
def test_a_program_with_a_session_of_its_own_passes_its_check(row: Row) -> None:
    figures = measure(row, "ftray", Setup(scale=0.002, store_bytes=100_000_000, timeout_s=50))
    assert figures.keys() >= {"seconds", *(each.figure for each in row.targets)}


def test_the_command_compares_two_checkouts() -> None:
    command = [sys.executable, "-m", "ftray.perf.memory", "in-flight", "--scale=0.01", f"--other={CHECKOUT}", "--json"]
    environment = {**os.environ, "PYTHONPATH": f"{CHECKOUT}{os.pathsep}{TESTS}"}
    [row] = json.loads(subprocess.check_output(command, env=environment, timeout=50))["rows"]
    assert row["systems"]["other"]["time_over_ftray"] > 0


def test_the_table_tells_reached_targets_from_missed_ones_and_from_failures() -> None:
    def sample(seconds: float) -> dict[str, float]:
        return {"seconds": seconds, "spilled_bytes": 3e9, "spilled_share": 1.5, "driver_bytes": 1e8}

    sort, join, groupby = select(["sort-40", "join", "groupby"])
    results = [
        (sort, {"ftray": [sample(1), sample(2), sample(9)], "ray": [sample(8)]}),
        (join, {"ftray": [sample(2)], "dask": [sample(1)]}),
        (groupby, {"ftray": [sample(2)], "dask": [sample(1), None]}),
    ]
    assert report.markdown(report.summarise(results)).splitlines()[2:] == [
        "| sort-40 | ftray | 2.00 (1.00 – 9.00) |  | 3,000 | 100 | ≥ 4× as fast as Ray: reached; "
        "spilled ≤ 1.2× the data: **missed**; driver ≤ 200 MB: reached |",
        "| sort-40 | ray | 8.00 | 4.00 | 3,000 | 100 |  |",
        "| join | ftray | 2.00 |  | 3,000 | 100 | no slower than Dask: **missed** |",
        "| join | dask | 1.00 | 0.50 | 3,000 | 100 |  |",
        "| groupby | ftray | 2.00 |  | 3,000 | 100 | no slower than Dask: not measured |",
        "| groupby | dask | **failed** |  |  |  |  |",
        "",
        "Dask's time over ftray's, geometric mean of 1 rows: 0.50 (≥ 1.5: **missed**)",
    ]
