"""Queries raylets from outside the cluster: directly, or through a head if a raylet cannot be reached.

Role: shell. `connection.py` owns the reactor and drives it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from ftray import system
from ftray.exceptions import FtrayError
from ftray.gcs.client import GcsClient
from ftray.wire.handshake import ROLE_TOOL
from ftray.wire.messages import Message, ToolQuery, ToolReply
from ftray.wire.reactor import Link, Reactor

RELAY_AFTER_S = 0.25


class NodeReply:
    """The reply to one query of a raylet: `error`, or else the JSON in `payload`."""

    def __init__(self) -> None:
        self.done = False
        self.error = ""
        self.payload = b""

    def json(self) -> Any:
        """The decoded reply. Raises FtrayError if there is none."""
        if self.error:
            raise FtrayError(self.error)
        return msgspec.json.decode(self.payload) if self.payload else None

    def fail(self, error: str) -> None:
        if not self.done:
            self.error, self.done = error, True


class _Route:
    """One way to a raylet, direct or through a head. It handles its link."""

    def __init__(self, reactor: Reactor, endpoint: str, query: ToolQuery) -> None:
        self.reply = NodeReply()
        self.answered = self.opened = False
        self.link: Link | None = None
        try:
            self.link = reactor.connect(endpoint, ROLE_TOOL, self, self._on_open)
        except (OSError, ValueError) as error:
            self.reply.fail(f"cannot connect: {error}")
        else:
            self.link.send(query)

    def _on_open(self, link: Link) -> None:
        self.opened = True

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, ToolReply) and not self.reply.done:
            self.reply.payload, self.answered = bytes(payload), True
            self.reply.fail(message.error)

    def on_closed(self, link: Link, reason: str) -> None:
        self.reply.fail(reason)


def _outcome(routes: Sequence[_Route]) -> NodeReply | None:
    """The reply of the direct route, which is the first, or of the relay. None while one may still succeed."""
    direct, last = routes[0], routes[-1]
    if direct.answered or (direct.opened and direct.reply.done):
        return direct.reply
    if last.answered and not last.reply.error:
        return last.reply
    if not all(route.reply.done for route in routes):
        return None
    return last.reply if last.answered and "unknown query 'relay'" not in last.reply.error else direct.reply


def query_nodes(
    reactor: Reactor, gcs: GcsClient, drive: Callable[[Callable[[], bool], float], None],
    queries: Sequence[tuple[str, str, dict[str, Any]]], timeout_s: float, connect_timeout_s: float,
) -> list[NodeReply]:  # fmt: skip
    """See `ClusterConnection.query`. `drive(done, timeout_s)` runs the reactor until `done()` or the timeout."""
    began = system.monotonic()
    connect_timeout_s = min(connect_timeout_s, timeout_s)
    with reactor.lock:
        routes = [[_Route(reactor, endpoint, ToolQuery(1, what, arguments))] for endpoint, what, arguments in queries]

    def wait(done: Callable[[list[_Route]], object], until_s: float) -> None:
        drive(lambda: all(map(done, routes)), began + until_s - system.monotonic())

    def ended(each: list[_Route]) -> bool:
        return _outcome(each) is not None

    try:
        wait(lambda each: each[0].opened or each[0].reply.done, min(RELAY_AFTER_S, timeout_s))
        with reactor.lock:
            head = gcs.served_by
            for (endpoint, what, arguments), each in zip(queries, routes):
                if not each[0].opened and head and endpoint != head and endpoint.startswith("tcp:"):
                    relayed = {"endpoint": endpoint, "what": what, "arguments": arguments, "timeout_s": timeout_s}
                    relayed["connect_timeout_s"] = connect_timeout_s
                    each.append(_Route(reactor, head, ToolQuery(1, "relay", relayed)))
        wait(ended, connect_timeout_s)
        _fail(reactor, [route for each in routes for route in each if not route.opened], connect_timeout_s)
        wait(ended, timeout_s)
    finally:
        _fail(reactor, [route for each in routes for route in each], timeout_s)
    return [_outcome(each) or each[0].reply for each in routes]


def _fail(reactor: Reactor, routes: list[_Route], timeout_s: float) -> None:
    with reactor.lock:
        for route in routes:
            route.reply.fail(f"no reply within {timeout_s:g} s")
            if route.link is not None:
                route.link.close("the query has ended")
