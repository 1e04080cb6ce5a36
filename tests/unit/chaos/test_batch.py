"""Which suites run when all do, and what a wrong name gives (chaos/batch.py)."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from chaos import batch
from ftray.chaos.suites import names, read_named


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """The commands, each in place of which a process runs that ends with 1 if the suite is `heads`."""
    commands: list[list[str]] = []
    real = subprocess.Popen

    def start(command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        commands.append(command)
        code = "echo what went wrong; exit 1" if "heads" in command else ""
        if not code:
            del options["preexec_fn"]  # With it, each start would copy this large process.
        return real(["sh", "-c", code], **options)

    monkeypatch.setattr(subprocess, "Popen", start)
    monkeypatch.setattr(batch, "POLL_S", 0.001)
    return commands


def test_all_short_suites_run_and_one_failure_fails_the_batch(started: list[list[str]], tmp_path: Path) -> None:
    result = CliRunner().invoke(batch.main, ["--seed", "7", "--jobs", "4", "--reports", str(tmp_path / "new")])
    ran = [command[command.index("run") + 1] for command in started]
    assert sorted(ran) == [name for name in names() if not read_named(name).long]
    assert all(command[-4:-1] == ["--seed", "7", "--report"] for command in started) and (tmp_path / "new").is_dir()
    assert result.exit_code == 1 and result.output.count("what went wrong") == 1


def test_only_named_suites_run_and_an_unknown_name_is_refused(started: list[list[str]]) -> None:
    assert CliRunner().invoke(batch.main, ["workers", "sort-2gb"]).exit_code == 0
    assert len(started) == 2
    refused = CliRunner().invoke(batch.main, ["wrokers"])
    assert refused.exit_code == 2 and "did you mean 'workers'?" in refused.output and len(started) == 2
