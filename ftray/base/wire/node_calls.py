"""Sends one query to a raylet or a head, with timeouts: for tools, drivers, workers and other raylets alike.

Role: shell, under the reactor's lock. Every call ends with exactly one `NodeReply`, unless it is cancelled.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from ftray.base.wire.handshake import ROLE_TOOL
from ftray.base.wire.messages import Message, ToolQuery, ToolReply
from ftray.base.wire.pending import PendingRequests
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.reactor import Link, Reactor
from ftray.exceptions import FtrayError


class NodeReply[A](NamedTuple):
    """The reply to a query: `error`, or else an answer."""

    query: NodeQuery[A]
    error: str
    payload: bytes | None = None
    """None if the node has not replied, not even with an error."""
    code: str = ""

    def answer(self) -> A:
        """Decodes the answer. Raises FtrayError if there is none, and ValueError if it is malformed."""
        if self.error:
            raise FtrayError(self.error)
        return self.query.decode_answer(self.payload or b"")


class Timeouts(NamedTuple):
    reply_s: float
    connect_s: float
    elapsed_s: float = 0.0
    """The part of both that has passed before the call."""


class NodeLink:
    """A link to a node, and the calls that await their replies on it. Raises OSError or ValueError."""

    def __init__(self, reactor: Reactor, endpoint: str, is_shared: bool = False) -> None:
        self.is_shared = is_shared
        self.has_opened = False
        self.pending: PendingRequests[str, bytes | None, str] = PendingRequests()
        self.link = reactor.connect(endpoint, ROLE_TOOL, self, self._on_open)

    def close(self, reason: str) -> None:
        self.link.close(reason)
        self.on_closed(self.link, reason)

    def _on_open(self, link: Link) -> None:
        self.has_opened = True

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, ToolReply):
            self.pending.answer(None, message.request, message.error, bytes(payload), message.code)

    def on_closed(self, link: Link, reason: str) -> None:
        self.pending.fail(None, reason, None, "")


class NodeCall[A]:
    """Calls `done` later, never at once. `connect` may return a shared link, for a query that is safe to repeat."""

    def __init__(
        self,
        reactor: Reactor,
        endpoint: str,
        query: NodeQuery[A],
        timeouts: Timeouts,
        done: Callable[[NodeReply[A]], object],
        connect: Callable[[Reactor, str], NodeLink] = NodeLink,
        for_viewer: bool = False,
    ) -> None:
        self.reply: NodeReply[A] | None = None
        self._reactor = reactor
        self._endpoint = endpoint
        self._query = query
        self._done = done
        self._for_viewer = for_viewer
        self._link: NodeLink | None = None
        self._number = 0
        self._timers = [
            reactor.call_later((limit_s - timeouts.elapsed_s) * 1000, partial(on_timeout, limit_s))
            for limit_s, on_timeout in ((timeouts.connect_s, self._on_slow_start), (timeouts.reply_s, self._on_timeout))
        ]
        self._send(connect)

    @property
    def has_opened(self) -> bool:
        return self._link is not None and self._link.has_opened

    def cancel(self) -> None:
        """Closes a link that is not shared, so that the node stops working on the query. Idempotent."""
        for timer in self._timers:
            timer.cancel()
        if self._link is not None:
            self._link.pending.cancel(self._number)
            if not self._link.is_shared:
                self._link.close("the query has ended")

    def _send(self, connect: Callable[[Reactor, str], NodeLink]) -> None:
        self._link = None
        try:
            self._link = link = connect(self._reactor, self._endpoint)
        except (OSError, ValueError) as error:
            self._timers.append(self._reactor.call_later(0, partial(self._end, f"cannot connect: {error}")))
        else:
            self._number = link.pending.add(None, self._end)
            link.link.send(ToolQuery(self._number, self._query.what, self._query.wire_arguments(), self._for_viewer))

    def _on_slow_start(self, limit_s: float) -> None:
        if not self.has_opened:
            self._on_timeout(limit_s)

    def _on_timeout(self, limit_s: float) -> None:
        error = f"no reply within {limit_s:g} s"
        self.cancel()
        if self._link is not None:
            self._link.close(error)
        self._finish(NodeReply(self._query, error))

    def _end(self, error: str, payload: bytes | None = None, code: str = "") -> None:
        if payload is None and self._link is not None and self._link.is_shared and self.has_opened:
            # The link may have closed long ago, with a former node at that address, or for another call's timeout.
            self._send(NodeLink)
        else:
            self.cancel()
            self._finish(NodeReply(self._query, error, payload, code))

    def _finish(self, reply: NodeReply[A]) -> None:
        self.reply = reply
        self._done(reply)
