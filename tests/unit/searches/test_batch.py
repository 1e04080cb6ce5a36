"""Batches of seeds, in one process and in several; files of schedules; the command."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest
from click.testing import CliRunner
from support.plants.sim_plants import deletes_do_nothing, program

from property_tests.searches import batch
from property_tests.searches.__main__ import command
from property_tests.searches.batch import run_batch
from property_tests.searches.heads import schedules
from property_tests.searches.heads.faults import LEADER, Fault
from property_tests.searches.heads.runner import Outcome, faults_of, run_seed
from property_tests.searches.heads.search import HeadSearch
from property_tests.searches.heads.world import Options
from property_tests.searches.search import CRASH, SAFETY

pytestmark = pytest.mark.heavy

ROOT = Path(__file__).resolve().parents[3]
SHORT = Options(seconds=1.0, clients=3)


class Kept:
    """A listener that records its events, and stops after that many seeds."""

    def __init__(self, seeds_max: int = 1000, interrupt: bool = False) -> None:
        self.running: list[int] = []
        self.told: list[tuple[str, int]] = []
        self.outcomes: dict[int, Outcome] = {}
        self._seeds_max = seeds_max
        self._interrupt = interrupt

    def started(self, seed: int) -> None:
        self.running.append(seed)

    def found(self, outcome: Outcome) -> None:
        self.told.append(("found", outcome.seed))

    def shrinking(self, seed: int, text: str) -> None:
        self.told.append(("shrinking", seed))

    def done(self, outcome: Outcome) -> bool:
        self.told.append(("done", outcome.seed))
        self.outcomes[outcome.seed] = outcome
        if len(self.outcomes) == self._seeds_max and self._interrupt:
            raise KeyboardInterrupt
        return len(self.outcomes) < self._seeds_max


# --- processes --------------------------------------------------------------------------------------------------------


def no_workers() -> bool:
    return not any("property_tests.searches.batch" in " ".join(each.cmdline()) for each in psutil.Process().children())


def test_several_processes_find_the_same_as_one() -> None:
    one = Kept()
    several = Kept()
    run_batch(range(5), HeadSearch(SHORT), one, keep_log=True)
    run_batch(range(5), HeadSearch(SHORT), several, jobs=2, keep_log=True)
    assert sorted(several.outcomes) == list(range(5)) == several.running == one.running
    for seed, outcome in one.outcomes.items():
        other = several.outcomes[seed]
        assert (outcome.trace, outcome.log) == (other.trace, other.log) and outcome.log
    assert no_workers()


def test_logs_of_runs_without_a_failure_are_kept_only_if_asked_for() -> None:
    for jobs in (1, 2):
        kept = Kept()
        run_batch(range(2), HeadSearch(SHORT), kept, jobs=jobs)
        assert [each.log for each in kept.outcomes.values()] == [[], []]


@pytest.mark.slow
def test_a_worker_reports_a_failure_then_its_progress_and_then_the_result(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(batch._Worker, "program", program("deletes_do_nothing"))
    kept = Kept()
    run_batch([0, 1], HeadSearch(Options(faults=("clock",), seconds=1.5)), kept, jobs=2)
    for seed in (0, 1):
        told = [what for what, about in kept.told if about == seed]
        assert told[0] == "found" and told[-1] == "done" and set(told[1:-1]) == {"shrinking"}
        assert kept.outcomes[seed].kind == SAFETY and kept.outcomes[seed].faults == []


def test_a_seed_whose_process_dies_has_failed_and_the_others_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch._Worker, "program", program("seed_two_kills_its_process"))
    kept = Kept()
    run_batch(range(6), HeadSearch(SHORT), kept, jobs=2)
    assert {seed for seed, each in kept.outcomes.items() if each.ok} == {0, 1, 3, 4, 5}
    assert kept.outcomes[2].kind == CRASH and "signal SIGKILL" in kept.outcomes[2].message
    assert kept.outcomes[2].replay == "python -m property_tests.searches heads --seed 2 --clients 3 --seconds 1.0"


@pytest.mark.parametrize("jobs", [1, 2])
def test_a_listener_can_stop_the_workers(jobs: int) -> None:
    kept = Kept(2)
    run_batch(range(100_000), HeadSearch(SHORT), kept, jobs=jobs)
    assert len(kept.outcomes) == 2 and no_workers()
    kept = Kept(2, interrupt=True)
    with pytest.raises(KeyboardInterrupt):
        run_batch(range(100_000), HeadSearch(SHORT), kept, jobs=jobs)
    assert no_workers()


def test_ctrl_c_ends_a_batch_with_the_results_so_far() -> None:
    words = ["heads", "--seeds", "0..99999", "--seconds", "1", "--jobs", "2", "--json"]
    process = subprocess.Popen(
        [sys.executable, "-m", "property_tests.searches", *words],
        cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        text=True, process_group=0,
    )  # fmt: skip
    workers: list[psutil.Process] = []
    while len(workers) < 2:  # they are started when everything else is ready
        assert process.poll() is None
        workers = psutil.Process(process.pid).children()
    os.killpg(process.pid, signal.SIGINT)
    output, errors = process.communicate(timeout=30)
    answer = json.loads(output)
    assert (process.returncode, answer["interrupted"], answer["ok"], answer["failed"]) == (130, True, False, [])
    assert answer["seeds_asked"] == 100_000 and not errors
    assert not psutil.wait_procs(workers, timeout=30)[1]


# --- files of schedules -----------------------------------------------------------------------------------------------

FAULT = Fault(7, 123.45678901234567, "kill", LEADER, 1, 1 / 3, 0.1, True)


def text_of(**changes: object) -> str:
    """A schedule with a fault that is changed."""
    fault = {**json.loads(schedules.encode((FAULT,)))["faults"][0], **changes}
    return json.dumps({"version": 1, "faults": [fault]})


ONE = text_of().partition("[")[2].removesuffix("]}")
MANY = '{"version": 1, "faults": [' + 10_000 * f"{ONE}, " + f"{ONE}]}}"


def test_a_schedule_is_read_as_it_was_written(tmp_path: Path) -> None:
    drawn = tuple(faults_of(17, Options()))
    path = tmp_path / schedules.file_name(17, drawn)
    path.write_bytes(schedules.encode(drawn, "how"))
    assert schedules.read(path) == drawn and json.loads(path.read_text())["replay"] == "how"
    assert schedules.problem(drawn, schedules.Cluster(3, Options().clients, 6000.0)) is None
    assert path.name != schedules.file_name(17, drawn[1:]) and path.name.startswith("ftray-sim-17-")


def test_a_seeds_schedule_in_a_file_makes_the_same_run() -> None:
    drawn = tuple(faults_of(5, SHORT))
    given, none = (replace(SHORT, schedule=each) for each in (drawn, ()))
    assert run_seed(5, given).trace == run_seed(5, SHORT).trace != run_seed(5, none).trace


def test_the_schedule_in_the_documentation_is_one(tmp_path: Path) -> None:
    text = (ROOT / "docs" / "internals" / "searches.md").read_text()
    path = tmp_path / "shown.json"
    path.write_text(text.split("```json\n")[2].split("```")[0])
    code, output = invoke("--seed", "9", "--heads", "5", "--clients", "0", "--seconds", "1", "--schedule", str(path))
    assert code == 0 and "power of the leader at 860 ms" in output


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        (None, "can't be read: No such file"),
        ("", "invalid JSON"),
        ("[" * 100_000, "nested too deeply"),
        ("\xff\x00", "invalid JSON"),
        ('{"version": 1}', "faults"),
        ('{"version": 2, "faults": []}', "the schedule has version 2; this ftray knows version 1"),
        ('{"version": 1,\n "fault": []}', "there is no 'fault'; did you mean 'faults'? Choose from version, faults"),
        (text_of(duration=3), "there is no 'duration'; did you mean 'duration_ms'? Choose from number, at_ms"),
        (text_of(at_ms="soon"), "faults[0].at_ms"),
        (text_of(kind="quake"), "there is no fault 'quake'. Choose from kill, power"),
        (text_of(kind="Kil"), "there is no fault 'kil'; did you mean 'kill'?"),
        (text_of(at_ms=6000.0), "at_ms is 6000: faults happen from 0 to 6000 ms (--seconds)"),
        (text_of(at_ms=-1.0), "at_ms is -1"),
        (text_of(at_ms=float("nan")), "NaN is not a number"),
        (text_of(at_ms="nan"), "at_ms is nan"),
        (text_of(duration_ms=0.0), "duration_ms is 0"),
        (text_of(duration_ms=1e300), "duration_ms is 1e+300"),
        (text_of(amount=1.5), "faults[0].amount: amount is 1.5"),
        (text_of(target=3), "target is 3: there are 3 heads, from 0, and -1 is the leader"),
        (text_of(target=2**70), "target"),
        (text_of(other=-1), "other is -1"),
        (text_of(kind="cut_client", target=LEADER), "target is -1: there are "),
        (text_of(kind="cut_client", target=100), "clients, from 0 (--clients)"),
        (json.dumps({"version": 1, "faults": 2 * json.loads(text_of())["faults"]}), "two faults have the number 7"),
        (MANY, "there are 10001 faults; there may be 10000"),
    ],
)
def test_a_file_that_is_no_schedule_is_named_and_refused(text: str | None, complaint: str, tmp_path: Path) -> None:
    path = tmp_path / "bad.json"
    if text is not None:
        path.write_bytes(text.encode("latin-1"))
    result = CliRunner().invoke(command, ["heads", "--seed", "1", "--schedule", str(path)])
    assert result.exit_code == 2
    assert complaint in result.output and str(path) in result.output


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_schedule_may_be_saved_by_any_editor(encoding: str, tmp_path: Path) -> None:
    """Numbers may be written as other programs do, and names in capitals."""
    text = """{"version": 1.0, "replay": "für später", "faults": [
      {"number": "7", "at_ms": 123.5, "kind": "KILL", "target": -1.0, "other": 1, "duration_ms": "2e1", "amount": 0,
       "flag": "true"}
    ]}"""
    path = tmp_path / "saved.json"
    path.write_bytes(text.replace("\n", "\r\n").encode(encoding))
    assert schedules.read(path) == (Fault(7, 123.5, "kill", LEADER, 1, 20.0, 0.0, True),)


# --- the command ------------------------------------------------------------------------------------------------------


def invoke(*words: str) -> tuple[int, str]:
    result = CliRunner().invoke(command, ["heads", *words])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result.exit_code, result.output


def test_the_command_runs_seeds_and_prints_a_summary() -> None:
    code, output = invoke("--seeds", "0..1", "--seconds", "1", "--clients", "3", "--jobs", "1", "--json")
    answer = json.loads(output)
    assert (code, answer["ok"], answer["seeds"], answer["failed"]) == (0, True, 2, [])
    assert answer["virtual_hours"] > 2 / 3600 and answer["virtual_seconds_per_cpu_second"] > 0
    code, output = invoke("--seeds", "0..1", "--seconds", "1", "--clients", "3", "--jobs", "1")
    assert code == 0 and output.startswith("2 seeds, 0 failed: ")


def test_one_seed_is_shown_with_its_log_and_its_trace() -> None:
    code, output = invoke("--seed", "1", "--seconds", "1")
    assert code == 0 and "all faults end" in output
    assert f"trace {run_seed(1, Options(seconds=1.0)).trace}" in output


@pytest.mark.slow
def test_the_command_shows_the_failure_and_how_to_replay_it(tmp_path: Path) -> None:
    with deletes_do_nothing():
        code, output = invoke("--seed", "1", "--seconds", "1.5", "--faults", "clock", "--out", str(tmp_path / "made"))
    assert code == 1
    assert "\nseed 1: safety failure: " in output  # at once, before it is made smaller
    assert "  python -m property_tests.searches heads --seed 1 --seconds 1.5 --faults clock\n" in output
    assert "The end of the event log" in output and "Faults (shrunk from " in output
    (path,) = (tmp_path / "made").iterdir()
    assert f"--schedule {path}" in output and output.splitlines()[-1].endswith(str(path))


@pytest.mark.slow
def test_a_schedule_that_cannot_be_written_is_shown(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    out = str(tmp_path / "file" / "in")
    with deletes_do_nothing():
        code, output = invoke("--seed", "1", "--seconds", "1.5", "--faults", "clock", "--out", out)
    assert code == 1
    assert "could not be written (Not a directory). Write this to it, to replay the run:" in output
    assert '"version": 1' in output


def test_an_interrupted_batch_reports_the_seeds_that_ran(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(seeds: range, search: HeadSearch, listener: Any, **more: Any) -> None:
        for seed in range(3):
            listener.started(seed)
        listener.done(run_seed(0, SHORT))
        listener.found(Outcome(search.options, [], seed=1, kind=SAFETY, message="wrong\nvery"))
        listener.shrinking(1, "shrinking: 9 faults -> 3, 12 runs")
        raise KeyboardInterrupt

    monkeypatch.setattr(batch, "run_batch", interrupted)
    code, output = invoke("--seeds", "0..9", "--jobs", "1")
    assert code == 1  # since something was found
    assert "interrupted after 1 of 10 seeds, 1 failed" in output
    assert "running when interrupted: seeds 1, 2\n" in output
    assert output.splitlines()[-1] == "  safety: python -m property_tests.searches heads --seed 1"


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (["--seeds", "9..1"], "not a range of seeds"),
        (["--seeds", "x"], "not a range of seeds"),
        (["--faults", "fire"], "there is no kind 'fire'"),
        (["--seed", "1", "--seeds", "0..2"], "mutually exclusive"),
        (["--schedule", "x.json", "--faults", "crash"], "mutually exclusive"),
        (["--only", "a"], "not a list of fault numbers"),
        (["--seed", "1", "--only", "999"], "there is no fault number 999: there are from 0 to "),
        (["--seed", "1", "--faults", "none", "--only", "1"], "there is no fault number 1: there are none at all"),
        (["--jobs", "0"], "--jobs"),
        (["--seed", "1", "--seconds", "nan"], "'nan' is not a number"),
        (["--seed", "1", "--seconds", "inf"], "--seconds"),
        (["--seed", "1", "--pause-ms", "0"], "--pause-ms"),
    ],
)
def test_a_wrong_command_line_is_refused(words: list[str], complaint: str) -> None:
    code, output = invoke(*words)
    assert code == 2 and "Error" in output and complaint in output.replace("\n", " ")
