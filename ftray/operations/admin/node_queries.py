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
from typing import Any

from ftray.base import system
from ftray.base.wire import node_queries as q
from ftray.base.wire.node_calls import NodeCall, NodeLink, NodeReply, Timeouts
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.wait_queries import FactsWanted
from ftray.exceptions import FtrayError
from ftray.gcs.client import GcsClient

RELAY_AFTER_S = 0.25
QUERIES_AT_ONCE = 128
"""Each takes up to four descriptors, and the usual limit of a process is 1,024."""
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


class KeptLinks:
    """Links that concurrent and later queries share. They use at most half of the process's descriptors."""

    def __init__(self) -> None:
        self._links: dict[str, NodeLink] = {}
        self._used_s: dict[str, float] = {}
        limit = system.descriptor_limit()
        self._count_max = limit // 2 - 4 * QUERIES_AT_ONCE if limit >= 0 else math.inf

    def connect(self, reactor: Reactor, endpoint: str) -> NodeLink:
        """Raises OSError or ValueError."""
        link = self._links.get(endpoint)
        if link is None or link.link.closed:
            link = NodeLink(reactor, endpoint, is_shared=link is not None or len(self._links) < self._count_max)
        if link.is_shared:
            self._links[endpoint] = link
            self._used_s[endpoint] = system.monotonic()
        return link

    def close_idle(self) -> None:
        """Closes the links that were not used for long. A firewall may have forgotten them, or their node be gone."""
        since_s = system.monotonic() - KEPT_IDLE_S
        for endpoint in [key for key, used_s in self._used_s.items() if used_s < since_s]:
            del self._used_s[endpoint]
            self._links.pop(endpoint).close("the link is idle")


class _Query[A]:
    """One query to a raylet: a direct call, and a call through a head if the direct link does not open at once."""

    def __init__(
        self,
        gcs: GcsClient,
        endpoint: str,
        query: NodeQuery[A],
        timeouts: Timeouts,
        kept: KeptLinks | None,
        done: Callable[[NodeReply[A]], None],
    ) -> None:
        self._gcs = gcs
        self._endpoint = endpoint
        self._query = query
        self._timeouts = timeouts
        self._done = done
        self._began_s = system.monotonic()
        connect = kept.connect if kept is not None and query.what in KEPT_FOR else NodeLink
        self._direct = NodeCall(gcs.reactor, endpoint, query, timeouts, self._on_reply, connect)
        self._relayed: NodeCall[Any] | None = None
        self._timer = gcs.reactor.call_later(RELAY_AFTER_S * 1000, self._relay)

    def _relay(self) -> None:
        head = self._gcs.served_by
        can_relay = head not in ("", self._endpoint) and self._endpoint.startswith("tcp:")
        if can_relay and self._relayed is None and not self._direct.has_opened:
            relay = q.Relay.of(self._endpoint, self._query, self._timeouts.reply_s, self._timeouts.connect_s)
            timeouts = self._timeouts._replace(elapsed_s=system.monotonic() - self._began_s)
            self._relayed = NodeCall(self._gcs.reactor, head, relay, timeouts, self._on_reply)

    def _on_reply(self, _: object) -> None:
        self._relay()
        if (reply := self._outcome()) is not None:
            self.cancel()
            self._done(reply._replace(query=self._query))

    def _outcome(self) -> NodeReply[Any] | None:
        """The reply, or None while one of the calls may still succeed."""
        direct = self._direct.reply
        if self._relayed is None or (direct is not None and self._direct.has_opened):
            return direct
        relayed = self._relayed.reply
        if relayed is None or not relayed.error:
            return relayed
        return relayed if direct is not None and relayed.payload is not None else direct

    def cancel(self) -> None:
        self._timer.cancel()
        self._direct.cancel()
        if self._relayed is not None:
            self._relayed.cancel()


def query_nodes[A](
    gcs: GcsClient,
    wait: Callable[[Callable[[], bool], float], None],
    queries: Sequence[tuple[str, NodeQuery[A]]],
    timeouts: Timeouts,
    kept: KeptLinks | None,
    is_abandoned: Callable[[], bool] | None,
) -> list[NodeReply[A]]:
    """See `ClusterConnection.ask`. `wait(done, timeout_s)` runs the reactor until `done()` or the timeout."""
    reactor = gcs.reactor
    waiting = deque(enumerate(queries))
    running: dict[int, _Query[A]] = {}
    replies: dict[int, NodeReply[A]] = {}
    if kept is not None:
        with reactor.lock:
            kept.close_idle()
        kept = kept if len(queries) >= KEPT_QUERIES_MIN else None

    def on_reply(number: int, reply: NodeReply[A]) -> None:
        del running[number]
        replies[number] = reply

    def start_more() -> bool:
        if is_abandoned is not None and is_abandoned():
            raise FtrayError("the query was abandoned")
        while waiting and len(running) < QUERIES_AT_ONCE:
            number, asked = waiting.popleft()
            running[number] = _Query(gcs, *asked, timeouts, kept, partial(on_reply, number))
        reactor.flush_dirty()  # A query on an open link causes no event.
        return not running and not waiting

    try:
        wait(start_more, math.inf)
    finally:
        with reactor.lock:
            for query in running.values():
                query.cancel()
    return [replies[number] for number in range(len(queries))]
