"""Queries raylets from outside the cluster: directly, or through a head if a raylet cannot be reached.

Role: shell. `connection.py` owns the reactor and drives it.

Opening a connection costs several times as much as a query. So a client that asks many nodes again and again may keep
one link to each (`KeptLinks`), for the queries that only read.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from ftray.base import system
from ftray.base.wire import node_queries as q
from ftray.base.wire.handshake import ROLE_TOOL
from ftray.base.wire.messages import Message, ToolQuery, ToolReply
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.reactor import Link, Reactor
from ftray.base.wire.wait_queries import FactsWanted
from ftray.exceptions import FtrayError
from ftray.gcs.client import GcsClient

A = TypeVar("A")

RELAY_AFTER_S = 0.25
QUERIES_AT_ONCE = 128
"""Each takes up to four descriptors, and the usual limit of a process is 1,024."""
SCAN_S = 0.02
"""How often the timeouts of the running queries are checked."""
KEPT_FOR = frozenset(
    kind.what
    for kind in (
        q.GetMemory, q.GetMetrics, q.GetProcessUsage, q.GetStartTimes, q.GetStatus, q.GetTaskStream, q.GetUtilization,
        q.ListLogs, q.ListTasks, FactsWanted,
    )
)  # fmt: skip
"""The queries that may use a kept link: they may be repeated, and leave nothing that ends with their link."""
KEPT_QUERIES_MIN = 32
KEPT_IDLE_S = 120.0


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
            self.error = error
            self.done = True


class TypedReply(NamedTuple, Generic[A]):
    """The reply to a declared query: `error`, or else an answer."""

    query: NodeQuery[A]
    error: str
    payload: bytes

    def answer(self) -> A:
        """Decodes the answer. Raises FtrayError if there is none, and ValueError if it is malformed."""
        if self.error:
            raise FtrayError(self.error)
        return self.query.decode_answer(self.payload)


def ask_with(
    send: Callable[[list[tuple[str, str, dict[str, Any]]]], list[NodeReply]],
    queries: Sequence[tuple[str, NodeQuery[A]]],
) -> list[TypedReply[A]]:
    """Sends each `(endpoint, query)` through a function that takes queries by their names on the wire."""
    replies = send([(endpoint, query.what, query.wire_arguments()) for endpoint, query in queries])
    return [TypedReply(query, reply.error, reply.payload) for (_, query), reply in zip(queries, replies)]


class _Channel:
    """A link to a raylet, and the routes that await their replies on it."""

    def __init__(self, reactor: Reactor, endpoint: str, kept: bool) -> None:
        """Raises OSError or ValueError."""
        self.kept = kept
        self.opened = False
        self.used_s = system.monotonic()
        self._routes: dict[int, _Route] = {}
        self._requests = 0
        self.link = reactor.connect(endpoint, ROLE_TOOL, self, self._on_open)

    def send(self, route: _Route, what: str, arguments: dict[str, Any]) -> None:
        self._requests += 1
        self._routes[self._requests] = route
        self.link.send(ToolQuery(self._requests, what, arguments))

    def close(self, reason: str) -> None:
        self.link.close(reason)
        self.on_closed(self.link, reason)

    def _on_open(self, link: Link) -> None:
        self.opened = True

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, ToolReply) and (route := self._routes.pop(message.request, None)) is not None:
            route.finish(message.error, bytes(payload))

    def on_closed(self, link: Link, reason: str) -> None:
        while self._routes:
            self._routes.popitem()[1].finish(reason)


class KeptLinks:
    """Links that concurrent and later queries share. They use at most half of the process's descriptors."""

    def __init__(self) -> None:
        self._channels: dict[str, _Channel] = {}
        limit = system.descriptor_limit()
        self._count_max = limit // 2 - 4 * QUERIES_AT_ONCE if limit >= 0 else math.inf

    def channel(self, reactor: Reactor, endpoint: str) -> _Channel:
        """Raises OSError or ValueError."""
        channel = self._channels.get(endpoint)
        if channel is None or channel.link.closed:
            channel = _Channel(reactor, endpoint, kept=channel is not None or len(self._channels) < self._count_max)
            if channel.kept:
                self._channels[endpoint] = channel
        channel.used_s = system.monotonic()
        return channel

    def close_idle(self) -> None:
        """A firewall may have forgotten them, or their node may be gone."""
        since_s = system.monotonic() - KEPT_IDLE_S
        for endpoint in [key for key, each in self._channels.items() if each.used_s < since_s]:
            self._channels.pop(endpoint).close("the link is idle")


