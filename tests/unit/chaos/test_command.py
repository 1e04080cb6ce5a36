"""What `ftray chaos run` writes and shows, without a cluster (ftray/cli/chaos.py, chaos_live.py)."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
from click.testing import CliRunner
from rich.console import Console

from ftray.chaos.engine import Engine
from ftray.chaos.record import Event, Outcome, Phase, Run, decode
from ftray.cli.chaos import command
from ftray.cli.chaos_live import watching


@pytest.fixture
def outcome(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[Outcome]:
    """What runs come to that don't happen."""
    found: list[Outcome] = ["held"]

    def go(self: Engine) -> Run:
        self.run.outcome = found[0]
        return self.run

    monkeypatch.setattr(Engine, "go", go)
    monkeypatch.chdir(tmp_path)
    return found


@pytest.mark.parametrize("named", ["run.html", "run.json", "run", "run.HTML"])
def test_a_report_is_a_page_and_json_beside_it(outcome: list[Outcome], tmp_path: Path, named: str) -> None:
    done = CliRunner().invoke(command, ["run", "workers", "--seed", "5", "--report", named])
    assert done.exit_code == 0, done.output
    page, data = sorted(tmp_path.iterdir())
    assert page.suffix.lower() == ".html" and data.name == "run.json"
    assert "Report: run." in done.output
    assert decode(data.read_bytes()).seed == 5
    assert "--seed 5" in page.read_text(encoding="utf-8")


@pytest.mark.parametrize(("how", "files"), [("held", 0), ("broken", 0), ("interrupted", 0), ("failed", 2)])
def test_a_failure_has_a_report_unasked(outcome: list[Outcome], tmp_path: Path, how: Outcome, files: int) -> None:
    outcome[0] = how
    done = CliRunner().invoke(command, ["run", "workers"])
    assert done.exit_code == {"held": 0, "failed": 1, "broken": 2, "interrupted": 3}[how]
    assert len(list(tmp_path.iterdir())) == files


def test_a_report_that_can_not_be_written_is_refused_at_once(outcome: list[Outcome], tmp_path: Path) -> None:
    (tmp_path / "run.json").mkdir()
    done = CliRunner().invoke(command, ["run", "workers", "--report", "run.html"])
    assert done.exit_code == 2 and "run.json can't be written" in done.output
    assert [path.name for path in tmp_path.iterdir()] == ["run.json"]


def test_a_program_runs_on_the_cluster_and_under_the_faults_of_a_suite(outcome: list[Outcome], tmp_path: Path) -> None:
    (tmp_path / "own.py").touch()
    done = CliRunner().invoke(command, ["run", "own.py", "--suite", "spot", "--report", "run.html"])
    assert done.exit_code == 0, done.output
    assert "--suite spot" in decode((tmp_path / "run.json").read_bytes()).command
    for program, suite, said in (
        ("workers", "spot", "programs of your own"), ("own.py", "own.py", "is a program"),
        ("own.py", "spots", "there is no suite"), ("own.py", "owners", "--suite owners: only the workloads"),
    ):  # fmt: skip
        done = CliRunner().invoke(command, ["run", program, "--suite", suite])
        assert done.exit_code == 2 and said in done.output


def test_a_terminal_shows_lines_above_and_the_state_below() -> None:
    out = io.StringIO()
    run = Run(suite="x", seed=1, command="x", began="", phases=[Phase("start", 0)], notes=["[bold]text[/bold]"])
    with watching(Console(file=out, force_terminal=True, width=80, markup=False, highlight=False)) as told:
        told(run, Event("phase", 10))
        told(run, Event("note", 20))
    assert "0.01 s  cluster startup" in out.getvalue() and "[bold]text[/bold]" in out.getvalue()
    assert "start, 0 s" in out.getvalue()
