"""A link between two nodes ends with the incarnation of either."""

from __future__ import annotations

from unittest.mock import MagicMock

from ftray.base.config import Config
from ftray.raylet.cluster.peers import Peer, PeerNodes

OTHER = b"o" * 16


def peer_nodes() -> PeerNodes:
    reactor = MagicMock(config=Config(), now_ms=float)
    return PeerNodes(reactor, b"h" * 16, MagicMock(), lambda node_id: (), tuple, tuple)


def test_the_link_of_a_dead_node_is_closed_although_it_never_was_a_peer() -> None:
    """Borrower polls would wait for ever for a successor that it announces afterwards."""
    peers = peer_nodes()
    link = MagicMock()
    peers.inbound[OTHER] = link
    peers._remove(OTHER, "no heartbeat", routine=False)
    assert link.close.called and not peers.inbound


def test_a_fenced_node_closes_its_links_and_dials_again_as_its_next_incarnation() -> None:
    peers = peer_nodes()
    link = MagicMock()
    link.tag = peers.alive[OTHER] = peers.linked[OTHER] = Peer(OTHER, "tcp:other:1", 1, link=link, needs_us=True)
    peers.on_fenced(1)
    assert link.close.called and (link.tag.link, peers.incarnation) == (None, 2)
    _, dial = peers._reactor.call_later.call_args.args
    peers._status.stopping = False
    dial()
    assert peers._reactor.dial.call_args.args[0] == "tcp:other:1"
