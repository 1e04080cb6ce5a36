"""Answers the query for the capacity and free space of the cluster's object stores.

Role: shell, under the reactor's lock. Nodes include these figures only in load reports that were asked for.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray.base.wire.node_messages import NodeLoad
from ftray.raylet.admin.parts import NodeParts
from ftray.raylet.base.query_server import Query

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import GetStoreSizes

REPLY_MS = 5_000.0
"""Long enough for a busy node: askers size their work by the reply, and ask each node only once."""


class StoreSizes:
    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._reported: dict[bytes, tuple[int, int]] = {}

    def on_load(self, node_id: bytes, message: NodeLoad) -> None:
        if message.store_bytes is not None:
            self._reported[node_id] = message.store_bytes

    def on_query(self, query: Query[GetStoreSizes]) -> None:
        def reply() -> None:
            self._reported = {
                node_id: sizes for node_id, sizes in self._reported.items() if node_id in self._node.peers.alive
            }
            stores = {**self._reported, self._node.info.node_id: self._node.store.capacity_and_free()}
            query.reply({"stores": {node_id.hex(): list(sizes) for node_id, sizes in stores.items()}})

        self._node.loads.request(
            [x for x in map(bytes.fromhex, query.arguments.ask) if x in self._node.peers.alive], reply, REPLY_MS
        )
