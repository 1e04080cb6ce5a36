"""Finds nodes with room for raylets whose own neighbourhood is full.

Role: pure, in the leader. The answers are hints from heartbeats; the raylet then asks the nodes themselves.

Rules: the nodes are scanned at most once per `SCAN_MS`, however many raylets ask. In that time a node is named to one
raylet only, so that they do not all rush to it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from ftray.base.wire.placement import RoomWanted, is_driver_node, labels_of
from ftray.gcs.state.tables import NodeRecord

SCAN_MS = 100.0


class FreeNodes:
    def __init__(self) -> None:
        self._scanned_ms = -math.inf
        self._by_resource: dict[str, list[bytes]] = {}
        """The nodes that have some of it free."""
        self._named: set[bytes] = set()

    def find(
        self,
        wanted: Iterable[RoomWanted],
        loads: Mapping[bytes, Mapping[str, float]],
        records: Mapping[bytes, NodeRecord],
        unusable: Iterable[bytes],
        now_ms: float,
    ) -> list[bytes]:
        """`loads` has the free resources of each node. `unusable` is read only for a scan."""
        if now_ms >= self._scanned_ms + SCAN_MS:
            self._scan(loads, unusable, now_ms)
        found = []
        for resources, where, left in ((each.resources, each.where, each.count) for each in wanted):
            asked = {name: amount for name, amount in resources.items() if amount > 0}
            candidates: list[bytes] = min((self._by_resource.get(name, []) for name in asked), key=len, default=[])
            for node_id in candidates:
                if left <= 0:
                    break
                if node_id in self._named or node_id not in loads or (record := records.get(node_id)) is None:
                    continue
                room = min(loads[node_id].get(name, 0.0) / amount for name, amount in asked.items())
                if room < 1 or record.draining or is_driver_node(record.labels):
                    continue
                if where is None or where.allows(node_id, labels_of(node_id, record.labels)):
                    self._named.add(node_id)
                    found.append(node_id)
                    left -= int(min(room, left))
        return found

    def _scan(self, loads: Mapping[bytes, Mapping[str, float]], unusable: Iterable[bytes], now_ms: float) -> None:
        self._scanned_ms = now_ms
        self._by_resource = {}
        self._named = set(unusable)
        for node_id, available in loads.items():
            for name, amount in available.items():
                if amount > 0:
                    self._by_resource.setdefault(name, []).append(node_id)
