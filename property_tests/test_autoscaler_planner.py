"""The planner against a naive model, which places one task at a time."""

from __future__ import annotations

from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st

from ftray.autoscaler.planner import ACTOR, GROUP, REQUEST, TASK, Bin, Demand, Need, plan
from ftray.autoscaler.spec import ClusterSpec, NodeType
from ftray.base.wire.placement import IN, NOT_IN, LabelRule, Where
from ftray.gcs.state.placement import to_units

amounts = st.fixed_dictionaries({"CPU": st.sampled_from((0.5, 1, 2, 4))}, optional={"GPU": st.sampled_from((1, 2))})
wheres = st.sampled_from((None, None, *(Where(hard=(LabelRule("zone", how, ("a",)),)) for how in (IN, NOT_IN))))
needs = st.builds(Need.of, amounts, wheres)
singles = st.builds(lambda kind, need: Demand(kind, ((need, 1),)), st.sampled_from((TASK, ACTOR, REQUEST)), needs)
bundles = st.dictionaries(needs, st.integers(1, 3), min_size=1, max_size=2)
groups = st.builds(lambda counts, apart: Demand(GROUP, tuple(counts.items()), apart), bundles, st.booleans())
demands = st.dictionaries(singles | groups, st.integers(1, 6), max_size=4)


@st.composite
def specs(draw, limited=True):
    types = tuple(
        NodeType(
            name=f"t{number}", resources=draw(amounts), labels={"zone": draw(st.sampled_from("ab"))},
            min_nodes=draw(st.integers(0, 1)) if limited else 0,
            max_nodes=draw(st.integers(1, 4)) if limited else 1_000,
        )
        for number in range(draw(st.integers(1, 3)))
    )  # fmt: skip
    return ClusterSpec(name="c", node_types=types, max_nodes=draw(st.none() | st.integers(1, 6)) if limited else None)


def fits(need, node_type):
    units = to_units(node_type.resources)
    allowed = need.where is None or need.where.allows(b"", node_type.labels)
    return allowed and all(units.get(name, 0) >= amount for name, amount in need.units)


def naive_capacity(need, node_types):
    placed = 0
    for node_type in (each for each in node_types if fits(need, each)):
        free = Counter(to_units(node_type.resources))
        while all(free[name] >= amount for name, amount in need.units):
            free.subtract(dict(need.units))
            placed += 1
    return placed


def launched(spec, asked, running=()):
    counts = Counter(each.name for each in running)
    bins = [Bin.of(each, f"launch{number}") for number, each in enumerate(running)]
    made = plan(spec, bins, asked, counts, counts, {})
    return [node_type for node_type, _ in made.launches], made


@settings(max_examples=60)
@given(specs(), demands)
def test_repeated_planning_settles_within_the_limits(spec, asked):
    running = []
    for _ in range(13):
        new, _ = launched(spec, asked, running)
        running += new
    counts = Counter(each.name for each in running)
    assert not new
    assert all(counts[each.name] <= each.max_nodes for each in spec.node_types)
    assert len(running) <= (spec.max_nodes or 12)
    assert len(running) == spec.max_nodes or all(counts[each.name] >= each.min_nodes for each in spec.node_types)


@settings(max_examples=60)
@given(specs(limited=False), demands)
def test_launches_in_flight_serve_the_demand_that_caused_them(spec, asked):
    first, made = launched(spec, asked)
    hopeless = {x for x in asked if not all(any(fits(need, each) for each in spec.node_types) for need, _ in x.needs)}
    assert {each.demand for each in made.infeasible} == hopeless
    assert sum(each.number for each in made.waiting) == sum(asked[x] for x in asked if x not in hopeless)
    again, made = launched(spec, asked, first)
    assert not again and len(made.needed) == len(first)


@settings(max_examples=60)
@given(specs(limited=False), needs, st.integers(1, 40))
def test_equal_tasks_get_enough_nodes_and_no_spare_one(spec, need, count):
    new, _ = launched(spec, {Demand(TASK, ((need, 1),)): count})
    fitting = [each for each in spec.node_types if fits(need, each)]
    assert bool(new) == bool(fitting)
    assert not new or naive_capacity(need, new[:-1]) < count <= naive_capacity(need, new)
    if any("GPU" not in each.resources for each in fitting):
        assert all("GPU" not in each.resources for each in new)


@settings(max_examples=60)
@given(specs(), needs, st.integers(1, 8))
def test_a_strictly_spread_group_gets_a_node_for_each_bundle_or_none(spec, need, count):
    minimum, _ = launched(spec, {})
    new, made = launched(spec, {Demand(GROUP, ((need, count),), apart=True): 1})
    assert new == minimum or sum(fits(need, each) for each in new) == count
    assert made.waiting or made.infeasible
