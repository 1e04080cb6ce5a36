"""How a node reports infeasible demand to its clients."""

from __future__ import annotations

import pytest

from ftray.base.wire.placement import IN, NODE_ID_LABELS, LabelRule, Where
from ftray.gcs.state.lost_resources import LostResources
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.raylet.scheduling.cluster import GUESSES_MIN, QUEUE_NODES, UNGRANTED_WAIT_MS, ClusterView
from ftray.raylet.scheduling.demands import STARVED_MS, Demands
from ftray.raylet.scheduling.resources import ResourceSet

OWN = b"own" + bytes(13)
OTHER = b"other" + bytes(11)


def test_demand_for_a_node_waits_while_its_link_is_broken_and_fails_when_it_dies() -> None:
    view = ClusterView(OWN)
    for node_id in (OWN, OTHER):
        view.label(node_id, {})
        view.report(node_id, {"CPU": 1.0}, {"CPU": 1.0})
    demands = Demands(view, lambda client, class_id: 0)
    key = (b"client", 1)
    demands.declare(key, ResourceSet.of({"CPU": 1.0}), where=Where(OTHER))
    demands.want(key, 1)
    assert [level.node_id for level in demands.divide()] == [OTHER] and not demands.impossible
    demands.forget_node(OTHER, dead=False)
    demands.divide()  # messages sent now are lost
    demands.linked(OTHER)
    assert [level.node_id for level in demands.divide()] == [OTHER] and not demands.impossible
    demands.forget_node(OTHER, dead=True)
    demands.divide()
    assert demands.impossible.pop(key)
    demands.divide()
    assert not demands.impossible


def test_only_leases_that_others_could_grant_are_given_up_on_a_node_out_of_reach() -> None:
    view = ClusterView(OWN)
    view.report(OWN, {"CPU": 1.0}, {})
    view.report(OTHER, {"CPU": 1.0, "tape": 1.0}, {})
    demands = Demands(view, lambda client, class_id: 0)
    for number, name in enumerate(("CPU", "tape")):
        demands.declare((b"client", number), ResourceSet.of({name: 1.0}))
        demands.granted((b"client", number), OTHER, 10 + number)
    demands.forget_node(OTHER, dead=False)
    assert demands.replaceable_at(OTHER) == [((b"client", 0), 10)]


KEY = (b"client", 1)


def two_nodes(free_there=1.0, resources=None, where=None):
    view = ClusterView(OWN)
    view.report(OWN, {"CPU": 4.0}, {"CPU": 4.0})
    view.report(OTHER, {"CPU": 1.0}, {"CPU": free_there})
    dead = NodeRecord(b"dead", "tcp:x:1", {"CPU": 1.0, "tape": 2.0}, {"zone": "b"}, 1, "x", 1, NodeState.DEAD)
    demands = Demands(view, lambda client, class_id: 0, LostResources([dead]).reason)
    demands.declare(KEY, ResourceSet.of(resources or {"CPU": 1.0}), where=where)
    demands.want(KEY, 1)
    return demands


def asked(demands):
    return {level.node_id for level in demands.divide() if level.leases}


@pytest.mark.parametrize(("free_there", "expected"), [(1.0, OTHER), (0.0, OWN)])
def test_a_retry_returns_to_the_node_of_its_failure_only_if_the_others_are_full(free_there, expected):
    demands = two_nodes(free_there)
    demands.want(KEY, 1, failed_on=(OWN,))
    assert asked(demands) == {expected}


def test_an_avoided_node_is_used_when_a_client_starves_or_nothing_else_fits():
    demands = two_nodes(free_there=0.0)
    large = two_nodes(resources={"CPU": 2.0})
    for each in (demands, large):
        each.set_avoided(OWN, "its disk is full")
    assert asked(large) == {OWN} and asked(demands) == {OTHER}
    demands.want(KEY, 2)
    demands.granted(KEY, OTHER, 7)
    assert not demands.age(STARVED_MS), "it is being served"
    demands.ended(7)
    assert demands.age(STARVED_MS) and OWN in asked(demands)


