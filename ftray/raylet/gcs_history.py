"""A head's part in the history: it records what the GCS knows, and trims what all nodes have stored.

Role: shell, under the reactor's lock. Every head derives events from the changes of the tables, and keeps them until it
sees a batch that covers their revision. Only the leader writes. So a change of leader neither loses nor repeats them.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Sequence
from functools import partial
from itertools import groupby

from msgspec.structs import replace

from ftray.base import system
from ftray.base.wire.internal_errors import FailsAlone
from ftray.gcs.history import storage
from ftray.gcs.history.buffer import Buffer, WriteRate
from ftray.gcs.history.cluster_events import KEY_PREFIXES, ClusterEvents
from ftray.gcs.history.events import ENDS_OF_NODES, Event
from ftray.gcs.history.storage import NODES, Retention
from ftray.gcs.server import GcsObserver, GcsServer
from ftray.gcs.state.commands import AnyCommand, KvDelete, KvPut, encode_command
from ftray.gcs.state.namespaces import HISTORY
from ftray.gcs.state.requests import Request
from ftray.gcs.state.tables import Change, Code, KvRecord, NodeRecord, NodeState, Result, Table, kv_key

log = logging.getLogger("ftray.gcs")

DELAY_MS = 50.0
BURST = 20
PERIOD_MS = 500.0
UNSTORED_MAX = 50_000
"""The most unstored events of each stream."""
OBSERVED = math.inf
"""Stands for the revision of an event that only this head has seen."""
_PREFIX = kv_key(HISTORY, b"")


class HeadHistory(FailsAlone, GcsObserver):
    def __init__(self, server: GcsServer) -> None:
        self._server = server
        self._replica = server.replica
        self._reactor = server.reactor
        self._rate = WriteRate(BURST, PERIOD_MS)
        self._scheduled = False
        self._in_flight = 0
        self._written = b""
        """The key of this head's latest batch of the nodes' stream."""
        self._leader = ""
        """The endpoint of the last known leader."""
        self._leader_lost_s: float | None = None
        self._reset()
        self._replica.on_change(self._on_changes)
        self._replica.on_reset(self._reset)

    def _reset(self) -> None:
        state = self._replica.state
        self._revision = state.revision
        self._tables = ClusterEvents(state.store, system.wall_time(), self._heads)
        self._unstored: dict[bytes, deque[tuple[float, Event]]] = {
            stream: deque(maxlen=UNSTORED_MAX) for stream in storage.EVENT_STREAMS
        }
        self._suspects: dict[bytes, bool] = {}
        """With whether this head has suspected the node itself."""
        self._retention = Retention()
        records = [each for each in state.store.kv.values() if each.namespace == HISTORY]
        for record in sorted(records, key=lambda each: each.key):
            self._on_stored(record)

    def _heads(self) -> tuple[str, ...]:
        return self._server.heads.endpoints() if self._server.heads is not None else ()

    # --- the tables ---------------------------------------------------------------------------------------------------

    def _on_changes(self, changes: Sequence[Change]) -> None:
        others = []
        trims = False
        for change in changes:
            if change.revision <= self._revision:
                continue  # An installed snapshot included it.
            if change.table is not Table.KV or change.key.startswith(KEY_PREFIXES):
                others.append(change)
            elif change.key.startswith(_PREFIX):
                self._derive(others)
                if isinstance(change.record, KvRecord):
                    self._on_stored(change.record)
                    trims = True
                else:
                    self._retention.on_key(change.key.removeprefix(_PREFIX), None)
        self._derive(others)
        self._revision = max(self._revision, changes[-1].revision)
        if trims:
            self._schedule()

    def _derive(self, changes: list[Change]) -> None:
        for revision, of_command in groupby(changes, lambda change: change.revision):
            for event in self._tables.on_command(list(of_command), system.wall_time()):
                self._record(event, revision)
        changes.clear()

    def _on_stored(self, record: KvRecord) -> None:
        self._retention.on_key(record.key, len(record.value))
        stream = record.key[:1]
        if stream in self._unstored and (header := storage.decode_header(record.value)).revision:
            left = (each for each in self._unstored[stream] if each[0] > header.revision)
            self._unstored[stream] = deque(left, UNSTORED_MAX)
            # A leader knows better than its last batch. It may apply those of its predecessor after its election.
            if stream == NODES and not (self._replica.is_leader and record.key == self._written):
                own = {node: True for node, is_own in self._suspects.items() if is_own and self._replica.is_leader}
                self._suspects = dict.fromkeys(header.suspects, False) | own

    # --- the server's events ------------------------------------------------------------------------------------------

    def on_leader(self, endpoint: str) -> None:
        if not endpoint:
            self._leader_lost_s = self._leader_lost_s or system.wall_time()
            return
        former, lost_s, self._leader, self._leader_lost_s = self._leader, self._leader_lost_s, endpoint, None
        if not self._replica.is_leader:
            return
        self._schedule()
        nodes = [each for each in self._tables.nodes.values() if each.endpoint == former != endpoint]
        if nodes:
            node = max(reversed(nodes), key=lambda each: each.state is NodeState.ALIVE)
            now_s = system.wall_time()
            what = f"no longer leads: {endpoint.removeprefix('tcp:')} was elected"
            event = self._tables.node_event(lost_s or now_s, "leader_changed", node, what)
            if node.state is NodeState.ALIVE:
                self._suspects[node.node_id] = True  # Its next heartbeat, or its death, ends the incident.
            self._record(replace(event, until_s=now_s), OBSERVED)

    def on_suspect(self, node_id: bytes) -> None:
        if (node := self._live_node(node_id)) is not None:
            self._suspects[node_id] = True
            what = "is suspect: its heartbeats are late"
            self._record(self._tables.node_event(system.wall_time(), "node_suspect", node, what), OBSERVED)

    def on_heartbeat(self, node_id: bytes) -> None:
        if node_id in self._suspects:
            del self._suspects[node_id]
            if (node := self._live_node(node_id)) is not None:
                self._record(self._tables.node_event(system.wall_time(), "node_responsive", node, "responds"), OBSERVED)

    def _live_node(self, node_id: bytes) -> NodeRecord | None:
        node = self._tables.nodes.get(node_id)
        return node if node is not None and node.state is NodeState.ALIVE else None

    # --- writing ------------------------------------------------------------------------------------------------------

    def _record(self, event: Event, revision: float) -> None:
        if event.kind in ENDS_OF_NODES:
            if event.kind == "node_left" and event.node_id not in self._suspects:
                return  # Each program on a machine without a node would add one.
            self._suspects.pop(event.node_id, None)
        self._unstored[storage.stream_of(event)].append((revision, event))
        self._schedule()

    def _schedule(self) -> None:
        if self._scheduled or self._in_flight or not self._replica.is_leader:
            return
        if any(self._unstored.values()) or self._retention.excess():
            self._scheduled = True
            self._reactor.call_later(max(DELAY_MS, self._rate.reserve(self._reactor.now_ms())), self._write)

    def write_now(self) -> None:
        """Proposes what is not stored yet, before this head's replica is replaced."""
        if not self._in_flight:
            self._write()

    def _write(self) -> None:
        self._scheduled = False
        if not self._replica.is_leader:
            return
        buffer = Buffer()
        for stream, unstored in self._unstored.items():
            for _, event in unstored:
                buffer.add(event)
            self._unstored[stream] = deque((each for each in unstored if each[0] != OBSERVED), UNSTORED_MAX)
        for stream, batch in buffer.take().items():
            batch.revision = self._revision
            batch.suspects = tuple(self._suspects) if stream == NODES else ()
            key = storage.key_of(stream, system.wall_time(), b"", self._revision)
            self._written = key if stream == NODES else self._written
            self._propose(KvPut(HISTORY, key, storage.encode_batch(batch)), stream)
        for key in self._retention.excess():
            self._propose(KvDelete(HISTORY, key), b"")
        self._server.wake()

    def _propose(self, command: AnyCommand, stream: bytes) -> None:
        self._in_flight += 1
        self._replica.propose(Request(b"", 0, encode_command(command)), partial(self._on_result, stream))

    def _on_result(self, stream: bytes, result: Result) -> None:
        self._in_flight -= 1
        if stream and not result.ok and result.code not in (Code.NOT_LEADER, Code.UNAVAILABLE):
            log.warning("a part of the history was not stored: %s", result.message)
            self._unstored[stream].clear()
        self._schedule()
