"""Sends queries from this raylet to others: its own, and those that it relays.

Role: shell, under the reactor's lock. Another node gets them as a tool's queries, so they need no link between the
raylets.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from ftray.base.wire.messages import ToolReply
from ftray.base.wire.node_calls import NodeCall, NodeReply, Timeouts
from ftray.base.wire.queries import Declaration, NamedQuery, NodeQuery
from ftray.base.wire.reactor import Link, Reactor
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.query_server import Query, QueryServer
from ftray.raylet.base.services import Services
from ftray.raylet.cluster.peers import PeerNodes

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import Relay


TIMEOUT_S = 2.0
TIMEOUT_MAX_S = 600.0


class NodeCalls:
    """Sends queries that may go unanswered to any node, this one included."""

    def __init__(self, reactor: Reactor, node_id: bytes, peers: PeerNodes, server: QueryServer) -> None:
        self._reactor = reactor
        self._node_id = node_id
        self._peers = peers
        self._server = server
        self._handlers: dict[str, Callable[[Any, Callable[[Any], None]], None]] = {}

    def serve[Q: NodeQuery[Any], A](
        self, kind: Declaration[Q, A], handler: Callable[[Q, Callable[[A], None]], None]
    ) -> None:
        """The handler gets the query, and a function to call with the answer."""
        self._handlers[kind.what] = handler
        self._server.register(cast(type[Q], kind), lambda query: handler(query.arguments, query.reply))

    def call[A](
        self, node_id: bytes, query: NodeQuery[A], done: Callable[[A | None], None] = lambda answer: None
    ) -> None:
        """Calls `done` once, perhaps at once, with the answer or with None if there is none."""
        if node_id == self._node_id:
            self._handlers[query.what](query, done)
            return
        peer = self._peers.reachable(node_id)
        if peer is None:
            done(None)
            return

        def on_reply(reply: NodeReply[A]) -> None:
            try:
                answer = None if reply.error else reply.answer()
            except ValueError:
                answer = None
            done(answer)

        NodeCall(self._reactor, peer.address, query, Timeouts(TIMEOUT_S, TIMEOUT_S), on_reply)


async def ask_node[A](reactor: Reactor, services: Services, endpoint: str, query: NodeQuery[A], timeout_s: float) -> A:
    """Sends a query from a task of the node. Raises ConnectionError, or ValueError for a malformed answer."""
    replies: list[NodeReply[A]] = []
    with services.locked():
        NodeCall(reactor, endpoint, query, Timeouts(timeout_s, TIMEOUT_S), replies.append)
    await services.wait_until(lambda: replies)
    if replies[0].error:
        raise ConnectionError(replies[0].error)
    return replies[0].answer()


def _bounded(timeout_s: float) -> float:
    return timeout_s if 0 <= timeout_s <= TIMEOUT_MAX_S else TIMEOUT_MAX_S


class QueryRelay:
    """Passes a tool's query to a live node that the tool cannot reach, and the reply back undecoded.

    A relayed query ends with its tool's link, so that the other node stops working on it.
    """

    def __init__(self, reactor: Reactor, info: NodeInfo, peers: PeerNodes) -> None:
        self._reactor = reactor
        self._info = info
        self._peers = peers
        self._pending: dict[NodeCall[Any], Link] = {}

    def on_query(self, query: Query[Relay]) -> None:
        """Raises ValueError for bad arguments."""
        request = query.arguments
        if request.relayed == request.what:
            raise ValueError("a query is relayed only once")
        endpoint = request.endpoint
        if endpoint != self._info.address and all(peer.address != endpoint for peer in self._peers.alive.values()):
            raise ValueError(f"no live node of this cluster listens at {endpoint!r:.100}")

        def done(reply: NodeReply[Any]) -> None:
            del self._pending[call]
            query.link.send(ToolReply(query.request, reply.error, reply.code), reply.payload or b"")

        relayed = NamedQuery(request.relayed, request.arguments)
        timeouts = Timeouts(_bounded(request.timeout_s), _bounded(request.connect_timeout_s))
        call = NodeCall(self._reactor, endpoint, relayed, timeouts, done, for_viewer=query.link.is_viewer)
        self._pending[call] = query.link

    def on_disconnected(self, link: Link) -> None:
        for call in [each for each, its_link in self._pending.items() if its_link is link]:
            del self._pending[call]
            call.cancel()
