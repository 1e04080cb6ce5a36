"""The runner with real children: it reports failures and hangs, gives each a private home, and leaves nothing."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from support.processes import MARK, ROOT, marked, wait_for_none, wait_until

from benchmarks import catalog, commits
from benchmarks.environment import version_of
from benchmarks.rows import FTRAY, OTHER, Row, Suite, System
from benchmarks.runner import BenchmarkError, Runner

PROGRAMS = """
import os, subprocess, time
import ftray

def fail(request, recorder):
    recorder.sample(1)
    raise ValueError("a planted mistake")

def hang(request, recorder):
    subprocess.Popen(["sleep", "600"], start_new_session=True)
    time.sleep(600)

def checksum(request, recorder):
    recorder.checksum(request.system)
    recorder.sample(1)

def version(request, recorder):
    recorder.note(f"{ftray.VERSION} {os.path.exists(ftray.__path__[0] + '/../benchmarks/child.py')}")
    recorder.sample(request.repeat)
"""
RECORDER = """
import json, os, pathlib
home = pathlib.Path.home()
found = [str(home), (home / "ray_bootstrap_config.yaml").read_text(), os.environ["RAY_USAGE_STATS_ENABLED"]]
pathlib.Path(__file__).with_name("found").write_text(json.dumps(found))
raise SystemExit("recorded")
"""
ROW = Row(Suite("suite", "", root="made_up"), "row", "", "programs:version")


@pytest.fixture(autouse=True)
def _programs_and_no_leftovers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "made_up" / "suite").mkdir(parents=True)
    (tmp_path / "made_up" / "suite" / "programs.py").write_text(PROGRAMS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    mark = uuid.uuid4().hex
    monkeypatch.setenv(MARK, mark)
    yield
    wait_for_none(lambda: marked(mark), 5.0, "processes of a benchmark")


def test_a_system_that_fails_says_why_and_gets_no_further_turn() -> None:
    steps = []
    row = replace(ROW, systems=(FTRAY, System("broken", program="programs:fail")), repeats=2)
    result = Runner(on_step=steps.append).measure(row)
    assert steps == ["row: ftray", "row: broken", "row: ftray"]
    assert result.samples == {"ftray": [{"value": 0}, {"value": 1}]}
    assert result.errors["broken"].startswith("it failed with exit code 1\n")
    assert result.errors["broken"].endswith("ValueError: a planted mistake")


def test_systems_must_give_the_same_checksum() -> None:
    row = replace(ROW, program="programs:checksum", systems=(FTRAY, System("same", runs_on="ftray")))
    assert not Runner().measure(row).errors
    result = Runner().measure(replace(row, systems=(FTRAY, System("b"))))
    assert result.ftray_failed and result.errors["b"] == "the checksums differ: b gave 'b', ftray gave 'ftray'"


def test_nothing_is_measured_after_a_failed_preparation() -> None:
    result = Runner().measure(replace(ROW, prepare="programs:fail"))
    assert not result.samples and result.errors["ftray"].startswith("the preparation failed")


@pytest.mark.slow
def test_a_child_that_hangs_is_ended() -> None:
    result = Runner().measure(replace(ROW, program="programs:hang", timeout_s=1.0))
    assert result.errors == {"ftray": "it did not finish within 1 s"}


@pytest.mark.slow
def test_all_processes_end_when_the_runner_is_killed() -> None:
    code = (
        "from benchmarks.rows import Row, Suite; from benchmarks.runner import Runner; "
        "Runner().measure(Row(Suite('suite', '', root='made_up'), '', '', 'programs:hang'))"
    )
    with subprocess.Popen([sys.executable, "-c", code]) as process:
        # The runner, the child, its fork, and the process that has left their session.
        wait_until(lambda: len(marked(os.environ[MARK])) >= 4, 20.0, "the benchmark's processes")
        process.kill()


def test_another_checkout_runs_the_benchmarks_of_this_one(tmp_path: Path) -> None:
    for package in commits.PACKAGES:
        (tmp_path / "old" / package).mkdir(parents=True)
    (tmp_path / "old" / "ftray" / "__init__.py").write_text("VERSION = 'old'")
    with commits.source_of(str(tmp_path / "old")) as source:
        result = Runner(other_source=source).measure(replace(ROW, systems=(FTRAY, System(OTHER))))
    assert result.notes[OTHER] == ["old True"] != result.notes["ftray"]


@pytest.mark.parametrize("step", ["version", "benchmark"])
def test_ray_is_imported_with_a_private_home(step: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A module named `ray` records what it finds, so that Ray itself never runs."""
    (tmp_path / "ray.py").write_text(RECORDER)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "1")
    if step == "version":
        with pytest.raises(BenchmarkError, match="recorded"):
            version_of(sys.executable, "ray")
    else:
        (row,) = catalog.select(["micro/import"])
        assert "recorded" in Runner().measure(replace(row, systems=row.systems[-1:])).errors["ray"]
    home, configuration, statistics = json.loads((tmp_path / "found").read_text())
    assert (json.loads(configuration), statistics) == ({}, "0")
    assert not Path(home).exists()


def test_microbenchmarks_can_be_imported_by_an_interpreter_without_our_dependencies() -> None:
    """Those of Ray and DBOS are such interpreters."""
    programs = [
        each.program or row.program for row in catalog.select(["micro"]) for each in row.systems if each.environment
    ]
    modules = {f"benchmarks.micro.{program.partition(':')[0]}" for program in programs}
    code = f"import benchmarks.child, benchmarks.micro.driver, {', '.join(modules)}"
    subprocess.run([sys.executable, "-S", "-E", "-c", code], cwd=ROOT, check=True)
