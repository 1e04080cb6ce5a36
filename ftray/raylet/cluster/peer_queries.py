"""Queries to many linked peers at once. Replies carry no request number: each node replies in order."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec import Struct

from ftray.base.wire.reactor import Reactor
from ftray.raylet.cluster.peers import Peer


class _Query(Struct, eq=False):
    waiting: set[bytes]
    send: Callable[[Peer], None]
    done: Callable[[], object]


class PeerQueries:
    """The pending queries of one kind. With `always_answered`, one that has timed out stays to match late replies."""

    def __init__(self, reactor: Reactor, always_answered: bool) -> None:
        self._reactor = reactor
        self._always_answered = always_answered
        self._queries: list[_Query] = []

    def start(
        self, peers: Iterable[Peer], send: Callable[[Peer], None], done: Callable[[], object], timeout_ms: float
    ) -> None:
        """Calls `done` when all peers have replied or disconnected, or at the timeout."""
        connected = [peer for peer in peers if peer.link is not None or peer.opening]
        if not connected:
            done()
            return
        query = _Query({peer.node_id for peer in connected}, send, done)
        self._queries.append(query)
        for peer in connected:
            if not peer.opening:
                send(peer)

        def on_timeout() -> None:
            if query in self._queries:
                query.done = lambda: None
                if not self._always_answered:
                    self._queries.remove(query)
                done()

        self._reactor.call_later(timeout_ms, on_timeout)

    def on_connected(self, peer: Peer) -> None:
        """Sends the queries that have waited for the link to open."""
        for query in self._queries:
            if peer.node_id in query.waiting:
                query.send(peer)

    def on_reply(self, peer: Peer) -> None:
        """Matches a reply to the peer's oldest unanswered query."""
        for query in self._queries:
            if peer.node_id in query.waiting:
                query.waiting.discard(peer.node_id)
                if not query.waiting:
                    self._queries.remove(query)
                    query.done()
                return

    def on_disconnected(self, peer: Peer) -> None:
        """Stops waiting for replies that were lost with the peer's link."""
        for _ in range(len(self._queries)):
            self.on_reply(peer)
