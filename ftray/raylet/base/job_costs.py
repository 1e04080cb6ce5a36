"""Adds up the costs that this node's owners report, and writes them to the history (`history/costs.py`).

Role: shell, under the reactor's lock. A changed account is written within `PERIOD_MS`, and when its job ends. Periodic
writes wait for the earlier ones, so none pile up while the GCS is away.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from ftray.base import system
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.task_reports import TaskReport
from ftray.gcs.client import GcsClient
from ftray.gcs.history.buffer import WriteRate
from ftray.gcs.history.costs import Account, account_key, accounts_by_job, cost_of, encode_account, prefix_of
from ftray.gcs.history.storage import VERSION
from ftray.gcs.state.namespaces import HISTORY
from ftray.gcs.state.tables import KvRecord, Record, Table, kv_key
from ftray.raylet.base.history import PacedWriter
from ftray.raylet.base.query_server import Query

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import GetJobCost


PERIOD_MS = 5_000.0
BURST = 4
DELAY_MS = 1_000.0
"""The first writes come sooner, so that a job which loses its node early still has a cost."""
ACCOUNTS_MAX = 2_000
"""A job that reports again after its account was dropped gets a second one, under another key."""


class JobCosts(PacedWriter):
    def __init__(self, reactor: Reactor, gcs: GcsClient) -> None:
        super().__init__(reactor, gcs, WriteRate(BURST, PERIOD_MS), DELAY_MS)
        self._accounts: dict[bytes, tuple[bytes, Account]] = {}
        """By job, the least recently changed first: the key and the account."""
        self._unwritten: dict[bytes, tuple[bytes, Account]] = {}

    def on_report(self, job_id: bytes, report: TaskReport) -> None:
        if not (job_id and (report.useful_us or report.repeated_us or report.waits)):
            return
        entry = self._accounts.pop(job_id, None)
        if entry is None:
            self._sequence += 1
            entry = account_key(job_id, system.wall_time(), self._gcs.node_id, self._sequence), Account(VERSION)
        self._accounts[job_id] = entry
        if len(self._accounts) > ACCOUNTS_MAX:
            oldest = next(iter(self._accounts))
            self.write(oldest)
            del self._accounts[oldest]
        account = entry[1]
        may_be_stored = account.is_worth_storing
        account.add(report.useful_us, report.repeated_us, report.waits, report.saved_us)
        if may_be_stored or account.is_worth_storing:
            self._unwritten[job_id] = entry
            self._schedule()

    def write(self, job_id: bytes) -> None:
        """Writes a job's changes now, ahead of this node's later commands."""
        if (entry := self._unwritten.pop(job_id, None)) is not None:
            self._put(entry[0], encode_account(entry[1]))

    def on_query(self, query: Query[GetJobCost]) -> None:
        job_id = bytes.fromhex(query.arguments.job_id)

        @query.later
        def reply(records: Mapping[bytes, Record]) -> None:
            stored = {each.key: each.value for each in records.values() if isinstance(each, KvRecord)}
            if (own := self._accounts.get(job_id)) is not None:
                stored[own[0]] = encode_account(own[1])  # Its last write may still be on its way.
            query.reply(cost_of(accounts_by_job(stored), [job_id.hex()]))

        prefix = kv_key(HISTORY, prefix_of(job_id))
        self._gcs.read_all(Table.KV, reply, lambda code, text: query.fail(text), prefix=prefix)

    def has_unwritten(self) -> bool:
        return bool(self._unwritten)

    def flush(self) -> None:
        for job_id in list(self._unwritten):
            self.write(job_id)
