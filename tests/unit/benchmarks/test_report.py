"""Medians, ratios and verdicts, and the table and the JSON that show them."""

from __future__ import annotations

import io
import json
import math

import pytest
from rich.console import Console

from benchmarks import catalog, report
from benchmarks.figures import Figures, ratio, shown
from benchmarks.results import Result

ABOUT = {"processor": "a processor", "python": "CPython 3.11.0", "ftray": "0.1.0"}


def sample(seconds: float) -> dict[str, float]:
    return {"value": seconds, "spilled_share": 1.5, "driver_bytes": 1e8}


SORT, JOIN, GROUPBY, SPOT, CALLS = catalog.select(
    ["memory/sort-40", "memory/join", "memory/groupby", "spot/progress", "micro/calls-sync"]
)
RESULTS = [
    Result(SORT, {"ftray": [sample(1), sample(2), sample(9)], "ray": [{"value": 8}]}),
    Result(JOIN, {"ftray": [{"value": 2}], "dask": [{"value": 1}]}),
    Result(GROUPBY, {"ftray": [{"value": 2}]}, errors={"dask": "it broke"}),
    Result(SPOT, {"ftray": [{"value": 31}], "ray": [{"value": 90}], "dask": [{"value": 40}]}, unfinished={"ftray": 1}),
    Result(CALLS, {"ftray": [{"value": 4_000}], "ray": [{"value": 2_000}]}, notes={"ray": ["a notice"] * 2}),
]


def test_a_ratio_over_one_means_that_ours_is_better() -> None:
    high = Figures((100.0,))
    low = Figures((25.0,))
    assert ratio(high, low, more_is_better=True) == 4.0
    assert ratio(high, low, more_is_better=False) == 0.25
    assert math.isinf(ratio(high, Figures((0.0,)), more_is_better=True))


@pytest.mark.parametrize(
    ("value", "text"),
    [(0, "0"), (0.00123, "0.0012"), (0.456, "0.46"), (4.567, "4.57"), (12.34, "12.3"), (20_000, "20,000")],
)
def test_figures_have_about_three_digits(value: float, text: str) -> None:
    assert shown(value) == text


def test_the_table_tells_reached_targets_from_missed_ones_and_from_failures() -> None:
    out = io.StringIO()
    err = io.StringIO()
    report.print_results(RESULTS, ABOUT, Console(file=out, force_terminal=False), Console(file=err, no_color=True))
    lines = [" ".join(line.split()) for line in out.getvalue().splitlines() if line.strip()]
    assert lines[3:] == [
        "| 2 GB in 40 by 40 pieces | ftray | 2.00 s | 1.00 – 9.00 | | spilled_share 1.50, driver 100 MB | "
        "spilled_share ≤ 1.20: missed; driver ≤ 200 MB: reached |",
        "| | ray | 8.00 s | | 4.00× | | ≥ 4×: reached |",
        "| join, 40 partitions | ftray | 2.00 s | | | | |",
        "| | dask | 1.00 s | | 0.50× | | ≥ 1×: missed |",
        "| groupby, 40 partitions | ftray | 2.00 s | | | | |",
        "| | dask | failed | | | | |",
        "| four tasks that save their progress | ftray | unfinished (1 of 2) | | | | wasted_share ≤ 0.20: missed |",
        "| | ray | 90 s | | | | |",
        "| | dask | 40 s | | | | |",
        "| actor calls, one by one | ftray | 4,000 /s | | | | ≥ 4,000 /s: reached |",
        "| | ray | 2,000 /s | | 2.00× | | ≥ 4×: missed |",
        "memory: ftray's advantage over dask, as the geometric mean of 1 rows, is 0.50×; ≥ 1.5×: missed",
        "memory: the worst of these rows is join, with 0.50×",
    ]
    assert "groupby on dask: it broke" in err.getvalue() and "calls-sync on ray: a notice\n" in err.getvalue()


def test_everyday_scripts_are_compared_with_the_best_alternative_of_each_row() -> None:
    rows = catalog.select(["everyday/uneven_map", "everyday/tiny_calls", "everyday/ten_numbers"])
    seconds = [{"joblib": 8, "mpire": 9}, {"joblib": 3, "mpire": 0.5}, {"mpire": 0.01}]
    results = [
        Result(row, {system: [{"value": value}] for system, value in {"ftray": 1, **others}.items()})
        for row, others in zip(rows, seconds)
    ]
    out = io.StringIO()
    report.print_results(results, ABOUT, Console(file=out, force_terminal=False), Console(file=io.StringIO()))
    assert "0.50× the best alternative, ≥ 0.9×: missed" in out.getvalue()
    assert "geometric mean of 2 rows, is 2.00×" in out.getvalue() and "is tiny_calls, with 0.50×" in out.getvalue()


def test_the_table_fits_a_terminal() -> None:
    out = io.StringIO()
    Console(file=out, width=80).print(report.table(RESULTS[-1:]))
    assert "4,000 /s" in out.getvalue() and all(len(line) <= 80 for line in out.getvalue().splitlines())


def test_json_has_every_sample_and_fails_only_with_ftray() -> None:
    answer = json.loads(json.dumps(report.as_object(RESULTS, ABOUT)))
    sort, _, groupby, spot, _ = answer["rows"]
    assert sort["systems"]["ftray"]["samples"] == [sample(1), sample(2), sample(9)]
    assert sort["systems"]["ray"]["advantage"] == 4
    assert (groupby["systems"]["dask"]["outcome"], groupby["targets"][0]["reached"]) == ("failed", None)
    assert spot["systems"]["ftray"]["outcome"] == "unfinished"
    assert not answer["ok"]
    assert report.as_object(RESULTS[:3], ABOUT)["ok"]
