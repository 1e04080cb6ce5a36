"""`python -m property_tests.searches programs`: the command, its reports, and scenario files."""

from __future__ import annotations

import json
import logging
import re
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.plants.sim_plants import program

import ftray
from chaos.programs import Program, Shape, render
from chaos.programs.steps import Actor, Arg, Call, Drop, Group, Pause, Put, Read
from ftray.base.user_input.files import Document
from property_tests.searches import batch, input_files
from property_tests.searches.__main__ import command
from property_tests.searches.cluster import scenario_files
from property_tests.searches.cluster import search as program_search
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.scenario import Choices, Fault, Scenario, draw_scenario

pytestmark = pytest.mark.heavy

ROOT = Path(__file__).resolve().parents[3]
SMALL = ("--heads", "1", "--nodes", "1", "--calls", "3", "--faults", "none")
STEPS = (Put(0), Call(1, args=(Arg("r0"),)), Actor(2), Group(3), Pause(4), Drop(5, "r0"), Read(6, ("r1",)))
SCENARIO = Scenario(
    seed=3, layout=Layout(), faults=(Fault("partial_writes", duration_ms=50.0),), program=Program(Shape(nodes=1), STEPS)
)


def invoke(*words: object) -> tuple[int, str]:
    result = CliRunner().invoke(command, ["programs", *map(str, words)])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result.exit_code, result.output


@pytest.fixture
def scenario_file(tmp_path: Path) -> Path:
    path = tmp_path / "scenario.json"
    path.write_bytes(scenario_files.encode(SCENARIO))
    return path


@pytest.fixture
def put_logs_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    log_in_put(monkeypatch, logging.ERROR)


def log_in_put(patch: pytest.MonkeyPatch, level: int) -> None:
    real = ftray.put

    def put(value):
        logging.getLogger("ftray").log(level, "a planted message")
        return real(value)

    patch.setattr(ftray, "put", put)


def test_some_seeds_pass(tmp_path: Path) -> None:
    code, output = invoke("--seeds", "0..3", "--calls", 8, "--jobs", 1, "--no-shrink", "--out", tmp_path, "--json")
    answer = json.loads(output)
    assert (code, answer["ok"], answer["seeds"], answer["failed"]) == (0, True, 4, [])
    assert answer["operations"] > 4 and not list(tmp_path.iterdir())


def test_transfers_between_durable_accounts_keep_their_sum(tmp_path: Path) -> None:
    code, output = invoke("--transfers", "--calls", 1, "--seeds", "0..2", "--jobs", 1, "--no-shrink", "--out", tmp_path)
    assert code == 0, output


def test_a_seed_and_its_scenario_file_give_one_trace(tmp_path: Path) -> None:
    path = tmp_path / "drawn.json"
    path.write_bytes(scenario_files.encode(draw_scenario(5, Choices(heads=1, nodes=1, calls=3, groups=()))))
    code, output = invoke("--seed", 5, *SMALL)
    assert code == 0 and "def main(" in output and "has joined" in output and " debug: " not in output
    trace = output.splitlines()[-1]
    assert trace.startswith("trace ") and invoke("--scenario", path)[1].splitlines()[-1] == trace
    assert invoke("--scenario", path, "--seed", 6)[1].splitlines()[-1] != trace


