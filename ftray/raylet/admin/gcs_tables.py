"""Reads the GCS for queries, as requests that `gather` can give up on.

Role: shell, under the reactor's lock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from ftray.base.wire.gather import Cancel, gather
from ftray.gcs.client import GcsClient, leaderless_note
from ftray.gcs.state.tables import Record, Table

GCS_WAIT_MS = 1_000

Tables = dict[Table, dict[bytes, Record]]


def read_records(gcs: GcsClient, table: Table, key: bytes, done: Callable[[Iterable[Record | None]], None]) -> Cancel:
    """Reads one record from the leader, or the whole table for an empty key. After an error, `done` gets none."""
    if key:
        handle = gcs.read(table, key, lambda record: done([record]), on_error=lambda code, text: done(()))
    else:
        handle = gcs.read_all(table, lambda rows: done(rows.values()), lambda code, text: done(()))
    return partial(gcs.cancel_read, handle)


def read_tables(gcs: GcsClient, tables: Sequence[Table], done: Callable[[Tables, dict[str, Any]], None]) -> None:
    """Reads from any head, also without a leader, and calls `done(tables, source)` once.

    It omits tables that take over `GCS_WAIT_MS`. `source` names the head, and says if it does not lead.
    """

    def read(table: Table, on_rows: Callable[[dict[bytes, Record]], None]) -> Cancel:
        return partial(gcs.cancel_read, gcs.read_all(table, on_rows, cached=True))

    def finish(found: Tables) -> None:
        note = {} if gcs.connected or not found else {"note": leaderless_note(gcs)}
        done(found, {"head": gcs.served_by, "leads": gcs.connected, **note})

    gather(gcs.reactor, {table: partial(read, table) for table in tables if gcs.served_by}, GCS_WAIT_MS, finish)
