"""`make microbenchmarks`: its selection, its JSON output and its page. No child process runs here."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks.micro import command
from benchmarks.micro.command import Options, main, plan, select
from benchmarks.micro.measures import ideal_s, rates
from benchmarks.micro.page import page, update, write
from benchmarks.micro.plot import Series, log_log
from benchmarks.micro.profiles import profile_text
from benchmarks.micro.released import as_object, shortfalls
from benchmarks.micro.rows import MEMCPY, RAY, ROWS, SUITE
from benchmarks.micro.sampling import CpuUsage, HotSpot, Sampled, hottest
from benchmarks.protocol import Answers
from benchmarks.results import Result
from benchmarks.rows import FTRAY, PLAIN_RAY, RAY_WITH_DASHBOARD, Row, Target
from benchmarks.runner import BenchmarkError, Runner
from chaos.harness import machines

ABOUT = {"date": "2026-01-01 10:00 UTC", "processor": "a processor", "python": "CPython 3.11.0", "ftray": "0.1.0"}


def planned(*names, **options):
    return plan(Options(names, **options), print)


def test_benchmarks_are_chosen_by_name_or_prefix_in_the_order_of_the_table() -> None:
    assert select(()) == [row for row in ROWS if not (row.namespaces and machines.why_not())]
    chosen = select(["restart", "tasks", "growth-objects"])
    assert [row.name for row in chosen] == ["tasks-sync", "tasks-1000", "tasks-actors", "restart", "growth-objects"]
    assert [row.name for row in select(["put-100mb"])] == ["put-100mb"]


def test_baselines_are_always_measured_and_ray_only_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    def systems(name, **options):
        (row,) = planned(name, **options)
        return [system.label for system in row.systems]

    monkeypatch.delenv("FTRAY_DBOS_PYTHON", raising=False)
    assert systems("tasks-sync", against="ray") == ["ftray", "ProcessPoolExecutor", "multiprocessing.Pool", "ray"]
    assert systems("put-100mb") == ["ftray", "memcpy"]
    assert systems("checkpoint-sync", against="ray") == ["ftray"]
    monkeypatch.setenv("FTRAY_DBOS_PYTHON", "python")
    assert systems("checkpoint-sync") == ["ftray", "DBOS"]


def test_ray_has_its_extras_only_where_it_needs_the_dashboard() -> None:
    rows = planned("tasks-sync", "job-first-output", against="ray")
    assert [row.systems[-1].environment for row in rows] == [PLAIN_RAY, RAY_WITH_DASHBOARD]


def test_quick_measures_twice_and_leaves_the_largest_size_out() -> None:
    restart, growth = planned("restart", "growth-actors", quick=True)
    assert restart.repeats == 2
    assert [system.arguments["count"] for system in growth.systems] == [10, 100]


def test_the_ideal_is_that_of_workers_that_take_the_next_task_when_they_are_free() -> None:
    assert ideal_s([3, 1, 1, 1], 2) == 3
    assert ideal_s([1, 1, 1, 3], 2) == 4
    assert ideal_s([2, 2], 1) == 4


def test_samples_are_summed_by_function_and_named_within_their_package() -> None:
    lines = {
        "/home/me/tree/ftray/owner/shell/submission/task_submitter.py:Submitter.submit:10": 2,
        "/home/me/tree/ftray/owner/shell/submission/task_submitter.py:Submitter.submit:12": 4,
        "/env/lib/python3.11/site-packages/trio/_core.py:run:1": 1,
        "/usr/lib/python3.11/socket.py:send:5": 1,
    }
    assert hottest(lines.items(), 3) == (
        HotSpot("ftray/owner/shell/submission/task_submitter.py Submitter.submit", 0.75),
        HotSpot("trio/_core.py run", 0.125),
        HotSpot("socket.py send", 0.125),
    )


def test_rates_count_operations_and_leave_the_warm_up_out(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr("time.perf_counter", lambda: now[0])
    calls = 0

    def operation() -> None:
        nonlocal calls
        calls += 1
        now[0] += 0.002 if calls > 4 else 0.1  # slow at first

    samples = rates(operation, count=10)
    next(samples)
    assert next(samples) == pytest.approx(10 / 0.002, rel=0.05)


def test_a_profile_names_the_busy_processes_and_their_functions() -> None:
    usage = [CpuUsage(8, "idle", 0.001), CpuUsage(7, "ftray:worker", 0.91)]
    sampled = [Sampled(7, 500, (HotSpot("ftray/worker/a.py f", 0.4),)), Sampled(8, 3, ())]
    assert profile_text(usage, sampled).splitlines() == [
        "CPU use, of one core: ftray:worker 91 %.",
        "ftray:worker, 500 samples",
        "   40.0 %  ftray/worker/a.py f",
    ]


# --- the command ----------------------------------------------------------------------------------------------------


@pytest.fixture
def children(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str, int]]:
    """Answers for the runner's children, and lists them. ftray fails in `restart`, and with 1,000 actors."""
    started = []

    def run_child(runner, row, turn, driver):
        started.append((row.name, turn.system.label, turn.samples))
        count = turn.system.arguments.get("count")
        if row.name == "restart" or count == 1_000 or turn.system.name == "multiprocessing.Pool":
            raise BenchmarkError("it broke")
        if count:
            return Answers([{"value": len(started), "items": count, "bytes_each": 100 + len(started)}])
        values = [1.0, 2.0, 6.0] if turn.system.name == "ftray" else [8.0]
        return Answers([{"value": value} for value in values])

    monkeypatch.setattr(Runner, "_run_child", run_child)
    return started


