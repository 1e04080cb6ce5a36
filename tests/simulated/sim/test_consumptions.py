"""The oracle of the step `Consumption` passes the runtime, and finds queues that lose or repeat items."""

from __future__ import annotations

from functools import partial

import pytest
from support.plants.cluster_plants import skip, wrap

from chaos.programs import Program, Shape
from chaos.programs.steps import Consumption
from ftray.chaos.faults import Fault
from ftray.features.consumers import Consumers
from ftray.util.queue_contents import QueueContents
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import run_scenario
from property_tests.searches.cluster.scenario import Scenario

pytestmark = pytest.mark.heavy


def scenario(kind="kill_worker", **fields):
    step = Consumption(1, count=12, consumers=(1, 2), sleep_ms=5, aim_at=8, **fields)
    program = Program(Shape(nodes=2, scarce="", durable=True), (step,))
    return Scenario(seed=0, layout=Layout(), faults=(Fault(kind, "run", 1, 1.0, duration_ms=100.0),), program=program)


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("kill_node", {"durable": True, "home": 1, "batch": 3, "poison": 1}),
        ("kill_worker", {"durable": True, "aims_at_queue": True, "is_async": True}),
        ("kill_node", {"method": "get", "depth": 1}),
    ],
)
def test_a_consumption_passes(kind, fields):
    report = run_scenario(scenario(kind, **fields))
    assert report.ok, report.message
    assert any(f"FAULT {kind}" in line for line in report.log)


def finish_instead_of_releasing():
    wrap(QueueContents, "release")(lambda original, contents, *block: contents.finish(*block[:2]) or [])


def release_instead_of_finishing_once():
    pending = [True]

    @wrap(QueueContents, "finish")
    def finish(original, contents, *block):
        contents.release(*block, None) if pending and pending.pop() else original(contents, *block)


@pytest.mark.parametrize(
    ("plant", "fields", "symptom"),
    [
        (partial(skip, Consumers, "note_get"), {"method": "get"}, "have lost the items"),
        (partial(skip, Consumers, "note_get"), {"method": "collect"}, "have lost the items"),
        (partial(skip, Consumers, "watch"), {}, "hangs"),
        (finish_instead_of_releasing, {}, "have lost the items"),
        (release_instead_of_finishing_once, {}, "was finished again"),
    ],
    ids=["retried get", "retried collector", "no watch", "no release", "no finish"],
)
def test_a_consumption_finds_a_mistake(plant, fields, symptom):
    assert symptom in run_scenario(scenario(**fields), prepare=plant).message
