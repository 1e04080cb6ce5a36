"""The declared rows, their selection, and the order in which the systems take turns."""

from __future__ import annotations

import re
from dataclasses import replace
from random import Random

import pytest

from benchmarks import catalog
from benchmarks.command import main, make_parser, plan
from benchmarks.rows import BEST, DASK, FTRAY, OTHER, RAY, Row, Suite
from benchmarks.runner import SOURCE, environment_of, turns
from benchmarks.spot import losses

ALL_ROWS = [row for rows in catalog.CATALOG.values() for row in rows]


def planned(line: str) -> list[Row]:
    return plan(make_parser().parse_intermixed_args(line.split()))


def test_each_program_exists() -> None:
    """The sources are read, because importing a program needs its libraries."""
    programs = {
        (row.suite.name, program)
        for row in ALL_ROWS
        for program in (row.program, row.prepare, row.suite.driver, *(system.program for system in row.systems))
        if program
    }
    for suite, program in programs:
        module, function = program.split(":")
        source = (SOURCE / "benchmarks" / suite / f"{module}.py").read_text("utf-8")
        assert re.search(rf"^(def {function}\(|{function} = )", source, re.MULTILINE), f"{suite}: {program}"


def test_names_are_unique_and_targets_name_systems_of_their_row() -> None:
    for rows in catalog.CATALOG.values():
        assert len({row.name for row in rows}) == len(rows)
    for row in ALL_ROWS:
        labels = [system.label for system in row.systems]
        assert "ftray" in labels and len(set(labels)) == len(labels), row.path
        assert {target.against for target in row.targets} <= {"", BEST, OTHER, *labels}, row.path
        assert {target.system for target in row.targets} <= set(labels), row.path


def test_the_makefile_can_install_the_environment_of_each_suite() -> None:
    targets = re.findall(r"^python-for-(\w+):", (SOURCE / "Makefile").read_text("utf-8"), re.MULTILINE)
    assert {row.suite.environment for row in ALL_ROWS} == {"runtime", *targets}


@pytest.mark.parametrize(
    ("line", "paths"),
    [
        ("memory/sorts spot/actors", "memory/sort-40 memory/sort-300 spot/actors"),
        ("memory/q1? memory/q10", "memory/q10 memory/q12 memory/q14"),
        ("spot", "spot/iterative spot/independent spot/actors spot/progress"),
        ("memory/x10", "memory/sort-40-x10 memory/sort-300-x10"),
        ("published/spot", "spot/iterative spot/progress"),
        ("memory/put memory/join --systems dask", "memory/join"),
    ],
)
def test_rows_are_selected_by_suite_group_name_or_pattern(line: str, paths: str) -> None:
    assert [row.path for row in planned(line)] == paths.split()


def test_a_selection_needs_only_its_own_environments(monkeypatch: pytest.MonkeyPatch) -> None:
    def environments(line: str) -> set[str]:
        return {environment_of(row, system) for row in planned(line) for system in row.systems}

    monkeypatch.delenv("FTRAY_DBOS_PYTHON", raising=False)
    assert environments("") == {"runtime", "plain Ray", "Ray with its dashboard"}
    assert environments("--systems ftray") == {"runtime"}
    assert environments("memory spot") == environments("published") == {"comparisons"}


def test_options_change_the_rows_that_they_fit() -> None:
    sort, spot = planned("memory/sort-40 spot/actors --set store_mb=50 --other HEAD --systems ftray,other --repeats 4")
    assert (sort.settings["store_mb"], sort.repeats) == (50, 4)
    assert "store_mb" not in spot.settings
    assert [(system.name, system.runs_on) for system in spot.systems] == [("ftray", ""), ("other", "ftray")]


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("nope", "no suite is named 'nope'"),
        ("memory/nope", "no row or group named 'nope'"),
        ("spot --systems other", "no selected row has the system 'other'"),
        ("spot --set store_mb=1", "no setting 'store_mb'"),
        ("spot --scale 0", "not a positive number"),
        ("spot --python no-such-python", "is not a program"),
        ("spot --resume", "--resume needs"),
        ("spot published", "cannot be combined"),
        ("spot --other no-such-commit", "neither a checkout of ftray nor a commit"),
    ],
)
def test_usage_errors(line: str, text: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(line.split())
    assert text in capsys.readouterr().err


def test_the_list_names_every_row(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--list"]) == 0
    assert {row.path for row in ALL_ROWS} <= set(capsys.readouterr().out.split())


def test_systems_take_turns() -> None:
    def order(row: Row) -> list[tuple[str, int, int]]:
        return [(turn.system.name, turn.repeat, turn.samples) for turn in turns(row)]

    row = Row(Suite("", ""), "", "", "", systems=(FTRAY, replace(RAY, repeats_max=2), DASK), repeats=3)
    fresh = ["ftray0", "ray0", "dask0", "dask1", "ray1", "ftray1", "ftray2", "dask2"]
    assert [f"{name}{repeat}" for name, repeat, _ in order(row)] == fresh
    assert order(replace(row, fresh=False)) == [("ftray", 0, 2), ("ray", 0, 2), ("dask", 0, 3), ("ftray", 2, 1)]
    assert order(replace(row, fresh=False, systems=[FTRAY])) == [("ftray", 0, 3)]
    commits = replace(row, fresh=False, systems=[FTRAY, replace(FTRAY, name=OTHER)])
    assert [(turn.system.label, turn.samples) for turn in turns(commits)] == [
        ("ftray", 2), (OTHER, 2), (OTHER, 1), ("ftray", 1)
    ]  # fmt: skip


def test_a_small_scale_has_the_same_losses_in_a_shorter_time() -> None:
    """If the short gaps went on until the limit, no step of a program would finish."""
    full = list(losses.draw(Random(0), 1, 100))
    small = list(losses.draw(Random(0), 0.02, 100))
    assert [loss.slots for loss in small] == [loss.slots for loss in full]
    assert full[-1].at_s > 90 and small[-1].at_s <= 2
