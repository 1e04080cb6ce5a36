"""The microbenchmark with real child processes: it measures, and what fails or hangs is reported and leaves nothing."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from support.processes import MARK, ROOT, marked, wait_for_none, wait_until

from ftray.chaos import machines
from ftray.perf.micro.definitions import BENCHMARKS
from ftray.perf.micro.growth import GROWTH, Growth
from ftray.perf.micro.microbenchmark import main
from ftray.perf.runner import BenchmarkError, measure, measure_growth, profiled

BY_NAME = {each.name: each for each in BENCHMARKS}
VARIANTS = ("machines-retry", "tls-tasks", "tls-transfer")
"""These have the clusters and faults of machines-lost and tls-calls."""
BETWEEN_MACHINES = [
    pytest.param(each.name, marks=pytest.mark.long if each.name in VARIANTS else [])
    for each in BENCHMARKS
    if each.namespaces
]

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _nothing_is_left(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    mark = uuid.uuid4().hex
    monkeypatch.setenv(MARK, mark)
    yield
    wait_for_none(lambda: marked(mark), 5.0, "processes of a benchmark")


def test_a_benchmark_is_measured(capfd: pytest.CaptureFixture[str]) -> None:
    assert main(("put-small",), as_json=True, rounds=2) == 0
    (row,) = json.loads(capfd.readouterr().out)["benchmarks"]
    assert len(row["systems"]["ftray"]["samples"]) == 2
    assert row["systems"]["ftray"]["min"] > 0


def test_a_log_shows_which_benchmark_runs(capfd: pytest.CaptureFixture[str]) -> None:
    assert main(("put-small",), rounds=1) == 0
    assert capfd.readouterr().err.split() == ["0", "s", "put-small:", "ftray"]


def test_benchmarks_can_be_imported_by_an_interpreter_without_our_dependencies() -> None:
    """Ray's is one."""
    subprocess.run([sys.executable, "-S", "-E", "-c", "import ftray.perf.child"], cwd=ROOT, check=True)


def test_recovery_is_measured_by_real_kills() -> None:
    assert len(measure(BY_NAME["retry"], "ftray", sys.executable, 1).samples) == 1
    assert len(measure(BY_NAME["restart"], "ftray", sys.executable, 1).samples) == 1


@pytest.mark.timeout(300)  # Those of TLS start two clusters.
@pytest.mark.parametrize("name", BETWEEN_MACHINES)
def test_benchmarks_between_machines_are_measured(name: str) -> None:
    if reason := machines.why_not():
        pytest.skip(reason)
    assert len(measure(BY_NAME[name], "ftray", sys.executable, 1).samples) == 1


def test_a_benchmark_that_fails_says_why() -> None:
    broken = replace(BY_NAME["put-small"], name="no-such-benchmark")
    with pytest.raises(BenchmarkError, match=r"(?s)it failed with exit code 1\n.*StopIteration"):
        measure(broken, "ftray", sys.executable, 1)


def test_a_benchmark_that_hangs_is_ended() -> None:
    slow = replace(BY_NAME["mixed"], timeout_s=1.0)
    with pytest.raises(BenchmarkError, match="did not finish within 1 s"):
        measure(slow, "ftray", sys.executable, 1_000_000)


@pytest.mark.parametrize("growth", GROWTH, ids=lambda each: each.name)
def test_growth_is_measured(growth: Growth) -> None:
    cost = measure_growth(growth, "ftray", sys.executable, 10)
    assert cost.count == 10 and cost.each_us > 0


def test_a_profile_shows_processes_and_functions() -> None:
    profile = profiled(replace(BY_NAME["tasks-1000"], rounds=2))
    assert any(each.name.startswith("ftray") for each in profile.used)
    assert any("ftray/" in hot.where for each in profile.sampled for hot in each.hottest)


def test_all_processes_end_when_the_command_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # it cannot remove its temporary folder
    command = [sys.executable, "-m", "ftray.cli", "microbenchmark", "tasks-sync", "--rounds", "1000000"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        wait_until(lambda: len(marked(os.environ[MARK])) > 4, 20.0, "the benchmark's workers")
        process.send_signal(signal.SIGKILL)
