"""docs/benchmarks.md, its chart and the README's table follow from the results, and hide no loss."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest

from benchmarks import catalog
from benchmarks.published.chart import chart
from benchmarks.published.page import headlines, page, readme_with
from benchmarks.published.publishing import ORIGIN, finish, merged, read, resumed, write
from benchmarks.published.results import Results
from benchmarks.published.sections import EVERYDAY, GRAPHS, SECTIONS, SORTS
from benchmarks.runner import SOURCE, BenchmarkError

ROWS = {
    "join": {"ftray": [1.0], "dask": [2.0]},
    "series_join": {"ftray": [3.0, 4.0, 9.0], "dask": [2.0]},
    "sort-40": {"ftray": [1.0], "ray": [3.0]},
    "sort-300": {"ftray": [1.0], "ray": [20.0]},
    "iterative": {"ftray": "failed", "ray": "unfinished", "dask": [50.0]},
    "tasks-sync": {"ftray": [400.0], "ray": [100.0], "multiprocessing.Pool": [500.0]},
}
RESULTS = Results("Made up.", {"date": "Monday", "processor": "small"}, ROWS)


def test_the_published_files_follow_from_the_published_results() -> None:
    results = read(SOURCE / "docs" / "benchmarks.json")
    readme = (SOURCE / "README.md").read_text("utf-8")
    remedy = "run: make bench BENCH='--publish docs/benchmarks.json'"
    assert (SOURCE / "docs" / "benchmarks.md").read_text("utf-8") == page(results), remedy
    assert (SOURCE / "docs" / "benchmarks.svg").read_text("utf-8") == chart(results), remedy
    assert readme == readme_with(results, readme), remedy


def test_rows_of_different_suites_do_not_share_a_key_in_the_results() -> None:
    assert len({row.name for row in catalog.select(["published"])}) == sum(len(each.rows) for each in SECTIONS)


def test_the_speed_is_against_the_best_alternative() -> None:
    assert "| tasks, one by one | 0.80× | 400 /s | multiprocessing.Pool: 500 /s<br>Ray: 100 /s |" in page(RESULTS)


def test_losses_failures_and_missing_rows_are_listed() -> None:
    losses, _, missing = page(RESULTS).partition("## Where ftray loses")[2].partition("## Not measured")
    assert losses.strip().splitlines()[2:] == [
        "| join of time series, 200 partitions | 0.50× | Dask's cluster |",
        "| 100 dependent rounds | failed |  |",
        "| tasks, one by one | 0.80× | multiprocessing.Pool |",
    ]
    assert f"- {EVERYDAY.title}: all rows." in missing and "query 14" in missing and SORTS.title not in missing


def test_a_headline_covers_all_rows_of_its_kind_and_needs_several_runs_of_each() -> None:
    rows = ROWS | {"sort-40": {"ftray": [1.0] * 3, "ray": [4.0] * 3}}
    assert not list(headlines(Results("Made up.", {}, rows)))
    rows["sort-300"] = {"ftray": [1.0] * 3, "ray": [20.0] * 3}
    (headline,) = headlines(Results("Made up.", {}, rows))
    assert headline == ("sorting 2 GB with a store of 400 MB, 2 benchmarks", "Ray", "12× (4.0× to 20×)")


def test_everyday_scripts_have_a_mean_and_a_headline_against_the_best_alternative() -> None:
    times = {"ftray": [1.0] * 3, "joblib": [9] * 3}
    rows = {row.name: times | {"mpire": [2 if row.in_mean else 0.5] * 3} for row in EVERYDAY.rows}
    results = Results("Made up.", {}, rows)
    assert "rows is 2.0×. The slowest is" in page(results)
    assert [speed for _, _, speed in headlines(results)] == ["2.0× (0.50× to 2.0×)"]


def test_graphs_have_a_mean_against_each_alternative() -> None:
    rows = {row.name: {"ftray": [1.0], "dask": [4.0], "frisky": [1.0]} for row in GRAPHS.rows}
    rows["climatology"]["frisky"] = [2.0 ** len(rows)]
    text = page(Results("Made up.", {}, rows))
    assert "Against Frisky, the geometric mean of 10 rows is 2.0×." in text
    assert "Against Dask's cluster, the geometric mean of 10 rows is 4.0×." in text


def test_a_merged_section_replaces_only_its_rows_and_names_its_own_setup() -> None:
    sorts = {row.name: {"ftray": [1.0], "ray": [7.0]} for row in SORTS.rows}
    run = Results(ORIGIN, {"date": "Tuesday", "processor": "small", "ray": "9"}, sorts)
    results = merged(Results(ORIGIN, RESULTS.about, ROWS), run)
    assert results.rows == ROWS | sorts and results.about == RESULTS.about and "one run" not in results.origin
    before, after = page(results).split(f"## {SORTS.title}")
    assert "a run of their own (date: Tuesday; ray: 9)." in after.partition("##")[0] and "Tuesday" not in before


def test_part_of_a_section_or_a_run_with_options_is_not_merged() -> None:
    with pytest.raises(BenchmarkError, match="the run lacks sort-300"):
        merged(RESULTS, Results("", {}, {"sort-40": ROWS["sort-40"]}))
    with pytest.raises(BenchmarkError, match="measured with --scale 0.1"):
        merged(RESULTS, Results("", {"options": "--scale 0.1"}, {}))


def test_the_chart_has_the_whole_programs() -> None:
    texts = set(ElementTree.fromstring(chart(RESULTS)).itertext())
    assert {"0.50×", "2.0×", "3.0×", "20×"} <= texts and "0.80×" not in texts


def test_a_run_resumes_without_its_failures_and_only_on_its_machine() -> None:
    assert resumed(RESULTS, {"date": "Tuesday", "processor": "small"}).rows.keys() == ROWS.keys() - {"iterative"}
    with pytest.raises(BenchmarkError, match="another machine"):
        resumed(RESULTS, {"date": "Monday", "processor": "large"})


def test_only_a_whole_run_without_failures_or_options_is_published(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    published = []
    monkeypatch.setattr("benchmarks.published.publishing.publish", published.append)
    write(RESULTS, tmp_path)
    with pytest.raises(BenchmarkError, match="a system failed in iterative"):
        finish(tmp_path, is_whole=True)
    write(Results("", {"options": "--scale 0.1"}, {}), tmp_path)
    finish(tmp_path, is_whole=True)
    write(Results("", {}, {}), tmp_path)
    finish(tmp_path, is_whole=False)
    assert published == []
    finish(tmp_path, is_whole=True)
    assert published == [Results("", {}, {})]
