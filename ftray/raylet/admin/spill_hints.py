"""Tells owners which of their objects this node has spilled, and passes their hint on to the driver.

Role: shell, under the reactor's lock. Only an owner knows why an object is kept (`tasks/kept_results.py`). Owners
are told each time that a part of the store's capacity has gone to disk, so a store that does not spill sends nothing.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import msgspec

from ftray.raylet.admin.driver_notices import DriverNotices
from ftray.raylet.admin.node_calls import Done, NodeCalls
from ftray.raylet.admin.worker_queries import Reply, WorkerQueries
from ftray.raylet.base.clients import Clients
from ftray.raylet.objects.store_service import StoreService
from ftray.waits.notices import SPILLED_QUERY, Notice, Spilled

BATCH_SHARE = 0.25
BATCH_OBJECTS_MAX = 10_000
OWNERS_MAX = 4
"""Of each batch, only the owners with the most bytes are told."""
REPLY_MS = 60_000.0


class SpillHints:
    def __init__(
        self,
        node_id: bytes,
        clients: Clients,
        store: StoreService,
        queries: WorkerQueries,
        calls: NodeCalls,
        notices: DriverNotices,
    ) -> None:
        self._node_id = node_id
        self._clients = clients
        self._store = store
        self._queries = queries
        self._calls = calls
        self._notices = notices
        self._batch: dict[bytes, dict[bytes, int]] = {}
        """The sizes of the spilled objects, by owner."""
        self._batch_bytes = 0
        self._batch_objects = 0
        calls.serve(SPILLED_QUERY, Spilled, self._tell_owner)

    def on_spilled(self, object_id: bytes, size_bytes: int) -> None:
        owner = self._store.table.owner_of_primary(object_id)
        if owner is None:
            return
        self._batch.setdefault(owner, {})[object_id] = size_bytes
        self._batch_bytes += size_bytes
        self._batch_objects += 1
        capacity_bytes = self._store.table.capacity_bytes
        if self._batch_bytes >= BATCH_SHARE * capacity_bytes or self._batch_objects >= BATCH_OBJECTS_MAX:
            self._send_batch(capacity_bytes)

    def _send_batch(self, capacity_bytes: int) -> None:
        largest = sorted(self._batch.items(), key=lambda item: -sum(item[1].values()))[:OWNERS_MAX]
        self._batch = {}
        self._batch_bytes = self._batch_objects = 0
        for owner, sizes in largest:
            spilled = Spilled(owner, list(sizes), self._node_id, capacity_bytes)
            self._calls.call(self._store.home_of(owner) or self._node_id, SPILLED_QUERY, spilled)

    def _tell_owner(self, spilled: Spilled, done: Done) -> None:
        owner = self._clients.by_id.get(spilled.owner)
        if owner is not None and owner.explains_waits:
            on_replies = partial(self._on_replies, owner.job_id)
            self._queries.ask([owner], SPILLED_QUERY, msgspec.to_builtins(spilled), REPLY_MS, on_replies)
        done(b"{}")

    def _on_replies(self, job_id: bytes, replies: list[Reply]) -> None:
        with suppress(msgspec.DecodeError):
            if hint := msgspec.json.decode(replies[0].payload or b"", type=dict[str, str]).get("hint"):
                self._notices.send(job_id, Notice(hint, SPILLED_QUERY, [SPILLED_QUERY]))
