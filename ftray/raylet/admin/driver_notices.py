"""Delivers a warning to the driver of a job, on any node. The driver leaves out repeats (`waits/notices.py`).

Role: shell, under the reactor's lock.

Rejected: sending it as worker output (a driver may have turned that off, and each node would send its own copy).
"""

from __future__ import annotations

from collections.abc import Callable

from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.wait_queries import Notice
from ftray.gcs.client import GcsClient
from ftray.gcs.state.tables import JobRecord, Record, Table
from ftray.raylet.admin.node_calls import NodeCalls
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.worker_queries import WorkerQueries

REPLY_MS = 1_000.0


class Delivery(NodeQuery[dict[str, str]]):
    """Passes a notice to the node of its driver. The answer is empty."""

    what = "notice"
    driver_id: bytes
    notice: Notice


class DriverNotices:
    def __init__(self, gcs: GcsClient, clients: Clients, queries: WorkerQueries, calls: NodeCalls) -> None:
        self._gcs = gcs
        self._clients = clients
        self._queries = queries
        self._calls = calls
        calls.serve(Delivery, self._deliver)

    def send(self, job_id: bytes, notice: Notice) -> None:
        def on_job(job: Record | None) -> None:
            if isinstance(job, JobRecord):
                self._calls.call(job.node_id, Delivery(job.driver_worker_id, notice))

        self._gcs.read(Table.JOBS, job_id, on_job, on_error=lambda code, text: None, cached=True)

    def _deliver(self, delivery: Delivery, done: Callable[[dict[str, str]], None]) -> None:
        driver = self._clients.by_id.get(delivery.driver_id)
        if driver is not None:
            self._queries.ask([driver], delivery.notice, REPLY_MS, lambda replies: None)
        done({})
