"""The programs of the suites `growth` and `envelope` give right results on ftray, at a tiny size."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

import ftray
from benchmarks.catalog import select
from benchmarks.envelope.calls import RayCalls
from benchmarks.envelope.stencil import granularity_s
from benchmarks.growth.meter import Run
from benchmarks.protocol import load
from benchmarks.rows import DASK, Row
from benchmarks.runner import Runner

pytestmark = pytest.mark.heavy

SESSION = {"num_cpus": 2}
SIZE = 8
GROWTH = select(["growth"])
IN_CI = ("plain", "list-tasks")
"""These rows have all interfaces between them."""


def name_of(row: Row) -> str:
    return row.name


@pytest.mark.usefixtures("session")
@pytest.mark.parametrize("row", [row for row in GROWTH if "cluster" not in row.settings], ids=name_of)
def test_a_program_of_growth_passes_its_own_check(row: Row) -> None:
    arguments = {name: value for name, value in row.arguments.items() if name != "size"}
    run = Run(os.getpid(), "")
    load(f"benchmarks.growth.{row.program}")(run, SIZE, **arguments)
    assert run.cost is not None


@pytest.mark.usefixtures("session")
@pytest.mark.parametrize("row", select(["envelope/shapes"]), ids=name_of)
def test_a_shape_of_the_envelope_passes_its_own_check(row: Row) -> None:
    assert load(f"benchmarks.envelope.{row.program}")(RayCalls(ftray), SIZE)["value"] > 0


@pytest.mark.usefixtures("session")
def test_each_step_of_the_stencil_follows_the_one_before() -> None:
    assert granularity_s(RayCalls(ftray), 0, SIZE) > 0


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "row", [pytest.param(row, marks=() if row.name in IN_CI else pytest.mark.long) for row in GROWTH], ids=name_of
)
def test_a_row_of_growth_has_its_figures_through_each_interface(row: Row) -> None:
    result = Runner(scale=0.001).measure(row)
    assert not result.errors
    assert None not in map(result.reached, row.targets)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("row", select(["envelope/shapes"]), ids=name_of)
def test_a_shape_of_the_envelope_passes_its_check_on_dask(row: Row) -> None:
    pytest.importorskip("distributed")
    assert not Runner(scale=0.001).measure(replace(row, systems=[DASK])).errors
