"""The oracle of the step `Inference` passes the runtime, and finds mistakes in checkpointed methods."""

from __future__ import annotations

from functools import partial

import pytest
from support.plants.cluster_plants import skip, wrap

from chaos.programs import Program, Shape
from chaos.programs.steps import Inference
from ftray.api.checkpoints import methods
from ftray.chaos.faults import Fault
from ftray.features.checkpoints.calls import CheckpointedCalls
from ftray.features.checkpoints.session import Checkpoints
from ftray.features.checkpoints.store import CheckpointStore
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import run_scenario
from property_tests.searches.cluster.scenario import Scenario

pytestmark = pytest.mark.heavy


def scenario(step, *faults):
    program = Program(Shape(nodes=2, scarce="", durable=True, checkpoints=True), (step,))
    return Scenario(seed=0, layout=Layout(), faults=faults, program=program)


@pytest.mark.parametrize(
    ("kind", "event", "style", "caller"),
    [("kill_worker", 1, "async", "pool"), ("kill_node", 3, "plain", "task"), ("kill_driver", 1, "threaded", "driver")],
)
def test_an_inference_is_resumed_after_any_death(kind, event, style, caller):
    step = Inference(1, count=8, stored=3, grows=True, padding=200_000, style=style, caller=caller)
    report = run_scenario(scenario(step, Fault(kind, "run", event, 1.0, duration_ms=100.0)))
    assert report.ok, report.message
    assert any(f"FAULT {kind}" in line for line in report.log)


def leave_out_the_constructors_arguments():
    wrap(methods, "_key_of")(lambda original, *args: original(*args[:-1], ((), {})))


def ignore_records():
    wrap(CheckpointedCalls, "_decide")(lambda original, calls, call, record, why: original(calls, call, None, why))


@pytest.mark.parametrize(
    ("plant", "symptom"),
    [
        (partial(skip, Checkpoints, "wake"), "the driver hangs"),
        (leave_out_the_constructors_arguments, "the models have answered"),
        (ignore_records, "computed the delivered answers"),
        (partial(skip, CheckpointStore, "was_empty", True), "ran a constructor"),
    ],
    ids=["no wake", "short key", "no reuse", "no sleep"],
)
def test_an_inference_finds_a_mistake(plant, symptom):
    step = Inference(1, count=4, stored=1, caller="pool", pending=True)
    assert symptom in run_scenario(scenario(step), prepare=plant).message
