"""The candidates for a durable actor's state replicas."""

from __future__ import annotations

from types import SimpleNamespace

from ftray.base.wire.domains import Domain
from ftray.features.durable.node.maintenance import replica_candidates
from ftray.raylet.cluster.peers import Peer
from ftray.store.copy_placement import Domains

ADDRESSES = {b"1": "tcp:far:1", b"3": "tcp:here:3", b"4": "tcp:near:4", b"5": "tcp:near:5"}


def candidates(suspects=(), draining=(), stable=()):
    """For node 2, on the machine `here`."""
    alive = {node_id: Peer(node_id, address, 1) for node_id, address in ADDRESSES.items()}
    domains = Domains()
    for node_id, address in {**ADDRESSES, b"2": "tcp:here:2"}.items():
        domains.add(node_id, Domain(address.split(":")[1], is_stable=node_id in stable))
    peers = SimpleNamespace(alive=alive, domains=domains, suspicion=SimpleNamespace(suspects=set(suspects)))
    return replica_candidates(b"2", peers, lambda node_id: node_id not in draining, SimpleNamespace(heads=()))


def test_the_second_replica_is_on_another_machine_although_the_next_node_is_not():
    assert candidates().addresses == ("tcp:near:4", "tcp:far:1", "tcp:here:3", "tcp:near:5")


def test_suspect_nodes_come_last_and_draining_ones_are_left_out():
    assert candidates(suspects=[b"4"], draining=[b"1", b"5"]).addresses == ("tcp:here:3", "tcp:near:4")


def test_a_stable_node_is_wanted_only_if_this_one_is_not_and_that_one_answers():
    assert candidates(stable=[b"1"]).stable == ("tcp:far:1",)
    assert not candidates(stable=[b"1", b"2"]).stable
    assert not candidates(stable=[b"1"], suspects=[b"1"]).stable
