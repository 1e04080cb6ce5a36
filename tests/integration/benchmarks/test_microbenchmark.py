"""Programs of the suite `micro` on real processes. Those that need only one node share a session."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

import ftray
from benchmarks import catalog
from benchmarks.environment import why_not
from benchmarks.micro.profiles import profile
from benchmarks.protocol import load
from benchmarks.rows import FTRAY, Row
from benchmarks.runner import Runner

pytestmark = pytest.mark.slow

SESSION = {"num_cpus": 2, "resources": {"gate": 2}}
BETWEEN_MACHINES = [
    # The others are variants with the same machines, which add a power loss or TLS.
    pytest.param(row, id=row.name, marks=[] if row.name == "machines-transfer" else pytest.mark.long)
    for row in catalog.select(["micro"])
    if row.namespaces
]


@pytest.mark.usefixtures("session")
@pytest.mark.parametrize("row", catalog.select(["micro/growth", "micro/retry", "micro/restart"]), ids=lambda x: x.name)
def test_a_program_yields_a_sample(row: Row) -> None:
    arguments = {"count": 2} if row.group == "growth" else {}
    with closing(load(f"benchmarks.micro.{row.program}")(ftray, **arguments)) as samples:
        sample = next(samples)
    assert (sample["value"] if arguments else sample) > 0


@pytest.mark.timeout(300)  # The rows of TLS start two clusters.
@pytest.mark.parametrize("row", BETWEEN_MACHINES)
def test_rows_between_machines_are_measured(row: Row) -> None:
    if reason := why_not(row):
        pytest.skip(reason)
    result = Runner().measure(replace(row, systems=[FTRAY], repeats=1))
    assert not result.errors and len(result.samples["ftray"]) == 1


def test_a_profile_shows_processes_and_functions() -> None:
    (row,) = catalog.select(["micro/tasks-1000"])
    usage, *functions = profile(replace(row, repeats=2), Runner()).splitlines()
    assert "ftray" in usage.removeprefix("CPU use, of one core: ")
    assert any("%  ftray/" in line for line in functions)
