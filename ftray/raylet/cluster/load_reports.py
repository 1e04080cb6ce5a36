"""Exchanges load reports with the linked nodes: after a change, periodically as a heartbeat, and on request."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from ftray.base.wire.node_messages import GetNodeLoad, NodeLoad
from ftray.base.wire.reactor import Alarm, Link, Reactor
from ftray.raylet.base.events import Event, Periodic
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.cluster.peer_queries import PeerQueries
from ftray.raylet.cluster.peers import Peer, PeerNodes

PERIOD_MS = 300.0
BATCH_MS = 3.0
"""The delay before a load change is reported, to batch several."""
NODES_AT_ONCE = 8
"""Above this many nodes the delay grows in proportion, so each node receives reports at a constant rate."""
NAMES_AT_ONCE = 50
"""Above this many resource names the delay grows too; each placement group adds its own."""
REPLY_MS = 200.0
OPEN_MS = 800.0
"""The extra time for a reply if the link has yet to open."""


class LoadReports:
    """`measure(asked)` returns this node's load."""

    def __init__(
        self,
        reactor: Reactor,
        status: NodeStatus,
        peers: PeerNodes,
        measure: Callable[[bool], NodeLoad],
    ) -> None:
        self._reactor = reactor
        self._links = peers.inbound
        self._measure = measure
        self._peers = peers
        self.on_received: Event[[bytes, NodeLoad]] = Event()
        self.queries = PeerQueries(reactor, always_answered=True)
        self._send_later = Alarm(reactor, self.send)
        self._sent: NodeLoad | None = None
        self._heartbeats = Periodic(reactor, lambda: self.send(True), lambda: self._links and not status.stopping)

    def request_all(self, done: Callable[[], object], timeout_ms: float = REPLY_MS) -> None:
        """Works like `request`, for all nodes. It links this node with all others, so it is for rare events and
        explicit queries."""
        self.request(self._peers.alive, done, timeout_ms)

    def request(self, node_ids: Iterable[bytes], done: Callable[[], object], timeout_ms: float = REPLY_MS) -> None:
        """Calls `done` when the nodes have processed earlier messages and reported their load, or at the timeout."""
        peers = [peer for peer in map(self._peers.use, node_ids) if peer is not None]
        if any(peer.opening for peer in peers):
            timeout_ms += OPEN_MS
        self.queries.start(peers, lambda peer: peer.link.send(GetNodeLoad()) if peer.link else None, done, timeout_ms)

    def on_report(self, peer: Peer, message: NodeLoad) -> None:
        peer.needs_us = message.needs_link
        peer.recent.acknowledged = message.acknowledged
        peer.store_bytes = message.store_bytes or peer.store_bytes
        self.on_received.emit(peer.node_id, message)
        if message.asked:
            self.queries.on_reply(peer)

    def on_request(self, link: Link, message: GetNodeLoad) -> None:
        self._send(link, self._measure(True))

    def on_hello(self, link: Link, leases: object) -> None:
        self._send(link, self._measure(False))
        self._heartbeats.start(min(PERIOD_MS, self._reactor.config.node_late_ms / 3))

    def on_load_changed(self) -> None:
        if self._links:
            names = len(self._sent.total) if self._sent is not None else 0
            slower = max(1.0, len(self._links) / NODES_AT_ONCE) * max(1.0, names / NAMES_AT_ONCE)
            self._send_later.set(min(BATCH_MS * slower, PERIOD_MS))

    def send(self, heartbeat: bool = False) -> None:
        """Sends the load to the linked nodes, if it has changed or as a heartbeat."""
        load = self._measure(False)
        if heartbeat or load != self._sent:
            self._sent = load
            for link in self._links.values():
                self._send(link, load)

    def _send(self, link: Link, load: NodeLoad) -> None:
        peers = self._peers
        needs_link = peers.declare_need(link.peer)
        acknowledged = peers.received.get(link.peer, 0)
        link.send(replace(load, needs_link=needs_link, acknowledged=acknowledged))
