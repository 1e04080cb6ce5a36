"""Whole simulated clusters, with programs and faults that hypothesis draws and shrinks together.

A handful of examples run by default, and a thousand with `HYPOTHESIS_PROFILE=thorough`. A failure prints its program,
and the file for `python -m property_tests.searches programs --scenario`.
"""

from __future__ import annotations

import pytest
from hypothesis import given, note, settings
from hypothesis import strategies as st

from chaos.programs import Shape, render
from chaos.programs.steps import Actor, Call
from chaos.programs.strategies import programs
from ftray.base.user_input.files import Document
from ftray.chaos.faults import INVOLVED, Fault
from property_tests.searches.cluster import scenario_files
from property_tests.searches.cluster.fault_drawing import GROUPS
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import run_scenario
from property_tests.searches.cluster.scenario import Scenario

EXAMPLES = settings.default.max_examples
RUNS = 6 if EXAMPLES <= 50 else EXAMPLES // 5

shapes = st.builds(
    Shape, nodes=st.integers(2, 4), cpus=st.integers(1, 2), driver_cpus=st.integers(0, 1),
    store_bytes=st.sampled_from((64 << 20, 2 << 20)), calls=st.integers(4, 25),
)  # fmt: skip
layouts = st.builds(
    Layout, heads=st.sampled_from((1, 3)), driver_on_head=st.booleans(), latency_ms=st.sampled_from((0.3, 5.0)),
    preemption=st.sampled_from((0.0, 0.2)), pause_ms=st.sampled_from((0.0, 20.0)),
    settings=st.just({"memory_monitor_period_ms": 50}),
)  # fmt: skip


@st.composite
def faults(draw, program):
    calls = [step.id for step in program.steps if isinstance(step, Call | Actor)]
    events = [("start", 0), ("fault", 0), ("rerun", 0)]
    events += [("run", step) for step in calls] + [("pause", step) for step in program.pauses]
    kind = draw(st.sampled_from([kind for group in GROUPS.values() for kind in group]))
    after, step = draw(st.sampled_from(events))
    return Fault(
        kind, after, step, delay_ms=draw(st.integers(0, 500)) / 10, target=draw(st.integers(INVOLVED, 3)),
        other=draw(st.integers(0, 7)), duration_ms=float(draw(st.integers(0, 3_000))), flag=draw(st.booleans()),
    )  # fmt: skip


@st.composite
def scenarios(draw):
    program = draw(shapes.flatmap(programs))
    drawn = draw(st.lists(faults(program), max_size=4))
    return Scenario(seed=draw(st.integers(0, 1 << 20)), layout=draw(layouts), faults=tuple(drawn), program=program)


@pytest.mark.slow
@settings(max_examples=RUNS)
@given(scenarios())
def test_any_program_is_right_under_any_faults(scenario):
    report = run_scenario(scenario)
    if not report.ok:
        note("\n".join([render(scenario.program), *map(str, scenario.faults), *report.log[-60:]]))
        note(f"For `--scenario FILE` of the search `programs`:\n{scenario_files.encode(scenario).decode()}")
    assert report.ok, report.message


@settings(max_examples=RUNS * 3)
@given(scenarios())
def test_any_scenario_survives_a_file(scenario):
    assert scenario_files.scenario_of(Document(scenario_files.encode(scenario))) == scenario