def test_json_has_its_released_form(children, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(Options(["put-100mb"], as_json=True, rounds=7)) == 0
    answer = json.loads(capsys.readouterr().out)
    assert children == [("put-100mb", "ftray", 4), ("put-100mb", "memcpy", 7), ("put-100mb", "ftray", 3)]
    keys = "ok date processor memory kernel python ftray msgspec trio cloudpickle benchmarks growth"
    assert list(answer) == keys.split()
    assert answer["benchmarks"] == [
        {
            "name": "put-100mb",
            "title": "put of 100 MB, warm",
            "unit": "GB/s",
            "more_is_better": True,
            "limit": None,
            "targets": {"memcpy": 0.6},
            "verdict": "",
            "systems": {
                "ftray": {"median": 2.0, "min": 1.0, "max": 6.0, "samples": [1.0, 2.0, 6.0] * 2},
                "memcpy": {"median": 8.0, "min": 8.0, "max": 8.0, "samples": [8.0], "ratio": 0.25, "verdict": "short"},
            },
            "errors": {},
        }
    ]


def test_json_lists_the_median_cost_of_each_size(children, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(Options(["growth-actors"], as_json=True)) == 1
    assert json.loads(capsys.readouterr().out)["growth"] == [
        {
            "name": "growth-actors",
            "title": "actors made and called",
            "verdict": "ok",
            "systems": {"ftray": [{"count": 10, "us": 5, "bytes": 105}, {"count": 100, "us": 4, "bytes": 104}]},
            "errors": {"ftray": "1,000: it broke"},
        }
    ]


def test_a_failed_row_does_not_stop_the_others(children, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(Options(["restart", "actors-20"])) == 1
    printed = capsys.readouterr()
    assert "20 actors made and called" in printed.out and "2.00 ms" in printed.out
    assert "s  restart: ftray" in printed.err and "restart on ftray: it broke" in printed.err


def test_the_failure_of_another_system_is_only_reported(children, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(Options(["tasks-sync"])) == 0
    assert "tasks-sync on multiprocessing.Pool: it broke" in capsys.readouterr().err


def test_unknown_names_and_systems_are_usage_errors(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(Options(["init", "nope"])) == 2
    assert "no benchmark is named 'nope'; choose from import, init" in capsys.readouterr().err
    assert main(Options(as_json=True, against="abacus")) == 2
    answer = json.loads(capsys.readouterr().out)
    assert answer["ok"] is False and "abacus" in answer["error"]


def test_a_system_that_is_not_installed_says_how_to_name_one(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("FTRAY_RAY_PYTHON", "/nonexistent/python")
    assert main(Options(against="ray")) == 1
    assert "cannot run /nonexistent/python" in capsys.readouterr().err


def test_the_list_names_all(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(Options(list_only=True)) == 0
    printed = capsys.readouterr().out
    assert all(row.name in printed for row in select(()))


def test_profiles_go_to_stderr_and_not_to_the_page(
    children, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setattr(command, "profile", lambda row, runner: "a profile")
    assert main(Options(["import", "calls-sync"], as_json=True, page=tmp_path / "page.md")) == 0
    printed = capsys.readouterr()
    assert json.loads(printed.out)["ok"]
    assert printed.err == "calls-sync missed its target. a profile\n"
    assert "a profile" not in (tmp_path / "page.md").read_text(encoding="utf-8")


def test_an_update_without_a_page_measures_nothing(children, tmp_path: Path) -> None:
    assert main(Options(["import"], page=tmp_path / "missing.md", update_only=True)) == 2
    assert not children


# --- the page -------------------------------------------------------------------------------------------------------


def result(name, *targets, errors=None, **values) -> Result:
    row = Row(SUITE, name, f"title of {name}", "", "ms", systems=(FTRAY, MEMCPY, RAY), targets=targets)
    samples = {system: [{"value": value} for value in found] for system, found in values.items()}
    return Result(row, samples, errors or {})


def growth(name, costs) -> Result:
    (row,) = select(["growth-actors"])
    samples = {label: [{"value": us, "items": items, "bytes_each": 510}] for label, (items, us) in costs.items()}
    return Result(replace(row, name=f"growth-{name}", title=name), samples)


ROW_RESULTS = [
    result("good", Target(3.0), ftray=[2.0], memcpy=[8.0]),
    result("slow", Target(1.0), ftray=[2.0]),
    result("far", Target(5.0, "ray"), ftray=[2.0, 3.0, 4.0], ray=[9.0]),
    result("bad", Target(1.0), memcpy=[8.0], errors={"ftray": "it broke\nTraceback\nValueError: no"}),
]
GROWTH_RESULTS = [
    growth("things", {"ftray at 10": (10, 2.0), "ftray at 100": (100, 2.5), "ray at 10": (10, 90.0)}),
    growth("others", {"ftray at 10": (10, 2.0), "ftray at 100": (100, 2.0), "ftray": (1_000, 8.0)}),
]


def test_missed_targets_are_described_in_words() -> None:
    assert [shortfalls(each) for each in ROW_RESULTS + GROWTH_RESULTS] == [
        [],
        ["2.00 ms instead of ≤ 1.00 ms"],
        ["3.00× ray instead of ≥ 5×"],
        ["not measured"],
        [],
        ["one costs 4.0 times as much at 1,000 as at 10 (≤ 1.5)"],
    ]


def test_a_row_without_our_figures_has_no_verdict_or_ratio() -> None:
    (found,) = as_object(ROW_RESULTS[-1:], ABOUT)["benchmarks"]
    assert found["verdict"] == ""
    assert "ratio" not in found["systems"]["memcpy"]
    assert found["errors"].keys() == {"ftray"}


def test_the_page_is_honest_about_what_fell_short(tmp_path: Path) -> None:
    path = tmp_path / "benchmarks.md"
    write(path, ABOUT, ROW_RESULTS + GROWTH_RESULTS, "ray")
    text = path.read_text(encoding="utf-8")
    assert "| title of good | ms | 2.00 (once) | – |  |  | ≤ 3.00 | reached |" in text
    assert "| title of far | ms | 3.00 (2.00 – 4.00) | 9.00 (once) | 3.00× | ≥ 5× |  | **short** |" in text
    assert "### title of slow\n2.00 ms instead of ≤ 1.00 ms.\n" in text
    assert "## Not measured\n- bad, ftray: it broke: ValueError: no\n" in text
    assert "| things | ftray | 100 | 2.50 µs | 510 bytes | reached |" in text
    assert "(benchmarks-growth.svg)" in text
    assert "Ray: things" in (tmp_path / "benchmarks-growth.svg").read_text(encoding="utf-8")
    assert all(len(line) <= 120 for line in text.splitlines() if not line.startswith("|"))


def test_a_page_without_another_system_says_that_ratios_were_not_tested() -> None:
    text = page(ABOUT, ROW_RESULTS[:1], None, None)
    assert "None in this run. Ratios to Ray were not tested in it." in text
    assert "| title of good | ms | 2.00 (once) | ≤ 3.00 | reached |" in text
    assert "## Growth" not in text


def test_an_update_moves_its_benchmarks_under_the_facts_of_their_own_run(tmp_path: Path) -> None:
    def row(name: str, value: float) -> Result:
        targets = (Target(3.0), Target(1, "memcpy"))
        return result(name, *targets, ftray=[value], memcpy=[value], errors={"ray": f"error {value}"})

    path = tmp_path / "page.md"
    write(path, ABOUT, [row("a", 7.77), row("ab", 8.88), row("c", 1.11)], "ray")
    for date, measured_again in (("Monday", row("a", 9.99)), ("Tuesday", row("c", 1.22)), ("Friday", row("a", 2.22))):
        update(path, {**ABOUT, "date": date}, [measured_again], "ray")
    first, tuesday, friday = path.read_text(encoding="utf-8").split("## Separate run of ")
    assert first.count("8.88") == 4 and "7.77" not in first and "1.11" not in first
    assert tuesday.startswith("Tuesday") and "| title of c | ms | 1.22 (once) |" in tuesday
    assert "benchmarks.micro a --against ray" in friday and "| title of a | ms | 2.22 (once) |" in friday


def test_other_measurements_survive_a_new_run_and_an_update(tmp_path: Path) -> None:
    path = tmp_path / "page.md"
    kept = "\n## Other measurements\n\n### title of good\n| title of good | 7 ms |\n"
    path.write_text("# Old page\n" + kept, encoding="utf-8")
    write(path, ABOUT, ROW_RESULTS, "ray")
    assert path.read_text(encoding="utf-8") == page(ABOUT, ROW_RESULTS, "ray", None) + kept
    update(path, ABOUT, ROW_RESULTS[:1], "ray")
    text = path.read_text(encoding="utf-8")
    assert text.endswith(kept) and text.count("## Other measurements") == 1 and "## Separate run of " in text


def test_the_plot_places_points_by_their_logarithms() -> None:
    drawn = log_log("t", "x", "y", [Series("a & b", [(10, 1.0), (100, 10.0), (1_000, 100.0)], 0)])
    root = ElementTree.fromstring(drawn)
    marks = [each for each in root.iter() if each.tag.endswith("circle")]
    xs, ys = ([float(each.attrib[name]) for each in marks] for name in ("cx", "cy"))
    assert xs[1] - xs[0] == pytest.approx(xs[2] - xs[1], abs=0.2)
    assert ys[0] - ys[1] == pytest.approx(ys[1] - ys[2], abs=0.2) and ys[0] > ys[2]
    assert "a &amp; b" in drawn
    with pytest.raises(ValueError):
        log_log("t", "x", "y", [])
    with pytest.raises(ValueError):
        log_log("t", "x", "y", [Series("a", [(1, 0.0)], 0)])


def test_labels_of_the_plot_do_not_lie_on_each_other() -> None:
    series = [Series(str(number), [(1, 1.0), (10, 1.0 + number / 100)], number) for number in range(4)]
    drawn = log_log("t", "x", "y", series)
    heights = sorted(float(y) for y in re.findall(r'class="label" x="[\d.]+" y="([\d.]+)"', drawn))
    assert all(below - above >= 14.9 for above, below in pairwise(heights))
