"""The figures of the suites `growth` and `envelope`, from costs that are known."""

from __future__ import annotations

import pytest

from benchmarks.catalog import select
from benchmarks.envelope import stencil
from benchmarks.growth.meter import Cost
from benchmarks.growth.run import figures
from benchmarks.results import Result

USUAL = Cost(cpu_s=0.1, wall_s=0.1, added_bytes=10_000_000)
LINEAR = Cost(cpu_s=1, wall_s=1, added_bytes=100_000_000)


@pytest.mark.parametrize(
    ("large", "missed"),
    [
        (LINEAR, []),
        (LINEAR._replace(cpu_s=10), [("client", "cpu_growth")]),
        (LINEAR._replace(added_bytes=1_000_000_000), [("client", "memory_growth")]),
    ],
)
def test_quadratic_growth_misses_only_the_target_of_its_interface(large: Cost, missed: list[tuple[str, str]]) -> None:
    (row,) = select(["growth/plain"])
    result = Result(row)
    for system in row.systems:
        result.add(system.label, [figures(USUAL, large if system.label == "client" else LINEAR)], (), False)
    assert [(each.system, each.figure) for each in row.targets if not result.reached(each)] == missed


@pytest.mark.parametrize("overhead_s", [50e-6, 3e-3])
def test_the_shortest_efficient_task_takes_twice_its_overhead(overhead_s: float, monkeypatch) -> None:
    monkeypatch.setattr(stencil, "granularity_s", lambda calls, work_s, steps: work_s + overhead_s)
    assert stencil.metg(None, 100) == pytest.approx({"value": 2e6 * overhead_s, "empty_us": 1e6 * overhead_s})


def test_a_stencil_that_is_never_efficient_has_no_figure(monkeypatch) -> None:
    monkeypatch.setattr(stencil, "granularity_s", lambda calls, work_s, steps: 3 * work_s + 1e-3)
    with pytest.raises(RuntimeError, match="measure on an idle machine"):
        stencil.metg(None, 100)
