"""How a node divides its owners' demand over the cluster."""

from __future__ import annotations

import pytest

from ftray.base.wire.placement import DRIVER_NODE_LABEL, Where
from ftray.raylet.scheduling.cluster import GUESSES_MIN, MISS_MS, QUEUE_NODES, ClusterView
from ftray.raylet.scheduling.resources import ResourceSet

A = b"a"
B = b"b"
C = b"c"
CPU = ResourceSet.of({"CPU": 1})


def view(**cpus: tuple[float, float]) -> ClusterView:
    """Nodes by name, with what they have and what of it is free; `a` is the own one."""
    made = ClusterView(A)
    for name, (total, free) in cpus.items():
        made.report(name.encode(), {"CPU": total}, {"CPU": free})
    return made


def test_packs_until_half_full_then_spreads() -> None:
    nodes = view(a=(4, 4), b=(4, 4), c=(4, 4))
    assert nodes.divide("x", CPU, 2, {}) == {A: 2}
    assert nodes.divide("x", CPU, 4, {}) == {A: 2, B: 2}
    assert nodes.divide("x", CPU, 9, {}) == {A: 3, B: 3, C: 3}
    assert nodes.divide("x", CPU, 12, {}) == {A: 4, B: 4, C: 4}


def test_the_node_with_the_arguments_comes_first() -> None:
    nodes = view(a=(4, 4), b=(4, 4), c=(4, 3))
    assert nodes.divide("x", CPU, 1, {}, prefer=C) == {C: 1}
    assert nodes.divide("x", CPU, 1, {}) == {A: 1}
    assert nodes.divide("x", CPU, 4, {}, prefer=C) == {C: 3, A: 1}, "also when half of it is in use"


def test_demand_that_fits_nowhere_waits_on_all_nodes() -> None:
    nodes = view(a=(1, 0), b=(1, 0), c=(1, 0))
    assert nodes.divide("x", CPU, 3, {B: 1}) == {A: 2, B: 2, C: 1}, "no more than another node could run"
    assert nodes.divide("x", ResourceSet.of({"CPU": 2}), 3, {}) == {}
    assert "the most that any of the 3 nodes has is 1 CPU" in nodes.missing(ResourceSet.of({"CPU": 2}))


def test_requested_resources_do_not_count_as_free() -> None:
    nodes = view(a=(2, 0), b=(2, 2), c=(2, 2))
    assert nodes.divide("x", CPU, 2, {}) == {B: 1, C: 1}
    assert nodes.divide("y", CPU, 2, {}) == {B: 1, C: 1}
    assert nodes.divide("z", CPU, 1, {}) == {A: 1, B: 1, C: 1}, "all is promised"
    nodes.forget("x")
    assert nodes.divide("z", CPU, 1, {}) in ({B: 1}, {C: 1})


def test_spread_goes_round_full_or_not() -> None:
    nodes = view(a=(2, 2), b=(2, 2), c=(2, 2))
    assert nodes.divide("x", CPU, 3, {}, turns={}) == {A: 1, B: 1, C: 1}
    full = view(a=(2, 0), b=(2, 0), c=(2, 0))
    assert full.divide("x", CPU, 5, {}, turns={}) == {A: 2, B: 2, C: 1}
    assert full.divide("x", CPU, 2, {A: 1}, turns={}) == {A: 1, B: 1}
    assert nodes.divide("x", CPU, 6, {}, turns={A: 4}) == {B: 3, C: 3}, "each has had its turn"
    filled = view(a=(2, 0), b=(2, 2), c=(2, 2))
    assert filled.divide("x", CPU, 6, {}, turns={}) == {B: 3, C: 3}


def test_spread_does_not_wait_only_for_a_full_node_while_another_has_capacity() -> None:
    nodes = view(a=(1, 0), b=(1, 1))
    assert nodes.divide("x", CPU, 2, {A: 1}, turns={B: 5}) == {A: 1, B: 1}
    assert nodes.divide("x", CPU, 4, {A: 1}, turns={B: 5}) == {A: 3, B: 1}


