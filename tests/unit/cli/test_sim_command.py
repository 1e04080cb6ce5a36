"""`ftray sim run` says what it lacks."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from ftray.cli.sim import command


def test_without_greenlet_it_names_the_package_to_install(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "program.py").touch()
    monkeypatch.setitem(sys.modules, "greenlet", None)
    result = CliRunner().invoke(command, ["run", str(tmp_path / "program.py")])
    assert result.exit_code == 2 and "needs greenlet" in result.output and "pip install 'ftray[sim]'" in result.output


def test_a_run_without_a_program_is_a_usage_error() -> None:
    result = CliRunner().invoke(command, ["run", "--seeds", "0..9"])
    assert result.exit_code == 2 and "name the program" in result.output
