"""Tells owners which of their objects this node has spilled, and passes their hint on to the driver.

Role: shell, under the reactor's lock. Only an owner knows why an object is kept (`tasks/kept_results.py`). Owners
are told each time that a part of the store's capacity has gone to disk, so a store that does not spill sends nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ftray.base.ids import object_id_of
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.wait_queries import Notice, Spilled
from ftray.raylet.admin.driver_notices import DriverNotices
from ftray.raylet.admin.node_calls import NodeCalls
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.worker_queries import Reply, WorkerQueries
from ftray.raylet.objects.store_service import StoreService

BATCH_SHARE = 0.25
BATCH_OBJECTS_MAX = 10_000
OWNERS_MAX = 4
"""Of each batch, only the owners with the most bytes are told."""
REPLY_MS = 60_000.0
NOTICE_KIND = "spilled"


class SpilledForOwner(NodeQuery[dict[str, str]]):
    """Passes the fields of `Spilled` to the node of the objects' owner. The answer is empty."""

    what = "spilled"
    owner: bytes
    object_ids: list[bytes]
    node_id: bytes
    capacity_bytes: int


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
        calls.serve(SpilledForOwner, self._tell_owner)

    def on_spilled(self, object_id: bytes, size_bytes: int) -> None:
        owner = self._store.table.owner_of_primary(object_id)
        if owner is None:
            return
        self._batch.setdefault(owner, {})[object_id_of(object_id)] = size_bytes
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
            spilled = SpilledForOwner(owner, list(sizes), self._node_id, capacity_bytes)
            self._calls.call(self._store.home_of(owner) or self._node_id, spilled)

    def _tell_owner(self, spilled: SpilledForOwner, done: Callable[[dict[str, str]], None]) -> None:
        owner = self._clients.by_id.get(spilled.owner)
        if owner is not None:
            on_replies = partial(self._on_replies, owner.job_id)
            query = Spilled(spilled.owner, spilled.object_ids, spilled.node_id, spilled.capacity_bytes)
            self._queries.ask([owner], query, REPLY_MS, on_replies)
        done({})

    def _on_replies(self, job_id: bytes, replies: list[Reply[dict[str, str]]]) -> None:
        try:
            hint = (replies[0].answer or {}).get("hint")
        except ValueError:
            return
        if hint:
            self._notices.send(job_id, Notice(hint, NOTICE_KIND, [NOTICE_KIND]))
