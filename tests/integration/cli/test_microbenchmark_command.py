"""`ftray microbenchmark` measures in local sessions of its own."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

import ftray
from ftray.cli import main, microbenchmark


def invoke(*words: str):
    return CliRunner().invoke(main, ["microbenchmark", *words])


@pytest.fixture(autouse=True)
def short_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(microbenchmark, "ROUND_S", 0.0)
    monkeypatch.setattr(microbenchmark, "LARGE_BYTES", 1_000_000)


def test_each_benchmark_gives_its_samples_whatever_cluster_the_environment_names(monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("FTRAY_ADDRESS", str(tmp_path / "no-session"))
    result = invoke("--quick", "--json")
    answer = json.loads(result.stdout)
    assert result.exit_code == 0 and answer["ok"] and not ftray.is_initialized()
    assert [entry["name"] for entry in answer["benchmarks"]] == [each.name for each in microbenchmark.BENCHMARKS]
    for entry in answer["benchmarks"]:
        figures = entry["systems"]["ftray"]
        assert len(figures["samples"]) == 2 and 0 < figures["min"] <= figures["median"] <= figures["max"]


def test_a_prefix_selects_the_rows_of_the_table() -> None:
    result = invoke("get", "--rounds", "1")
    assert result.exit_code == 0
    assert "get-small" in result.output and "median" in result.output.lower() and "put" not in result.output


def test_the_list_starts_no_session(monkeypatch) -> None:
    monkeypatch.setattr(ftray, "init", None)
    output = invoke("--list").output
    assert all(each.name in output for each in microbenchmark.BENCHMARKS)


def test_an_unknown_name_is_a_usage_error() -> None:
    result = invoke("tasks", "nope")
    assert result.exit_code == 2 and "no benchmark is named 'nope'; choose from tasks-sync" in result.output
