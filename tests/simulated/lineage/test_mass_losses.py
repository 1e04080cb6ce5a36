"""Random programs on spot nodes: what is drawn, what the oracle excuses, and that it finds planted defects."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace
from support.plants.cluster_plants import DEFECTS

from chaos.programs import FaultSummary, Program, Shape, judge_progress
from chaos.programs.records import ProgressEvent
from chaos.programs.steps import Actor, Call, Open, Pause, Read, Wait, Where
from ftray.chaos.faults import Fault, FaultKind
from ftray.features.progress.values import Values
from ftray.owner.shell.runtime.user_calls import UserCall
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import run_scenario
from property_tests.searches.cluster.scenario import Choices, Scenario, draw_scenario

pytestmark = pytest.mark.heavy

REMOTE = Where("remote")
STORED = (200_000,)
KEPT = (
    Actor(1, restarts=-1, retries=-1, durable=True, where=REMOTE), Call(2, actor="a1"),
    Call(3, sizes=STORED, copies=2, retries=0, where=REMOTE), Call(4, "put_box", sizes=STORED, where=REMOTE),
    Open(5, "r4"), Wait(6, ("r2", "r3"), 2), Pause(7), Call(8, "history", actor="a1"), Read(9, ("r8",)),
    Read(10, ("r3",)), Read(11, ("r5",)),
)  # fmt: skip
SAVER = (Call(1, saves=4, save_ms=700, where=REMOTE), Read(2, ("r1",)))


def scenario(steps, *faults, markets=("spot",) * 3):
    program = Program(Shape(nodes=len(markets), cpus=1, scarce="", durable=True), steps)
    return Scenario(seed=0, layout=Layout(markets=markets, pause_ms=100.0), faults=faults, program=program)


def loss(kind, **more):
    return Fault(FaultKind(kind), "pause", 7, duration_ms=50.0, **more)


def test_seeds_have_labels_repeated_losses_among_other_faults_and_progress():
    drawn = [draw_scenario(seed, Choices(calls=4, spot=True, transfers=False)) for seed in range(40)]
    assert {market for each in drawn for market in each.layout.markets} == {"", "spot", "on-demand"}
    counts = {(sum(x.kind.takes_group for x in each.faults), len(each.faults)) for each in drawn}
    assert any(1 < losses < total for losses, total in counts)
    assert any(fault.after == "save" for each in drawn for fault in each.faults)
    assert not any(draw_scenario(seed, Choices(calls=1, spot=False)).layout.markets for seed in range(20))


@pytest.mark.parametrize(
    ("fault", "markets", "victims"),
    [
        (loss("kill_group", target=1), ("spot", "spot", ""), "node1, node2$"),
        (loss("preempt_nodes", other=3), ("spot", "on-demand", ""), "node., node., with a notice of 5 ms"),
    ],
)
def test_a_mass_loss_takes_only_nodes_that_are_not_stable(fault, markets, victims):
    report = run_scenario(scenario(KEPT, fault, markets=markets))
    assert report.ok, report.message
    assert re.search(f"FAULT .*: {victims}", "\n".join(report.log), re.MULTILINE)


def test_copies_off_the_stable_node_are_found_and_excused_only_if_that_was_hidden():
    defect = DEFECTS["copies_ignore_stable_nodes"]
    assert re.search(defect.symptom, run_scenario(scenario(KEPT, loss("kill_nodes")), defect.plant).message)
    hidden = Fault(FaultKind.FREEZE_HEAD, duration_ms=1.0)
    assert run_scenario(scenario(KEPT, hidden, loss("kill_nodes")), defect.plant).ok


def test_a_delayed_value_that_replaces_a_later_attempts_is_found():
    case = scenario(SAVER, Fault(FaultKind.OUTAGE, "save", 1, 1.0, duration_ms=2_500.0), markets=("", ""))
    defect = DEFECTS["holder_takes_a_lower_rank"]
    assert run_scenario(case).ok
    # In about one of six schedules, the value arrives between a save and the next load.
    reports = (run_scenario(replace(case, seed=seed), defect.plant) for seed in range(10, 60))
    assert any(re.search(defect.symptom, report.message) for report in reports)


@pytest.mark.parametrize(
    ("owner", "name", "mistake"),
    [(UserCall, "name", lambda call: ""), (Values, "encode_change", lambda values, key: [bytes(16)])],
    ids=["calls share a name", "a change of one key is lost"],
)
def test_mixed_up_calls_and_keys_are_found(owner, name, mistake):
    steps = (Call(1, saves=4, save_ms=5, saved_keys=3, saving_calls=2, where=REMOTE), Read(2, ("r1",)))
    case = scenario(steps, Fault(FaultKind.OUTAGE, "save", 1, 12.0, duration_ms=2_500.0), markets=("", ""))
    assert run_scenario(case).ok
    assert "loaded value" in run_scenario(case, lambda: setattr(owner, name, mistake)).message


def test_a_value_that_arrives_after_the_end_of_its_task_is_not_kept():
    steps = (Call(1, saves=1, where=REMOTE), Read(2, ("r1",)), Call(3, sleep_ms=6_000), Read(4, ("r3",)))
    report = run_scenario(
        scenario(steps, Fault(FaultKind.OUTAGE, "save", 1, 1.0, duration_ms=2_500.0), markets=("", ""))
    )
    assert report.ok, report.message


@pytest.mark.parametrize(
    ("history", "problem"),
    [
        ("a saves a0; a saves a1; b loads a1", ""),
        ("a saves a0; a saves a1; b loads a0", "stale"),
        ("a saves a0; b loads", "stale"),
        ("a saves a0; a done; b loads", ""),
        ("a saves a0; a saving a1; b loads a0; b loads a1", ""),
        ("a saving a0; b saves b0; b loads a0", "stale"),
        ("a saves a0; b saving b0; c loads b0", ""),
        ("a saves a0; A saves a1; b loads a0", ""),
        ("A saves a0; b loads a0", "given up"),
        ("a? saves a0; b loads a0", "given up"),
        ("a? saving a0; a saved a0; b loads a0", ""),
        ("a saves a0; b saves b0; a saving a1; c loads a1", ""),
        ("a saves a0; b saves b0; a? saving a1; c loads a1", "stale"),
        ("a saving a0; b loads a0; b saves b0; a saved a0; a loads b0", ""),
        ("b saves b0; a saving a0; a saved a0; a loads b0", "stale"),
        ("b loads a0", "wrong"),
    ],
)
def test_a_load_gives_the_last_value_whose_save_returned_or_a_later_one(history, problem):
    """An attempt in upper case has been given up, and one with a question mark overtaken by its backup."""
    events = []
    for attempt, verb, *value in map(str.split, history.split(";")):
        standing = "given up" if attempt.isupper() else "overtaken" if "?" in attempt else "counts"
        for what in {"saves": ("saving", "saved"), "loads": ("loading", "loaded")}.get(verb, (verb,)):
            events.append(ProgressEvent(what, 1, "task", attempt[0].lower(), "".join(value), standing))
    assert [each.error for each in judge_progress(events, FaultSummary())] == [problem] * bool(problem)