class _Route:
    """One way to a raylet, direct or through a head. `on_done` is called when it has a reply or has failed."""

    def __init__(
        self, connect: Callable[[], _Channel], what: str, arguments: dict[str, Any], on_done: Callable[[], None]
    ) -> None:
        self.reply = NodeReply()
        self._on_done = on_done
        self.answered = False
        self._channel: _Channel | None = None
        try:
            self._channel = channel = connect()
        except (OSError, ValueError) as error:
            self.reply.fail(f"cannot connect: {error}")
        else:
            channel.send(self, what, arguments)

    @property
    def opened(self) -> bool:
        return self._channel is not None and self._channel.opened

    @property
    def lost_kept_link(self) -> bool:
        """The link may have closed long ago, with a former node at that address, or for another query's timeout."""
        return (
            self._channel is not None and self._channel.kept and self.opened and self.reply.done and not self.answered
        )

    def finish(self, error: str, payload: bytes | None = None) -> None:
        if not self.reply.done:
            self.reply.payload = payload or b""
            self.answered = payload is not None
            self.reply.fail(error)
            self._on_done()

    def end(self, reason: str, timed_out: bool = False) -> None:
        self.reply.fail(reason)
        if self._channel is not None and (timed_out or not self._channel.kept):
            self._channel.close(reason)


class _Query:
    """One query to a raylet: the direct route, and a relay through a head if that does not open at once."""

    def __init__(
        self,
        reactor: Reactor,
        endpoint: str,
        what: str,
        arguments: dict[str, Any],
        timeout_s: float,
        connect_timeout_s: float,
        kept: KeptLinks | None,
        on_news: Callable[[], None],
    ) -> None:
        self._reactor = reactor
        self._began_s = system.monotonic()
        self._on_news = on_news
        self._endpoint = endpoint
        self._what = what
        self._arguments = arguments
        self._timeout_s = timeout_s
        self._connect_timeout_s = connect_timeout_s
        self._connect = partial(_Channel, reactor, endpoint, False)
        first = partial(kept.channel, reactor, endpoint) if kept is not None and what in KEPT_FOR else self._connect
        self._routes = [_Route(first, what, arguments, on_news)]
        self._relay_decided = False

    def advance(self, now_s: float, head: str) -> NodeReply | None:
        """The reply, or None while a route may still succeed. `head` would relay the query."""
        direct = self._routes[0]
        age_s = now_s - self._began_s
        if direct.lost_kept_link and age_s < self._timeout_s:
            direct = self._routes[0] = _Route(self._connect, self._what, self._arguments, self._on_news)
            self._relay_decided = False
        if not self._relay_decided:
            if not (direct.opened or direct.reply.done or age_s >= min(RELAY_AFTER_S, self._timeout_s)):
                return None
            self._relay_decided = True
            if not direct.opened and head and self._endpoint != head and self._endpoint.startswith("tcp:"):
                relay = q.Relay(self._endpoint, self._what, self._arguments, self._timeout_s, self._connect_timeout_s)
                connect = partial(_Channel, self._reactor, head, False)
                self._routes.append(_Route(connect, relay.what, relay.wire_arguments(), self._on_news))
        for route in self._routes:
            if age_s >= (limit_s := self._timeout_s if route.opened else self._connect_timeout_s):
                route.end(f"no reply within {limit_s:g} s", timed_out=not route.reply.done)
        return self._outcome()

    def _outcome(self) -> NodeReply | None:
        direct = self._routes[0]
        last = self._routes[-1]
        if direct.answered or (direct.opened and direct.reply.done):
            return direct.reply
        if last.answered and not last.reply.error:
            return last.reply
        if not all(route.reply.done for route in self._routes):
            return None
        return last.reply if last.answered else direct.reply

    def close(self) -> None:
        for route in self._routes:
            route.end("the query has ended")


def query_nodes(
    reactor: Reactor,
    gcs: GcsClient,
    drive: Callable[[Callable[[], bool], float], None],
    queries: Sequence[tuple[str, str, dict[str, Any]]],
    timeout_s: float,
    connect_timeout_s: float,
    kept: KeptLinks | None = None,
) -> list[NodeReply]:
    """See `ClusterConnection.query`. `drive(done, timeout_s)` runs the reactor until `done()` or the timeout."""
    limits_s = timeout_s, min(connect_timeout_s, timeout_s)
    waiting = deque(enumerate(queries))
    running: dict[int, _Query] = {}
    replies: dict[int, NodeReply] = {}
    news: list[int] = []
    scan_s = 0.0
    if kept is not None:
        with reactor.lock:
            kept.close_idle()
        kept = kept if len(queries) >= KEPT_QUERIES_MIN else None

    def advance(number: int, query: _Query) -> None:
        if (reply := query.advance(system.monotonic(), gcs.served_by)) is not None:
            replies[number] = reply
            running.pop(number).close()

    def advance_all() -> bool:
        nonlocal scan_s
        if (now_s := system.monotonic()) >= scan_s:
            scan_s = now_s + SCAN_S
            news.extend(running)
        while news:
            if (number := news.pop()) in running:
                advance(number, running[number])
        while waiting and len(running) < QUERIES_AT_ONCE:
            number, asked = waiting.popleft()
            running[number] = _Query(reactor, *asked, *limits_s, kept, partial(news.append, number))
            advance(number, running[number])
        reactor.flush_dirty()  # A query on an open link causes no event.
        return not running

    try:
        drive(advance_all, math.inf)
    finally:
        with reactor.lock:
            for query in running.values():
                query.close()
    return [replies[number] for number in range(len(queries))]
