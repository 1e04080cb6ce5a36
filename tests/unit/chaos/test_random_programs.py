"""The generator, the oracle, rendering and shrinking of random programs."""

from __future__ import annotations

import ast
import builtins
import os
import random
import subprocess
import sys
import zlib
from types import SimpleNamespace

import pytest
from hypothesis import given, settings

from chaos.programs import Program, Reporter, Shape, draw_program, expected_values, render, shrink
from chaos.programs.oracle import item_ranges, mix
from chaos.programs.records import digest
from chaos.programs.simplifying import simpler_steps
from chaos.programs.steps import (
    ALWAYS,
    ENDLESS,
    EVENT_LOOPS,
    Actor,
    Arg,
    Call,
    Drop,
    Group,
    Pause,
    Put,
    Read,
    Take,
    Wait,
)
from chaos.programs.strategies import minimize, programs

pytestmark = pytest.mark.heavy

SHAPE = Shape(store_bytes=2 << 20)


def drawn(seed, shape=SHAPE):
    return draw_program(random.Random(seed), shape)


@pytest.fixture(scope="module")
def sample():
    return [drawn(seed) for seed in range(300)]


def assert_valid(program):
    """Variables exist when they are used, and nothing waits for what cannot come."""
    alive = set()
    makers = program.makers()
    ids = [each for step in program.steps for each in (step.id, *getattr(step, "children", ()))]
    assert ids == sorted(set(ids))
    for step in program.steps:
        assert alive.issuperset(step.uses), step
        alive.update(step.defines)
        if isinstance(step, Drop):
            alive.remove(step.target)
        elif isinstance(step, Wait):
            assert 1 <= step.count <= len(step.refs) == len(set(step.refs))
        elif isinstance(step, Take) and not step.rest and makers[step.target].count != ENDLESS:
            assert item_ranges(program)[step.id].stop <= makers[step.target].count
        elif isinstance(step, Call):
            actor = makers.get(step.actor)
            retries = actor.retries if actor and step.retries is None else step.retries
            assert not (step.fails == ALWAYS and retries == -1 and step.retry_exceptions != "no")
            assert step.backpressure or step.count != ENDLESS
            assert not step.backpressure or actor is None or actor.style in EVENT_LOOPS
    held = sum(s.bundles if isinstance(s, Group) else s.cpus for s in program.steps if isinstance(s, Group | Actor))
    assert held < program.shape.nodes * program.shape.cpus


def undefined_names(source):
    nodes = list(ast.walk(ast.parse(source)))
    names = [node for node in nodes if isinstance(node, ast.Name)]
    defined = {node.id for node in names if isinstance(node.ctx, ast.Store)}
    defined |= {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef | ast.alias)}
    defined |= {node.arg for node in nodes if isinstance(node, ast.arg)}
    return {node.id for node in names} - defined - set(dir(builtins))


def test_programs_are_valid_and_survive_json(sample):
    for program in sample:
        assert_valid(program)
        assert Program.from_json(program.to_json()) == program == program.without(())
        assert program.pauses and SHAPE.calls <= program.calls <= SHAPE.calls + 20


def test_a_cluster_without_custom_resources_is_not_asked_for_them():
    for seed in range(40):
        program = drawn(seed, Shape(nodes=1, cpus=1, remote="", scarce=""))
        assert_valid(program)
        assert ".options(resources" not in render(program)


def test_each_feature_is_in_some_programs_and_not_in_most(sample):
    sources = [render(program).partition("def main")[2] for program in sample[:200]]
    features = [
        "ftray.put", "(num_returns=", "parts.", "stream.", "take(", "list(g", "recut=", "backpressure", "nested.",
        "caller.", "put_box.", "task_box.", "pass_box.", "inner(", "AsyncActor", "max_concurrency", "max_restarts",
        ".exit.", "ftray.kill", "no_restart", "force=True", "recursive=False", "retry_exceptions", "max_retries=0",
        "placement_group=", '"SPREAD"', "soft=True", "soft=False", 'options(resources={"scarce"',
        ", bytes(", ".history.", '"dynamic"', "max_calls", "straggler.", "prefetch(", "TrioActor", "bundle={",
    ]  # fmt: skip
    counts = {feature: sum(feature in source for source in sources) for feature in features}
    assert {feature: count for feature, count in counts.items() if not 2 <= count <= 150} == {}


def test_durable_programs_use_each_feature_and_stay_valid_when_they_shrink():
    rng = random.Random(0)
    sources = []
    for seed in range(100):
        program = drawn(seed, Shape(durable=True, checkpoints=True))
        assert Program.from_json(program.to_json()) == program == program.without(())
        sources.append(render(program).partition("def main")[2])
        smaller = program.without(step.id for step in program.steps if rng.random() < 0.3)
        for each in (program, smaller):
            assert_valid(each)
            assert expected_values(each).keys() <= {step.id for step in each.steps}
        assert seed % 3 or undefined_names(render(program)) == undefined_names(render(smaller)) == set()
    features = [
        "copies=2", "hangs=1", "checkpoint=True", "DurableActor", "checkpoint_every", ".recall.", ".task_box.",
        ".pass_box.", "Queue(durable=True", "get_nowait",
    ]  # fmt: skip
    assert [feature for feature in features if sum(feature in source for source in sources) < 5] == []


def test_programs_with_transfers_are_valid_and_define_all_that_they_use():
    for seed in range(6):
        program = draw_program(random.Random(seed), Shape(durable=True, calls=6), random.Random(seed))
        assert_valid(program)
        assert program == program.without(()) and undefined_names(render(program)) == set()


