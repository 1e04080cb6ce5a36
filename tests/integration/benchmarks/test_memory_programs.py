"""The programs of the suite `memory` give right results on ftray, at a tiny scale. TPC-H needs its own environment."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from benchmarks.catalog import select
from benchmarks.memory.rows import WINDOW
from benchmarks.memory.run import Run
from benchmarks.protocol import load
from benchmarks.rows import Row
from benchmarks.runner import Runner
from benchmarks.systems import Ftray

pytestmark = pytest.mark.heavy

SESSION = {"num_cpus": 2, "object_store_memory": 400_000_000}
GROUPS = ("pipelines", "sorts", "collections", "series", "tasks", "put")
CASES = [
    *(pytest.param(row, {}, id=row.name) for row in select([f"memory/{group}" for group in GROUPS])),
    *(pytest.param(row, WINDOW.arguments, id=f"{row.name}-window") for row in select(["memory/pipelines"])),
]


@pytest.mark.usefixtures("session")
@pytest.mark.parametrize(("row", "arguments"), CASES)
def test_a_program_passes_its_own_check(row: Row, arguments: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    if row.group in ("collections", "series"):
        pytest.importorskip("dask.dataframe")
        if row.name != "halves":  # One warm-up serves the whole session.
            monkeypatch.setattr("benchmarks.memory.dask_collections.warm_up", lambda run: None)
    run = Run(Ftray(), scale=0.025 if arguments else 0.002)  # With a window, there are more chains than it admits.
    load(f"benchmarks.memory.{row.program}")(run, **row.arguments, **arguments)
    assert run.figures.keys() >= {"value", "spilled_bytes", "driver_bytes", *(each.figure for each in row.targets)}


def test_the_sort_in_plain_processes_passes_its_check() -> None:
    (row,) = select(["memory/sort-300-files"])
    result = Runner(scale=0.002).measure(replace(row, systems=row.systems[1:]))
    assert not result.errors
    assert result.medians("files")["value"] > 0


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("row", select(["memory/scheduling"]), ids=lambda row: row.name)
def test_a_program_with_a_session_of_its_own_passes_its_check(row: Row) -> None:
    result = Runner(scale=0.002).measure(replace(row, settings={**row.settings, "store_mb": 100}, timeout_s=50))
    assert not result.errors
    assert result.medians("ftray").keys() >= {"value", *(each.figure for each in row.targets)}