def test_silent_and_crowded_nodes_come_last() -> None:
    nodes = view(a=(1, 0), b=(2, 2), c=(2, 2))
    nodes.silence(B)
    assert nodes.divide("x", CPU, 1, {}) == {C: 1}
    nodes.report(B, {"CPU": 2}, {"CPU": 2})
    nodes.report(C, {"CPU": 2}, {"CPU": 2}, 0.95)
    assert nodes.divide("x", CPU, 1, {}) == {B: 1}


@pytest.mark.parametrize("spread", [False, True])
def test_without_cpus_nodes_that_have_some_are_taken(spread: bool) -> None:
    nodes = view(b=(2, 1), c=(2, 2))
    nodes.report(A, {"memory": 100}, {"memory": 100})
    asked = nodes.divide("x", ResourceSet.of({}), 4, {}, turns={} if spread else None)
    assert sum(asked.values()) == 4 and A not in asked
    only = ClusterView(A)
    only.report(A, {}, {})
    assert only.divide("x", ResourceSet.of({}), 2, {}, turns={} if spread else None) == {A: 2}


def test_a_drivers_private_node_gets_only_work_that_names_it() -> None:
    nodes = view(a=(0, 0), b=(0, 0))
    nothing = ResourceSet.of({})
    nodes.label(A, {DRIVER_NODE_LABEL: "true"})
    nodes.silence(B)
    assert nodes.divide("x", nothing, 2, {}) == {B: 2}
    assert nodes.divide("x", nothing, 2, {}, turns={}, where=Where(B, soft=True)) == {B: 2}
    assert nodes.divide("x", nothing, 2, {}, where=Where(A)) == {A: 2}
    assert not nodes.stays(A) and nodes.stays(B)


def large_view(size: int) -> ClusterView:
    """The own node is full, and no other one reports."""
    made = view(a=(1, 0))
    for number in range(size):
        made.add(b"n%04d" % number, {"CPU": 1}, {})
    return made


@pytest.mark.parametrize("size", [50, 1000])
def test_a_large_demand_reaches_more_nodes_only_as_they_grant_it(size: int) -> None:
    nodes = large_view(size)
    first = nodes.divide("x", CPU, 500, {})
    assert len(first) <= 1 + GUESSES_MIN + QUEUE_NODES
    held = dict.fromkeys(first.keys() - {A}, 1)
    for node_id in held:
        nodes.report(node_id, {"CPU": 1}, {})
    assert 2 * len(held) <= len(nodes.divide("x", CPU, 500, held)) <= 2 * len(held) + 1 + QUEUE_NODES


def test_after_a_wrong_guess_demand_waits_in_a_queue_that_visits_all_nodes() -> None:
    nodes = large_view(30)
    (guessed,) = nodes.divide("x", CPU, 1, {})
    nodes.watch(guessed)
    nodes.report(guessed, {"CPU": 1}, {})
    visited = set()
    for nodes.queue_start in range(0, 31, QUEUE_NODES - 1):
        asked = nodes.divide("x", CPU, 1, {})
        assert len(asked) == QUEUE_NODES and A in asked
        visited.update(asked)
    assert len(visited) == 31
    nodes.age(MISS_MS)
    assert len(nodes.divide("x", CPU, 1, {})) == 1


def test_work_without_gpus_takes_a_node_with_gpus_last() -> None:
    nodes = view(b=(2, 2))
    nodes.report(A, {"CPU": 8, "GPU": 1}, {"CPU": 8, "GPU": 1})
    assert nodes.divide("x", CPU, 2, {}) == {B: 2}
    assert nodes.divide("x", CPU, 3, {}) == {B: 2, A: 1}
    assert nodes.divide("x", CPU, 2, {}, turns={}) == {A: 1, B: 1}


def test_nodes_with_gpus_are_guessed_last() -> None:
    nodes = view(a=(0, 0))
    for number in range(3 * GUESSES_MIN):
        nodes.add(b"g%d" % number, {"CPU": 2, "GPU": 1}, {})
    nodes.add(b"z", {"CPU": 2}, {})
    assert nodes.divide("x", CPU, 2, {}) == {b"z": 2}
