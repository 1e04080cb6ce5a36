"""Answers the query for the capacity and free space of the cluster's object stores.

Role: shell, under the reactor's lock. Nodes include these figures only in load reports that were asked for.
"""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING

from ftray.base.wire.node_messages import NodeLoad
from ftray.raylet.base.query_server import Query
from ftray.raylet.cluster.load_reports import LoadReports
from ftray.raylet.objects.store_service import StoreService

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import GetStoreSizes

REPLY_MS = 5_000.0
"""Long enough for a busy node: askers size their work by the reply, and ask each node only once."""


class StoreSizes:
    def __init__(self, node_id: bytes, store: StoreService, loads: LoadReports, alive: Container[bytes]) -> None:
        self._node_id = node_id
        self._store = store
        self._loads = loads
        self._alive = alive
        self._reported: dict[bytes, tuple[int, int]] = {}

    def on_load(self, node_id: bytes, message: NodeLoad) -> None:
        if message.store_bytes is not None:
            self._reported[node_id] = message.store_bytes

    def on_query(self, query: Query[GetStoreSizes]) -> None:
        def reply() -> None:
            self._reported = {node_id: sizes for node_id, sizes in self._reported.items() if node_id in self._alive}
            stores = {**self._reported, self._node_id: self._store.capacity_and_free()}
            query.reply({"stores": {node_id.hex(): list(sizes) for node_id, sizes in stores.items()}})

        self._loads.request([x for x in map(bytes.fromhex, query.arguments.ask) if x in self._alive], reply, REPLY_MS)
