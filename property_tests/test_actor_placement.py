"""`Placement.choose` keeps rankings between calls. Whatever happens to the nodes, it must agree with a full scan."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ftray.base.wire.placement import Where
from ftray.gcs.state import placement as module
from ftray.gcs.state.placement import Placement, to_units

IDS = [bytes([number]) for number in range(1, 5)]
ASKED = [to_units(each) for each in ({}, {"CPU": 1}, {"CPU": 1, "disk": 1})]
WHERE = [None, Where(IDS[0]), Where(IDS[1], soft=True)]

nodes = st.sampled_from(IDS)
holders = st.integers(0, 3)
amounts = st.fixed_dictionaries({"CPU": st.integers(0, 3), "disk": st.integers(0, 1)})
steps = st.one_of(
    st.tuples(st.just("set_node"), nodes, amounts),
    st.tuples(st.just("report"), nodes, amounts, st.booleans()),
    st.tuples(st.just("leave"), nodes, st.booleans()),
    st.tuples(st.sampled_from(["drop_node", "silence"]), nodes),
    st.tuples(st.sampled_from(["hold", "offer"]), holders, nodes, st.sampled_from(ASKED)),
    st.tuples(st.sampled_from(["release", "withdraw"]), holders),
)


def scan(placement, asked, prefer, where, crashed_on):
    ranks = [
        node.rank(node_id, asked, node_id == prefer, node_id.hex() == crashed_on)
        for node_id, node in placement._allowed(asked, where).items()
        if node.has_room(asked)
    ]
    return min(ranks)[-1] if ranks else None


@given(st.lists(st.tuples(steps, nodes, nodes), min_size=10, max_size=25))
def test_a_choice_is_that_of_a_full_scan(history):
    placement = Placement()
    for node_id in IDS:
        placement.set_node(node_id, {"CPU": 2})
    for (name, *arguments), prefer, crashed_on in history:
        getattr(placement, name)(*arguments)
        for asked in ASKED:
            for where in WHERE:
                request = asked, prefer, where, crashed_on.hex()
                assert placement.choose(*request) == scan(placement, *request)


def test_an_actor_for_each_node_ranks_each_node_a_few_times(monkeypatch):
    placement = Placement()
    asked = ASKED[1]
    ranked = []
    rank = module._Node.rank
    monkeypatch.setattr(module._Node, "rank", lambda *arguments: ranked.append(1) or rank(*arguments))
    for number in range(500):
        placement.set_node(number.to_bytes(2, "big"), {"CPU": 2})
    chosen = set()
    for number in range(500):
        chosen.add(node_id := placement.choose(asked, b""))
        placement.hold(number, node_id, asked)
    assert len(chosen) == 500
    assert len(ranked) <= 4 * 500
