"""Queries that a raylet sends to any node, itself included, and that may go unanswered.

Role: shell, under the reactor's lock. Another node gets them as a CLI client's queries. So they need no link between
the raylets, and a node of the previous release just refuses them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from ftray.raylet.admin.query_relay import NodeQuery, Request
from ftray.raylet.base.query_server import Query, QueryServer
from ftray.raylet.cluster.peers import PeerNodes
from ftray.wire.reactor import Reactor

T = TypeVar("T")
Done = Callable[[bytes], None]
"""Takes the answer as JSON, which is empty if there is none."""

TIMEOUT_S = 2.0


class NodeCalls:
    def __init__(self, reactor: Reactor, node_id: bytes, peers: PeerNodes, server: QueryServer) -> None:
        self._reactor = reactor
        self._node_id = node_id
        self._peers = peers
        self._server = server
        self._handlers: dict[str, Callable[[Any, Done], None]] = {}

    def serve(self, what: str, kind: type[T], handler: Callable[[T, Done], None]) -> None:
        def on_query(query: Query) -> None:
            try:
                arguments = msgspec.convert(query.arguments, kind)
            except msgspec.ValidationError as error:
                raise ValueError(f"invalid arguments of {what}: {error}") from None
            handler(arguments, query.reply_encoded)

        self._handlers[what] = handler
        self._server.register(what, on_query)

    def call(self, node_id: bytes, what: str, arguments: msgspec.Struct, done: Done = lambda answer: None) -> None:
        """Calls `done` once, perhaps at once."""
        if node_id == self._node_id:
            self._handlers[what](arguments, done)
            return
        peer = self._peers.reachable(node_id)
        if peer is None:
            done(b"")
            return
        request = Request(peer.address, what, msgspec.to_builtins(arguments), TIMEOUT_S, TIMEOUT_S)
        try:
            NodeQuery(self._reactor, request, lambda error, code, payload: done(b"" if error else payload))
        except OSError:
            done(b"")
