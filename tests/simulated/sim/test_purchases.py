"""The oracle of the step `Purchase` passes the runtime, and finds mistakes in the rule for repeated calls."""

from __future__ import annotations

from functools import partial

import pytest
from support.plants.cluster_plants import skip

from chaos.programs import Program, Shape
from chaos.programs.purchases import settings_for
from chaos.programs.steps import Purchase
from ftray.chaos.faults import Fault
from ftray.features.durable.actor.journaling import Journaling
from ftray.features.durable.caller import call_digests
from ftray.features.durable.caller.repetitions import Repetitions
from ftray.features.durable.log.journal import Journal
from ftray.features.durable.log.large_reads import LargeReads
from ftray.gcs.state.abandoned_groups import AbandonedGroups
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import run_scenario
from property_tests.searches.cluster.scenario import Scenario

pytestmark = pytest.mark.heavy


def scenario(callers, *faults, padding=0):
    step = Purchase(1, count=3 * len(callers), padding=padding, callers=callers)
    program = Program(Shape(nodes=2, scarce="", durable=True, checkpoints="checkpointed" in callers), (step,))
    return Scenario(seed=0, layout=Layout(settings=settings_for(program)), faults=faults, program=program)


@pytest.mark.parametrize(
    ("kind", "callers"),
    [
        ("kill_worker", ("task", "subtasks", "method", "durable", "array")),
        ("kill_driver", ("driver", "progress", "actor", "checkpointed", "reserver")),
    ],
)
def test_a_purchase_is_made_once(kind, callers):
    report = run_scenario(scenario(callers, Fault(kind, "run", 2, 30.0, duration_ms=100.0)))
    assert report.ok, report.message
    assert any(f"FAULT {kind}" in line for line in report.log)


def trust_undone_calls():
    skip(Journal, "_may_have_undone", False)
    skip(Journal, "on_raised")


@pytest.mark.parametrize(
    ("plant", "caller", "symptom"),
    [
        (partial(skip, Repetitions, "describe"), "task", "has delivered [0, 0, 1, 1, 2, 2]"),
        (partial(skip, Repetitions, "ancestry_in", b""), "subtasks", "has delivered [0, 0, 1, 1, 2, 2]"),
        (partial(skip, Repetitions, "on_progress_loaded"), "progress", "RepeatedCallError"),
        (trust_undone_calls, "reserver", "has delivered []"),
        (partial(skip, call_digests, "content_of"), "array", "RepeatedCallError"),
    ],
    ids=["no journal", "no ancestry", "no position", "no cleanup", "padding counts"],
)
def test_a_purchase_finds_a_mistake(plant, caller, symptom):
    assert symptom in run_scenario(scenario((caller,)), prepare=plant).message


def test_a_purchase_finds_a_forgotten_read():
    training = scenario(("trainer",), padding=200_000)
    assert run_scenario(training).ok
    forgetful = partial(skip, LargeReads, "add", [])
    assert "has delivered []" in run_scenario(training, prepare=forgetful).message


@pytest.mark.parametrize("padding", [0, 1], ids=["small", "large"])
def test_a_purchase_finds_a_read_that_shows_later_changes(padding):
    observing = scenario(("observer",), padding=padding)
    assert run_scenario(observing).ok
    unchecked = partial(skip, Journaling, "check_outcome")
    assert "has delivered []" in run_scenario(observing, prepare=unchecked).message


def test_a_purchase_finds_the_group_of_a_dead_task():
    crash = scenario(("group",), Fault("kill_worker", "run", 2, 3.0))
    assert run_scenario(crash).ok
    assert "never released: bundles" in run_scenario(crash, prepare=partial(skip, AbandonedGroups, "plan", ())).message
