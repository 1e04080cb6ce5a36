"""The autoscaler's link to each node: it brings the node's usage reports, and carries the request to drain.

Role: shell, under the reactor's lock.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from ftray.base.ids import short
from ftray.base.wire.handshake import ROLE_TOOL
from ftray.base.wire.internal_errors import FailsAlone
from ftray.base.wire.messages import Message, ToolReply
from ftray.base.wire.node_queries import FollowUsage, StartDrain
from ftray.base.wire.placement import SCALE_DOWN
from ftray.base.wire.queries import tool_query
from ftray.base.wire.reactor import Link, Reactor
from ftray.base.wire.usage import Launchable, NodeUsage
from ftray.exceptions import ProtocolError
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.raylet.base.node_info import NodeInfo

log = logging.getLogger("ftray.autoscaler")

USAGE = 1
DRAIN = 2
RECONNECT_MS = 500.0
DRAIN_DEADLINE_S = 1e9
"""Work that reaches a node just before its drain may finish."""


class NodeLinks(FailsAlone):
    def __init__(self, reactor: Reactor, info: NodeInfo, on_changed: Callable[[], None]) -> None:
        self._reactor = reactor
        self._info = info
        self._on_changed = on_changed
        self.usage: dict[bytes, NodeUsage] = {}
        self._query = tool_query(USAGE, FollowUsage(()))
        self._endpoints: dict[bytes, str] = {}
        self._links: dict[bytes, Link] = {}
        self._nodes: dict[Link, bytes] = {}

    def announce(self, types: Sequence[Launchable]) -> None:
        self._query = tool_query(USAGE, FollowUsage(tuple(types)))
        for link in self._links.values():
            link.send(self._query)

    def follow(self, nodes: Iterable[NodeRecord]) -> None:
        for node in nodes:
            if node.state is not NodeState.ALIVE:
                self._forget(node.node_id)
            elif node.node_id not in self._endpoints:
                is_own = node.node_id == self._info.node_id  # Behind NAT, its public address may be unreachable.
                self._endpoints[node.node_id] = self._info.raylet_endpoint if is_own else node.endpoint
                self._connect(node.node_id)

    def drain(self, node_id: bytes, reason: str, only_lossless: bool) -> None:
        if (link := self._links.get(node_id)) is not None:
            link.send(tool_query(DRAIN, StartDrain(DRAIN_DEADLINE_S, SCALE_DOWN + reason, only_lossless)))

    def close(self) -> None:
        for node_id in list(self._endpoints):
            self._forget(node_id)

    def _forget(self, node_id: bytes) -> None:
        self._endpoints.pop(node_id, None)
        self.usage.pop(node_id, None)
        if (link := self._links.pop(node_id, None)) is not None:
            del self._nodes[link]
            link.close("the autoscaler no longer follows this node")

    def _connect(self, node_id: bytes) -> None:
        if node_id not in self._endpoints or node_id in self._links:
            return
        try:
            link = self._reactor.connect(self._endpoints[node_id], ROLE_TOOL, self)
        except OSError, ValueError:
            self._reactor.call_later(RECONNECT_MS, partial(self._connect, node_id))
            return
        self._links[node_id] = link
        self._nodes[link] = node_id
        link.send(self._query)

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if (node_id := self._nodes.get(link)) is None or not isinstance(message, ToolReply):
            return
        if message.error:
            what = "report its demand" if message.request == USAGE else "drain"
            log.warning("node %s does not %s: %s", short(node_id), what, message.error)
        elif message.request == USAGE:
            try:
                self.usage[node_id] = FollowUsage.decode_answer(bytes(payload))
            except ValueError as error:
                raise ProtocolError(f"an invalid usage report: {error}") from None
            self._on_changed()

    def on_closed(self, link: Link, reason: str) -> None:
        if (node_id := self._nodes.pop(link, None)) is not None:
            del self._links[node_id]
            if self.usage.pop(node_id, None) is not None:
                self._on_changed()
            self._reactor.call_later(RECONNECT_MS, partial(self._connect, node_id))
