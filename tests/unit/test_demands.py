"""What a node tells its clients of demands that no node can meet."""

from __future__ import annotations

from ftray.scheduling.cluster import ClusterView
from ftray.scheduling.demands import Demands
from ftray.scheduling.resources import ResourceSet
from ftray.wire.where import Where

OWN, OTHER = b"own" + bytes(13), b"other" + bytes(11)


def test_who_needs_a_node_waits_while_its_link_is_broken_and_hears_when_it_is_dead() -> None:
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
    demands.divide()  # what is said now is lost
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