def test_the_debug_level_reaches_the_event_log(scenario_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log_in_put(monkeypatch, logging.DEBUG)
    assert "debug: a planted" in invoke("--scenario", scenario_file, "--log-level", "debug")[1]


@pytest.mark.usefixtures("put_logs_an_error")
def test_a_failure_is_shrunk_saved_and_replayed(
    scenario_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(program_search, "RUNS_MAX", 10)
    out = tmp_path / "with space"
    code, output = invoke("--scenario", scenario_file, "--out", out)
    assert code == 1 and output.startswith("seed 3: crash failure: ") and "The end of the event log" in output
    assert "shrunk from 7 steps and 1 faults to 1 steps and 0 faults" in output
    saved, script = sorted(out.iterdir())
    shrunk = scenario_files.read(saved)
    assert (shrunk.program.steps, shrunk.faults) == ((Put(0),), ()) and script.read_text() == render(shrunk.program)
    words = shlex.split(output.splitlines()[-1].partition("python -m property_tests.searches programs")[2])
    code, again = invoke(*words, "--no-shrink", "--out", out, "--json")
    (failure,) = json.loads(again)["failed"]
    assert code == 1 and f"Trace: {failure['trace']}" in output and failure["scenario_file"] == str(saved)
    assert len(list(out.iterdir())) == 2


@pytest.mark.usefixtures("put_logs_an_error")
def test_fail_fast_stops_at_the_first_failure(scenario_file: Path, tmp_path: Path) -> None:
    words = ("--seeds", "0..9", "--jobs", 1, "--fail-fast", "--no-shrink", "--out", tmp_path)
    code, output = invoke("--scenario", scenario_file, *words)
    assert code == 1 and "stopped after 1 of 10 seeds, 1 failed" in output
    assert scenario_files.read(Path(output.split()[-1])).seed == 0


def test_the_replay_command_has_all_options() -> None:
    search = program_search.ProgramSearch(Choices(heads=3, nodes=2, calls=4, groups=("crash", "cut")), debug=True)
    options = "--seed 7 --heads 3 --nodes 2 --calls 4 --faults crash,cut --log-level debug"
    assert search.crashed(7, "it died").replay == f"python -m property_tests.searches programs {options}"


def test_the_replay_command_of_a_saved_failure_has_no_options_that_its_file_decides(tmp_path: Path) -> None:
    search = program_search.ProgramSearch(Choices(calls=1, transfers=True))
    saved, _ = search.files(search.crashed(7, "it died"), tmp_path)
    assert saved.options == f"--scenario {saved.scenario_file}"


def test_a_seed_has_one_trace_under_different_hash_seeds(tmp_path: Path) -> None:
    code, output = invoke("--seeds", "0..1", "--calls", 10, "--heads", 3, "--twice", "--out", tmp_path)
    assert code == 0, output


def test_an_order_that_comes_from_a_set_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch._Worker, "program", program("a_set_decides_in_raylets"))
    code, output = invoke("--seed", 0, *SMALL, "--twice", "--out", tmp_path)
    assert code == 1 and re.search(r"nondeterminism failure\ntwo runs differ: .*greeting", output)


def test_the_help_lists_it() -> None:
    assert "programs" in CliRunner().invoke(command, ["--help"]).output


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (["--faults", "clock"], "there is no kind 'clock'. Choose from crash, drain"),
        (["--seed", 1, "--seeds", "0..2"], "mutually exclusive"),
        (["--scenario", "x.json", "--nodes", 2], "--nodes and --scenario are mutually exclusive"),
        (["--scenario", "missing.json"], "missing.json can't be read: No such file"),
        (["--transfers", "--no-durability"], "accounts are durable actors"),
        (["--calls", 0], "--calls"),
    ],
)
def test_a_wrong_command_line_is_refused(words: list[object], complaint: str) -> None:
    code, output = invoke(*words)
    assert code == 2 and complaint in output


# --- scenario files ---------------------------------------------------------------------------------------------------


def test_the_examples_in_the_documentation_work(tmp_path: Path) -> None:
    text = (ROOT / "docs" / "internals" / "searches.md").read_text()
    path = tmp_path / "shown.json"
    path.write_text(text.split("```json\n")[1].split("```")[0])
    code, output = invoke("--scenario", path)
    assert code == 0 and output.count("starts step 0") == 2
    names = {"__name__": "__main__"}
    exec(text.partition("## Whole clusters")[2].split("```python\n")[1].split("```")[0], names)
    names["test_a_lost_result_is_reconstructed"]()


def test_drawn_and_shrunk_scenarios_are_read_as_they_were_written() -> None:
    for seed in range(25):
        drawn = draw_scenario(seed, Choices(calls=20))
        smaller = drawn.program.without(step.id for step in drawn.program.steps[::3])
        for scenario in (drawn, Scenario(seed=seed, layout=drawn.layout, faults=(), program=smaller)):
            assert scenario_files.scenario_of(Document(scenario_files.encode(scenario))) == scenario


