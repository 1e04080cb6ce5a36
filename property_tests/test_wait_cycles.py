"""The search for deadlocks, against naive definitions."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ftray.raylet.waits.cycles import Rule, impossible_events, knots, reachable

EVENTS = range(8)
events = st.sampled_from(EVENTS)
rules = st.builds(Rule, st.dictionaries(events, st.integers(1, 3), max_size=3), st.integers(0, 4))


@given(st.dictionaries(events, rules))
def test_an_event_is_impossible_if_no_order_of_events_leads_to_it(graph):
    happened = set(EVENTS) - graph.keys()
    for _ in EVENTS:
        for event, rule in graph.items():
            if sum(rule.weights.get(each, 0) for each in happened) >= rule.needed:
                happened.add(event)
    assert impossible_events(graph).keys() == graph.keys() - happened


@given(st.fixed_dictionaries({event: st.lists(events, min_size=1, max_size=2) for event in EVENTS}))
def test_a_knot_is_what_each_of_its_events_leads_to(edges):
    reach = {event: frozenset(reachable(edges, event, set())) for event in EVENTS}
    expected = {reach[event] for event in EVENTS if all(event in reach[other] for other in reach[event])}
    assert sorted(map(sorted, knots(edges))) == sorted(map(sorted, expected))
