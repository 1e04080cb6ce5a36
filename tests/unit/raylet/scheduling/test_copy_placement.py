"""The ranking of nodes for a further copy. The first letter of a node's id is its machine."""

from __future__ import annotations

from ftray.base.wire.domains import MACHINE_LABEL, MARKET_LABEL, ZONE_LABEL, Domain, domain_of
from ftray.store.copy_placement import UNLABELLED_PER_STABLE_MAX, Domains


def domains_of(nodes):
    """After the machine and a digit: H for a head, O for on demand, S for spot; X or Y for the zone."""
    domains = Domains()
    for name in nodes.split():
        zone = "".join(x for x in name if x in "XY")
        domains.add(name.encode(), Domain(name[0], zone, "H" in name or "O" in name, "S" in name, "H" in name))
    return domains


def ranked(candidates, have_copy, asker, **loads):
    nodes = domains_of(f"{candidates} {have_copy}").rank(
        candidates.encode().split(),
        have_copy.encode().split(),
        asker.encode(),
        10,
        (lambda node_id: (loads.get(node_id.decode(), 0),)) if loads else None,
    )
    return b" ".join(nodes).decode()


def test_equal_nodes_follow_the_asker_in_ring_order():
    assert ranked("a1 b1 d1 e1", "c1", "c1") == "d1 e1 a1 b1"
    assert ranked("", "c1", "c1") == ""


def test_load_counts_before_ring_order():
    assert ranked("a1 b1 d1", "c1", "c1", d1=2, a1=1) == "b1 a1 d1"


def test_another_machine_counts_before_load():
    assert ranked("a2 b1", "a1", "a1", b1=9) == "b1 a2"


def test_the_first_nodes_are_on_different_machines():
    assert ranked("b1 b2 b3 c1 c2", "a1", "a1") == "b1 c1 b2 c2 b3"


def test_one_copy_goes_to_a_stable_node_and_to_a_head_only_if_there_is_no_other():
    assert ranked("b1S c1H d1S", "a1S", "a1S", c1H=9) == "c1H b1S d1S"
    assert ranked("b1 c1H d1O", "a1", "a1") == "d1O b1 c1H"
    assert ranked("b1S c1H", "a1O", "a1O") == "b1S c1H"


def test_a_stable_node_on_the_same_machine_counts_only_among_equals():
    assert ranked("a2H b1", "a1", "a1") == "b1 a2H"
    assert ranked("a2S a3H", "a1S", "a1S") == "a3H a2S"


def test_another_zone_counts_before_load():
    assert ranked("b1X c1Y d1", "a1X", "a1X", c1Y=9) == "c1Y b1X d1"


def test_many_unlabelled_nodes_spare_the_heads():
    domains = domains_of("h1H s1S " + " ".join(f"n{x}" for x in range(UNLABELLED_PER_STABLE_MAX - 2)))
    assert domains.is_exposed([b"n1"])
    domains.add(b"more", Domain())
    assert not domains.is_exposed([b"n1"]) and domains.is_exposed([b"s1S"])


def test_a_domain_follows_from_labels_and_a_head_is_always_stable():
    labels = {MARKET_LABEL: " SPOT", ZONE_LABEL: "z", MACHINE_LABEL: "m"}
    assert domain_of("tcp:h:1", labels, {}) == Domain("m", "z", False, True, False)
    assert domain_of("tcp:h:1", labels, {"node:__internal_head__": 1}) == Domain("m", "z", True, False, True)
    assert domain_of("tcp:h:1", {MARKET_LABEL: "ON_DEMAND"}, {}) == Domain("h", "", True)
    assert domain_of("tcp:h:1", {MARKET_LABEL: "cheap"}, {}) == Domain("h")
