"""Queries that a raylet sends to any node, itself included, and that may go unanswered.

Role: shell, under the reactor's lock. Another node gets them as a CLI client's queries. So they need no link between
the raylets.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, cast

from ftray.base.wire.queries import Declaration, NodeQuery
from ftray.base.wire.reactor import Reactor
from ftray.raylet.base.query_server import QueryServer
from ftray.raylet.cluster.peers import PeerNodes

A = TypeVar("A")
Q = TypeVar("Q", bound=NodeQuery[Any])

TIMEOUT_S = 2.0


class NodeCalls:
    def __init__(self, reactor: Reactor, node_id: bytes, peers: PeerNodes, server: QueryServer) -> None:
        self._reactor = reactor
        self._node_id = node_id
        self._peers = peers
        self._server = server
        self._handlers: dict[str, Callable[[Any, Callable[[Any], None]], None]] = {}

    def serve(self, kind: Declaration[Q, A], handler: Callable[[Q, Callable[[A], None]], None]) -> None:
        """The handler gets the query, and a function to call with the answer."""
        self._handlers[kind.what] = handler
        self._server.register(cast(type[Q], kind), lambda query: handler(query.arguments, query.reply))

    def call(self, node_id: bytes, query: NodeQuery[A], done: Callable[[A | None], None] = lambda answer: None) -> None:
        """Calls `done` once, perhaps at once, with the answer or with None if there is none."""
        if node_id == self._node_id:
            self._handlers[query.what](query, done)
            return
        peer = self._peers.reachable(node_id)
        if peer is None:
            done(None)
            return

        def on_reply(error: str, code: str, payload: bytes) -> None:
            try:
                answer = None if error else query.decode_answer(payload)
            except ValueError:
                answer = None
            done(answer)

        try:
            from ftray.base.wire.node_queries import Relay
            from ftray.raylet.admin.query_relay import OutgoingQuery  # A session of one node needs neither.

            OutgoingQuery(self._reactor, Relay.of(peer.address, query, TIMEOUT_S, TIMEOUT_S), on_reply)
        except OSError:
            done(None)