def test_an_environment_is_tried_on_another_node_with_capacity():
    demands = two_nodes()
    busy = two_nodes(free_there=0.0)
    assert asked(demands) == asked(busy) == {OWN}
    assert not busy.try_elsewhere(KEY, OWN)
    assert demands.try_elsewhere(KEY, OWN) and asked(demands) == {OTHER}
    assert not demands.try_elsewhere(KEY, OTHER)


def test_demand_after_a_failed_setup_is_sent_although_the_failed_worker_still_has_its_lease():
    view = ClusterView(OWN)
    view.report(OWN, {"CPU": 1.0}, {})
    demands = Demands(view, lambda client, class_id: 1)
    demands.declare(KEY, ResourceSet.of({"CPU": 1.0}))
    demands.want(KEY, 1)
    sent = demands.divide()
    assert sent and not demands.try_elsewhere(KEY, OWN)
    demands.want(KEY, 0)
    assert not demands.divide()
    demands.want(KEY, 1)
    assert demands.divide() == sent


@pytest.mark.parametrize(
    ("resources", "where", "waits"),
    [
        ({"tape": 2.0}, None, True),
        ({"tape": 3.0}, None, False),
        ({"tape": 1.0, "CPU": 2.0}, None, False),
        (None, Where(hard=(LabelRule("zone", IN, ("b",)),)), True),
        (None, Where(hard=(LabelRule("zone", IN, ("c",)),)), False),
        (None, Where(b"dead"), False),
        (None, Where(hard=(LabelRule(NODE_ID_LABELS[0], IN, (b"dead".hex(),)),)), False),
    ],
)
def test_work_waits_only_if_a_replacement_of_a_lost_node_could_run_it(resources, where, waits):
    demands = two_nodes(resources=resources, where=where)
    demands.divide()
    assert (KEY in demands.awaiting) == waits
    demands.view.label(b"new", {"zone": "b"})
    demands.view.report(b"new", {"CPU": 1.0, "tape": 2.0}, {})
    assert (b"new" in asked(demands)) == waits and not demands.awaiting


KEY = (b"client", 1)


def beside_gpus(plain: list[bytes], want: int) -> Demands:
    """The own node has GPUs and is idle. The others have one CPU each, and do not report."""
    view = ClusterView(OWN)
    view.report(OWN, {"CPU": 64.0, "GPU": 1.0}, {"CPU": 64.0, "GPU": 1.0})
    for node_id in plain:
        view.add(node_id, {"CPU": 1.0}, {})
    demands = Demands(view, lambda client, class_id: 0)
    demands.declare(KEY, ResourceSet.of({"CPU": 1.0}))
    demands.want(KEY, want)
    return demands


def levels(demands: Demands) -> dict[bytes, int]:
    return {level.node_id: level.leases for level in demands.divide()}


def test_a_node_that_may_be_starting_the_requested_worker_keeps_that_work_off_gpus_for_a_while() -> None:
    demands = beside_gpus([OTHER], 3)
    assert levels(demands) == {OTHER: 1, OWN: 2}
    demands.view.report(OTHER, {"CPU": 1.0}, {})
    assert levels(demands) == {}
    assert demands.age(UNGRANTED_WAIT_MS)
    assert levels(demands) == {OWN: 3, OTHER: 0}


def test_work_off_gpus_tries_a_few_of_many_nodes_that_do_not_report() -> None:
    demands = beside_gpus([b"n%04d" % number for number in range(500)], 20)
    asked: set[bytes] = set()
    while new := levels(demands).keys() - asked:
        asked |= new
        for node_id in new:
            demands.view.watch(node_id)
            demands.view.report(node_id, {"CPU": 1.0}, {})
    assert OWN not in asked and GUESSES_MIN < len(asked) <= GUESSES_MIN + QUEUE_NODES
    assert demands.age(UNGRANTED_WAIT_MS)
    assert levels(demands)[OWN] == 20