def test_a_seed_gives_one_source_under_any_hash_seed_without_optional_packages(sample):
    code = (
        "import random, sys, zlib; sys.modules.update(hypothesis=None, numpy=None); from chaos.programs import *;"
        "drawn = [draw_program(random.Random(seed), Shape(store_bytes=2 << 20)) for seed in range(20)];"
        "print(zlib.crc32(''.join(map(render, drawn)).encode()))"
    )
    printed = subprocess.check_output([sys.executable, "-c", code], env={**os.environ, "PYTHONHASHSEED": "4711"})
    assert int(printed) == zlib.crc32("".join(map(render, sample[:20])).encode())


def test_a_rendered_script_runs_in_workers_that_have_no_probe(monkeypatch):
    context = SimpleNamespace(get_attempt_number=lambda: 2, get_worker_id=str, get_node_id=str)
    monkeypatch.setattr("ftray.get_runtime_context", lambda: context)
    assert Reporter("no such probe")(1) == 2


def test_the_source_defines_all_that_it_uses(sample):
    for program in sample[:60]:
        assert undefined_names(render(program)) == set()


def test_the_source_has_only_what_the_program_needs():
    source = render(Program(SHAPE, (Call(1, retries=2), Read(2, ("r1",)))))
    assert "    r1 = task.options(max_retries=2).remote(1, 16)\n    probe.read(2, lambda: ftray.get(r1))\n" in source
    assert not any(word in source for word in ("class ", "unbox", "import time", "yield", "placement_group"))


def test_the_oracle_follows_arguments_actors_children_and_items():
    steps = (
        Put(1, 100),
        Actor(2, args=(Arg("r1"),)),
        Call(3, args=(Arg("r1", nested=True), Arg(size=5)), sizes=(20, 30), actor="a2"),
        Call(4, "nested", (Arg("r3_1"),), count=1),
        Call(6, "stream", (Arg("r4"),), count=3),
        Take(7, "g6"),
        Read(8, ("r3_0", "r7")),
        Read(9, ("g6",)),
    )
    put = mix(1, 100)
    inputs = [mix(2, 16, [put]), put, bytes(5)]
    nested = mix(4, 16, [mix(5, 16, [mix(3, 30, inputs, 1)])])
    items = [mix(6, 16, [nested], part) for part in range(3)]
    assert expected_values(Program(SHAPE, steps)) == {8: digest(mix(3, 20, inputs) + items[0]), 9: digest(items[1:])}
    assert len({*items, mix(6, 16, [nested[:-1] + b"!"])}) == 4


def test_removing_a_link_shortens_a_chain():
    steps = (Call(1), Call(2, args=(Arg("r1"),)), Drop(3, "r1"), Call(4, args=(Arg("r2"),)), Read(5, ("r2", "r4")))
    assert Program(SHAPE, steps).without([2]).steps == (Call(1), Call(4, args=(Arg("r1"),)), Read(5, ("r4",)))


def test_any_removal_or_simplification_leaves_a_valid_program(sample):
    rng = random.Random(0)
    for program in sample[:60]:
        program = program.without(step.id for step in program.steps if rng.random() < 0.2)
        for step in rng.sample(program.steps, min(10, len(program.steps))):
            if step in program.steps and (variants := simpler_steps(program, step)):
                program = program.replacing(rng.choice(variants))
        assert_valid(program)
        assert undefined_names(render(program)) == set()


@settings(max_examples=10)
@given(programs(Shape(calls=8)))
def test_the_strategy_gives_valid_programs(program):
    assert_valid(program)


def has_planted_defect(program, faults):
    """A stored item of a generator is an argument, and node 2 dies."""
    makers = program.makers()
    used = [makers[arg.ref] for step in program.steps if isinstance(step, Call) for arg in step.args if arg.ref]
    return "kill 2" in faults and any(isinstance(x, Take) and makers[x.target].sizes[0] > 102_400 for x in used)


FAULTS = ["kill 1", "freeze 2", "kill 2", "drain 3"]


def test_shrinking_finds_the_cause(sample):
    for program in [each for each in sample if has_planted_defect(each, FAULTS)][:3]:
        tried = []

        def fails(candidate, faults, tried=tried):
            assert_valid(candidate)
            assert (candidate, faults) not in tried
            tried.append((candidate, faults))
            return has_planted_defect(candidate, faults)

        small, faults = shrink(program, FAULTS, fails)
        assert faults == ["kill 2"]
        assert [type(step) for step in small.steps if not isinstance(step, Actor)] == [Call, Take, Call]
        assert small.steps[-1].retries is None and small.steps[-1].where.place == "default"
        assert len(tried) < 150


@pytest.mark.parametrize("budget", [0, 7])
def test_shrinking_keeps_to_its_budget_and_returns_a_failing_case(sample, budget):
    program = next(each for each in sample if has_planted_defect(each, FAULTS))
    tried = []
    result = shrink(program, FAULTS, lambda *case: tried.append(case) or has_planted_defect(*case), budget)
    assert len(tried) == budget and has_planted_defect(*result)


def test_hypothesis_shrinks_steps_and_faults_together():
    program = Program(SHAPE, (Call(1, sleep_ms=5), Pause(2), Put(3)))
    result = minimize(program, [900, 70], lambda p, faults: p.calls == 1 and sum(faults) >= 100, lambda f: [f // 9])
    assert result == (Program(SHAPE, (Call(1),)), [100])
