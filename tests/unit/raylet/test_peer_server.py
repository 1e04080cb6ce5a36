"""What another node may say to one, and what costs it its connection. The node serves on, whatever it was."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any
from unittest.mock import MagicMock

import pytest
from support.raylet_node import Driver, NodeProcess, Peer

from ftray.base.wire import messages as m
from ftray.base.wire import node_messages as n
from ftray.base.wire.handshake import ROLE_RAYLET
from ftray.base.wire.reactor import Link
from ftray.raylet.cluster.peer_server import PeerServer

OTHER = os.urandom(16)
CLIENT = os.urandom(16)


@pytest.fixture(scope="module")
def node() -> Iterator[NodeProcess]:
    made = NodeProcess(port=0, fsync=False, num_cpus=1)
    assert made.ready["ok"], made.ready
    yield made
    made.close()


@pytest.fixture
def peer(node: NodeProcess) -> Iterator[Peer]:
    made = Peer(node)
    yield made
    made.close()


def connect(node: NodeProcess, peer: Peer) -> Link:
    """As another node does."""
    return peer.connect(node.ready["gcs_endpoints"][1], ROLE_RAYLET)


def says(message: m.Message, job_id: bytes = b"") -> n.FromRemoteClient:
    return n.FromRemoteClient(CLIENT, job_id, m.encode(message))


def hello(node: NodeProcess, sender: bytes, leases: dict[bytes, tuple[int, ...]]) -> n.NodeHello:
    return n.NodeHello(sender, leases, bytes.fromhex(node.ready["node_id"]), to_incarnation=1, incarnation=1)


@pytest.mark.parametrize(
    "first",
    [
        n.GetNodeLoad(),
        n.NodeHello(b"short", {}, OTHER, to_incarnation=1, incarnation=1),
        m.LeaseDemand(1, 1, {"CPU": 1.0}),
        m.ToolQuery(1, "status", {}),
    ],
)
def test_peer_without_valid_hello_is_disconnected(node: NodeProcess, peer: Peer, first: m.Message) -> None:
    link = connect(node, peer)
    peer.send(link, first)
    peer.until_closed(link)


def test_a_node_that_takes_this_ones_name_is_cut_off(node: NodeProcess, peer: Peer) -> None:
    link = connect(node, peer)
    peer.send(link, hello(node, bytes.fromhex(node.ready["node_id"]), {}))
    peer.until_closed(link)


@pytest.mark.parametrize("wrong", [n.FromRemoteClient(CLIENT, b"", b"\xc1nothing"), m.WorkerBlocked()])
def test_what_is_no_message_between_nodes_costs_the_connection(node: NodeProcess, peer: Peer, wrong: Any) -> None:
    link = connect(node, peer)
    peer.send(link, hello(node, OTHER, {}))
    peer.take(n.NodeLoad)
    peer.send(link, wrong)
    peer.until_closed(link)


def test_what_a_client_says_wrong_costs_its_node_nothing(node: NodeProcess, peer: Peer) -> None:
    link = connect(node, peer)
    peer.send(link, hello(node, OTHER, {CLIENT: (5, 6)}))
    peer.take(n.NodeLoad)
    unknown = os.urandom(20)
    for message in (
        says(m.LeaseDemand(1, 1, {"CPU": 1.0})),  # of no job
        says(m.LeaseDemand(1, -1, {"CPU": 1.0}), os.urandom(16)),
        says(m.LeaseDemand(1, 1, {"CPU": float("nan")}), os.urandom(16)),
        says(m.ReturnLeases((1, 99))),
        says(m.KillWorker(os.urandom(16), "")),
        says(m.WorkerBlocked()),
        n.CopiesFreed(CLIENT, (unknown,)),
        n.PromoteCopies((unknown,)),
        n.ClientDied(os.urandom(16)),
    ):
        peer.send(link, message)
    peer.send(link, n.FindObjects(7, (unknown, b"short")))
    assert peer.take(n.ObjectsFound)[0] == n.ObjectsFound(7, ())
    peer.send(link, n.GetNodeLoad())
    while not (load := peer.take(n.NodeLoad)[0]).asked:
        pass
    assert load.available["CPU"] == 1.0
    driver = Driver(node)
    assert driver.run(driver.lease(1)[0], b"echo", b"x") == b"x"
    driver.close()


@pytest.mark.parametrize(
    ("sender", "expected", "accepted"),
    [(5, 3, True), (5, 2, False), (4, 3, False), (6, 3, False)],
)
def test_a_link_is_refused_unless_each_node_knows_the_others_incarnation(
    sender: int, expected: int, accepted: bool
) -> None:
    """A dead incarnation's announcements would count as those of a live one, and the reverse."""
    own = b"h" * 16
    reactor = MagicMock()
    link = MagicMock(peer=None)
    peers = MagicMock(inbound={}, dead={}, incarnation=3)
    store = MagicMock(owner_nodes=set)
    peers.alive = {OTHER: MagicMock(incarnation=5)}
    server = PeerServer(reactor, own, MagicMock(), peers, MagicMock(), store, MagicMock())
    server.on_message(link, n.NodeHello(OTHER, {}, own, to_incarnation=expected, incarnation=sender), b"")
    assert (OTHER in peers.inbound, reactor.drop.called) == (accepted, not accepted)
