"""Sends a query to another node: this node's own, or that of a CLI client that reaches only this one.

Role: shell, under the reactor's lock. For clients it dials only live members of the cluster, and does not decode the
reply. A relayed query ends with its client's link, so that the other node stops working on it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeVar

from ftray.base.wire.handshake import ROLE_TOOL
from ftray.base.wire.messages import Message, ToolQuery, ToolReply
from ftray.base.wire.node_queries import Relay
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.reactor import Link, Reactor
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.services import Services
from ftray.raylet.cluster.peers import PeerNodes

A = TypeVar("A")

TIMEOUT_MAX_S = 600.0
CONNECT_TIMEOUT_S = 2.0


class OutgoingQuery:
    """Handles the link to the other node. `done` gets the error, its code and the payload. Raises OSError."""

    def __init__(
        self, reactor: Reactor, request: Relay, done: Callable[[str, str, bytes], None], for_viewer: bool = False
    ) -> None:
        self._done: Callable[[str, str, bytes], None] | None = done
        self._link = reactor.connect(request.endpoint, ROLE_TOOL, self, self._on_open)
        self._link.send(ToolQuery(1, request.relayed, request.arguments, for_viewer))
        self._timers = [
            reactor.call_later(_bounded(request.timeout_s) * 1000, partial(self._on_timeout, request.timeout_s)),
            reactor.call_later(
                _bounded(request.connect_timeout_s) * 1000, partial(self._on_timeout, request.connect_timeout_s)
            ),
        ]

    def _on_open(self, link: Link) -> None:
        self._timers[1].cancel()

    def _on_timeout(self, timeout_s: float) -> None:
        self._end(f"no reply within {timeout_s:g} s")

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, ToolReply):
            self._end(message.error, message.code, bytes(payload))

    def on_closed(self, link: Link, reason: str) -> None:
        self._end(reason)

    def _end(self, error: str, code: str = "", payload: bytes = b"") -> None:
        done, self._done = self._done, None
        if done is not None:
            done(error, code, payload)
            for timer in self._timers:
                timer.cancel()
            self._link.close("the query has ended")


async def ask_node(reactor: Reactor, services: Services, endpoint: str, query: NodeQuery[A], timeout_s: float) -> A:
    """Sends a query from a task of the node. Raises ConnectionError, or ValueError for a malformed answer."""
    replies: list[tuple[str, str, bytes]] = []
    request = Relay.of(endpoint, query, timeout_s, CONNECT_TIMEOUT_S)
    try:
        with services.locked():
            OutgoingQuery(reactor, request, lambda *reply: replies.append(reply))
    except OSError as problem:
        raise ConnectionError(f"cannot connect: {problem}") from None
    await services.wait_until(lambda: replies)
    error, _, payload = replies[0]
    if error:
        raise ConnectionError(error)
    return query.decode_answer(payload)


def _bounded(timeout_s: float) -> float:
    return timeout_s if 0 <= timeout_s <= TIMEOUT_MAX_S else TIMEOUT_MAX_S


class QueryRelay:
    def __init__(self, reactor: Reactor, info: NodeInfo, peers: PeerNodes) -> None:
        self._reactor = reactor
        self._info = info
        self._peers = peers
        self._pending: dict[OutgoingQuery, Link] = {}

    def on_query(self, query: Query[Relay]) -> None:
        """Raises ValueError for bad arguments."""
        request = query.arguments
        if request.relayed == Relay.what:
            raise ValueError("a query is relayed only once")
        endpoint = request.endpoint
        if endpoint != self._info.address and all(peer.address != endpoint for peer in self._peers.alive.values()):
            raise ValueError(f"no live node of this cluster listens at {endpoint!r:.100}")

        def done(error: str, code: str, payload: bytes) -> None:
            del self._pending[relayed]
            query.link.send(ToolReply(query.request, error, code), payload)

        try:
            relayed = OutgoingQuery(self._reactor, request, done, query.link.is_viewer)
        except OSError as error:
            query.fail(f"cannot connect: {error}")
        else:
            self._pending[relayed] = query.link

    def on_disconnected(self, link: Link) -> None:
        for relayed in [each for each, its_link in self._pending.items() if its_link is link]:
            relayed.on_closed(link, "its client has gone")
