"""Asks a draining node's record replica to reach the GCS, before it is asked to host a successor.

Role: pure. A request for a successor cannot be taken back while the host lives (`owners.py`). A host that is silent or
cut off from the heads can name no replica of its own, and may be declared dead only after the drain's deadline. The
owner would then be lost with the two nodes, although a third was there.

Rule: a replica that is late is replaced if this node has reached the GCS meanwhile. Otherwise, or if there is no other
node, the move goes on as it is.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec import Struct

from ftray.features.succession.logic.effects import After, Emit, ReadIncarnation
from ftray.features.succession.logic.replication import Replication

PROBE_MS = 500.0


class _Probe(Struct, eq=False):
    waiters: list[Callable[[], None]] = []
    has_leader: bool = False

    def on_gcs_reply(self, incarnation: int) -> None:
        self.has_leader = True


class HostProbes:
    def __init__(self, emit: Emit, records: Replication) -> None:
        self._emit = emit
        self._records = records
        self._by_node: dict[bytes, _Probe] = {}

    def ask(self, then: Callable[[], None]) -> None:
        """Calls back when the present replica has reached the GCS, or is late. It may have been replaced by then."""
        node_id = self._records.replica
        if node_id not in self._by_node:
            probe = self._by_node[node_id] = _Probe()
            self._records.ask_replica_to_reach_gcs()
            self._emit(ReadIncarnation(probe.on_gcs_reply, lambda: None))
            self._emit(After(PROBE_MS, partial(self._on_late, node_id, probe)))
        self._by_node[node_id].waiters.append(then)

    def on_reached(self, node_id: bytes) -> None:
        if node_id in self._by_node:
            self._end(node_id)

    def _on_late(self, node_id: bytes, probe: _Probe) -> None:
        if self._by_node.get(node_id) is probe:
            if probe.has_leader:
                self._records.avoid(node_id)
            self._end(node_id)

    def _end(self, node_id: bytes) -> None:
        for then in self._by_node.pop(node_id).waiters:
            then()
