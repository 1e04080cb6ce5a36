"""Delivers warnings to the drivers of jobs on any node, and tells owners which of their objects this node has spilled.

Role: shell, under the reactor's lock. A driver leaves out repeated warnings. Only an owner knows why an object is kept
(`tasks/kept_results.py`), so it words the hint about spilling. Owners are told each time that a part of the store's
capacity has gone to disk, so a store that does not spill sends nothing.

Rejected: sending a warning as worker output (a driver may have turned that off, and each node would send its own copy).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from ftray.base.ids import object_id_of
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.wait_queries import Notice, Spilled
from ftray.gcs.state.tables import JobRecord, Record, Table
from ftray.raylet.admin.node_calls import NodeCalls
from ftray.raylet.admin.parts import NodeParts
from ftray.raylet.base.worker_queries import Reply

BATCH_SHARE = 0.25
BATCH_OBJECTS_MAX = 10_000
OWNERS_MAX = 4
"""Of each batch, only the owners with the most bytes are told."""
REPLY_MS = 60_000.0
NOTICE_KIND = "spilled"


class Delivery(NodeQuery[dict[str, str]]):
    """Passes one of two queries to the node of a driver or worker. The answer is empty."""

    what = "notice"
    worker_id: bytes
    notice: Notice | None = None
    spilled: Spilled | None = None


class DriverNotices:
    def __init__(self, node: NodeParts, calls: NodeCalls) -> None:
        self._node = node
        self._calls = calls
        self._batch: dict[bytes, dict[bytes, int]] = {}
        """The sizes of the spilled objects, by owner."""
        self._batch_bytes = 0
        self._batch_objects = 0
        calls.serve(Delivery, self._deliver)

    def send(self, job_id: bytes, notice: Notice) -> None:
        def on_job(job: Record | None) -> None:
            if isinstance(job, JobRecord):
                self._calls.call(job.node_id, Delivery(job.driver_worker_id, notice))

        self._node.gcs.read(Table.JOBS, job_id, on_job, on_error=lambda code, text: None, cached=True)

    def on_spilled(self, object_id: bytes, size_bytes: int) -> None:
        owner = self._node.store.table.owner_of_primary(object_id)
        if owner is None or not self._node.reactor.config.hint_at_kept_results:
            return
        self._batch.setdefault(owner, {})[object_id_of(object_id)] = size_bytes
        self._batch_bytes += size_bytes
        self._batch_objects += 1
        capacity_bytes = self._node.store.table.capacity_bytes
        if self._batch_bytes >= BATCH_SHARE * capacity_bytes or self._batch_objects >= BATCH_OBJECTS_MAX:
            self._send_batch(capacity_bytes)

    def _send_batch(self, capacity_bytes: int) -> None:
        largest = sorted(self._batch.items(), key=lambda item: -sum(item[1].values()))[:OWNERS_MAX]
        self._batch = {}
        self._batch_bytes = self._batch_objects = 0
        for owner, sizes in largest:
            delivery = Delivery(owner, spilled=Spilled(list(sizes), self._node.info.node_id, capacity_bytes))
            self._calls.call(self._node.store.home_of(owner) or self._node.info.node_id, delivery)

    def _deliver(self, delivery: Delivery, done: Callable[[dict[str, str]], None]) -> None:
        client = self._node.clients.by_id.get(delivery.worker_id)
        if client is not None and (query := delivery.notice or delivery.spilled) is not None:
            self._node.queries.ask([client], query, REPLY_MS, partial(self._on_replies, client.job_id))
        done({})

    def _on_replies(self, job_id: bytes, replies: list[Reply[dict[str, str]]]) -> None:
        with suppress(ValueError):
            if hint := (replies[0].answer or {}).get("hint"):
                self.send(job_id, Notice(hint, NOTICE_KIND, [NOTICE_KIND]))
