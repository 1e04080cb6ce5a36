"""Writes the history that this node and its drivers and workers record to the GCS.

Role: shell, under the reactor's lock. Writes are rate-limited for the whole node, and wait for the previous one. So
while the GCS is away, events collect in a bounded buffer.

Rule: an owner that is killed, for example by `ftray.kill`, cannot report how its losses end. Its node does that.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import Counter
from typing import TYPE_CHECKING

from ftray.base import system
from ftray.base.ids import short
from ftray.base.wire.reactor import Reactor
from ftray.gcs.client import GcsClient
from ftray.gcs.history.buffer import Buffer, WriteRate
from ftray.gcs.history.events import COUNTED, LOST, RELEASED, Event, node_fault
from ftray.gcs.history.storage import decode_batch, encode_batch, key_of
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.namespaces import HISTORY
from ftray.gcs.state.tables import Result
from ftray.raylet.base.query_server import Query

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import AddToHistory

log = logging.getLogger("ftray.raylet")

DELAY_MS = 50.0
BURST = 10
PERIOD_MS = 2_000.0
_RELEASES = {each.subject: kind for kind, each in COUNTED.items() if each.effect == RELEASED}


class PacedWriter(ABC):
    """Writes to the history at a limited rate, and only after its earlier writes have ended."""

    def __init__(self, reactor: Reactor, gcs: GcsClient, rate: WriteRate, delay_ms: float) -> None:
        self._reactor = reactor
        self._gcs = gcs
        self._rate = rate
        self._delay_ms = delay_ms
        self._scheduled = False
        self._sequence = self._in_flight = 0

    @abstractmethod
    def has_unwritten(self) -> bool: ...

    @abstractmethod
    def flush(self) -> None:
        """Writes now, ahead of this node's later commands."""

    def _put(self, key: bytes, value: bytes) -> None:
        self._in_flight += 1
        self._gcs.command(KvPut(HISTORY, key, value), self._on_written)

    def _schedule(self) -> None:
        if self.has_unwritten() and not self._scheduled and not self._in_flight:
            self._scheduled = True
            self._reactor.call_later(max(self._delay_ms, self._rate.reserve(self._reactor.now_ms())), self._on_due)

    def _on_due(self) -> None:
        self._scheduled = False
        self.flush()

    def _on_written(self, result: Result) -> None:
        self._in_flight -= 1
        if not result.ok:
            log.info("a part of the history was not stored: %s", result.message)
        self._schedule()


class HistoryWriter(PacedWriter):
    def __init__(self, reactor: Reactor, gcs: GcsClient) -> None:
        super().__init__(reactor, gcs, WriteRate(BURST, PERIOD_MS), DELAY_MS)
        self._buffer = Buffer()
        self._open: dict[bytes, Counter[tuple[str, str, bytes]]] = {}
        """By owner: its losses without an outcome, by subject, fault and job."""

    def record(self, event: Event) -> None:
        self._buffer.add(event)
        self._schedule()

    def on_batch(self, payload: bytes | bytearray) -> None:
        """A driver or worker has sent what it recorded."""
        batch = decode_batch(payload)
        for event in batch.events:
            if event.kind == "job_failed" and event.error is not None:
                log.error("%s\n%s", event.message, event.error.traceback.rstrip())
            elif (counted := COUNTED.get(event.kind)) is not None:
                change = event.count if counted.effect == LOST else -event.count
                losses = self._open.setdefault(event.worker_id, Counter())
                key = counted.subject, event.fault, event.job_id
                losses[key] += change
                if not losses[key]:
                    del losses[key]
                if not losses:
                    del self._open[event.worker_id]
        self._buffer.add_batch(batch)
        self._schedule()

    def on_owner_gone(self, worker_id: bytes) -> None:
        for (subject, fault, job_id), count in self._open.pop(worker_id, Counter()).items():
            if count > 0:
                ids = self._gcs.node_id, worker_id, job_id
                self.record(Event(system.wall_time(), _RELEASES[subject], "", fault, *ids, count=count))

    def on_query(self, query: Query[AddToHistory]) -> None:
        self.on_batch(query.arguments.batch)
        query.reply(None)

    def on_fenced(self, incarnation: int) -> None:
        node_id = self._gcs.node_id
        message = f"node {short(node_id)} was fenced: it has learned that it was declared dead, and ended its work"
        self.record(Event(system.wall_time(), "node_fenced", message, node_fault(node_id, incarnation), node_id))

    def has_unwritten(self) -> bool:
        return bool(self._buffer)

    def flush(self) -> None:
        for stream, batch in self._buffer.take().items():
            self._sequence += 1
            self._put(key_of(stream, system.wall_time(), self._gcs.node_id, self._sequence), encode_batch(batch))