@pytest.mark.parametrize(
    ("old", "new", "complaint"),
    [
        ('"version":1', '"version":2,"new":0', "the scenario has version 2; this ftray reads version 1"),
        ('"seed":3', '"seed":-3', "must not be negative"),
        ('"heads":1', '"heads":10', "layout.heads"),
        ('"settings":{}', '"settings":{"heartbeat_timeout":1}', "did you mean 'heartbeat_timeout_ms'?"),
        ('"settings":{}', '"settings":{"heartbeat_timeout_ms":-1}', "heartbeat_timeout_ms"),
        ('"kind":"partial_writes"', '"kind":"quake"', "faults[0].kind"),
        ('"kind":"partial_writes"', '"kind":"erase_journal"', "the simulator has no fault 'erase_journal'"),
        ('"duration_ms":50.0', '"duration":50', "there is no 'duration'; did you mean 'duration_ms'?"),
        ('"duration_ms":50.0', '"after":"send","message":"BorowerPoll"', "did you mean 'BorrowerPoll'"),
        ('"duration_ms":50.0', '"count":2', "this needs 'send' or 'receive' as 'after'"),
        ('"duration_ms":50.0', '"permanent":true', "only these kinds can be permanent: kill_node"),
        ('"kind":"partial_writes"', '"kind":"memory_full"', "needs 'memory_monitor_period_ms'"),
        ('"id":1', '"id":1,"concurrency_group":"one"', "needs an 'actor' whose 'style' is not 'plain'"),
        ('"nodes":1', '"nodes":21', "'nodes' is 21: it must be from 1 to 20"),
        ('"remote":"remote"', '"remote":"a\\"b"', "'remote' must be empty, or a lower-case letter"),
        ('"do":"put"', '"do":"putt"', "program.steps[0].do"),
        ('"id":0', '"id":0,"sise":20', "there is no 'sise'; did you mean 'size'?"),
        ('"id":0', '"id":0,"size":1000000000000', "'size' is 1000000000000: it must be from 16 to "),
        ('"id":1', '"id":1,"sizes":[]', "program.steps[1].sizes: the program is invalid: 'sizes'"),
        ('"id":1', '"id":1,"kind":"caller"', "a 'caller' needs the 'handle' of an actor"),
        ('"id":2', '"id":1', "'id' is 1: ids grow, and the next free one is 2"),
        ('"id":2', '"id":2,"where":{"place":"group"}', "the place 'group' needs a 'group'"),
        ('"id":3', '"id":3,"strategy":"PAK"', "there is no strategy 'PAK'"),
        ('"ref":"r0"', '"ref":"r9"', "the program is invalid: step 1 uses 'r9', which no earlier step defines"),
        ('"refs":["r1"]', '"refs":["r0"]', "step 6 uses 'r0', which no earlier step defines, or which was dropped"),
        ('"refs":["r1"]', '"refs":["a2"]', "'a2' is an actor; this must be a reference or a generator"),
        ('"do":"drop","id":5,"target"', '"do":"open","id":5,"target"', "'r0' is not a box"),
    ],
)
def test_a_mistake_in_a_scenario_is_named_with_its_place(old: str, new: str, complaint: str, tmp_path: Path) -> None:
    text = json.dumps(json.loads(scenario_files.encode(SCENARIO)), separators=(",", ":"))
    assert text.count(old) == 1
    path = tmp_path / "wrong.json"
    path.write_text(text.replace(old, new))
    code, output = invoke("--scenario", path)
    assert code == 2 and f"{path}: " in output and complaint in output


@pytest.mark.parametrize(
    ("limit", "complaint"),
    [("FILE_BYTES_MAX", "too large"), ("FAULTS_MAX", "1 faults; the limit is 0"), ("STEPS_MAX", "7 steps; the limit")],
)
def test_limits_are_enforced(limit: str, complaint: str, scenario_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(input_files if limit == "FILE_BYTES_MAX" else scenario_files, limit, 0)
    code, output = invoke("--scenario", scenario_file)
    assert code == 2 and complaint in output
