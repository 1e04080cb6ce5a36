"""The GCS records that the holder of a viewer token may read, and what is removed from them.

Role: pure. Rule: a table or namespace that is not listed is refused.

The classes of the values belong to higher layers, so they are edited here as plain data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec import msgpack
from msgspec.structs import replace

from ftray.gcs.state.namespaces import (
    AUTOSCALER,
    AUTOSCALER_SPEC_KEY,
    CLUSTER,
    DASHBOARDS,
    HISTORY,
    JOB_LOG_TAILS,
    JOB_SUBMISSIONS,
)
from ftray.gcs.state.tables import Change, KvRecord, Table, kv_key
from ftray.runtime_env import for_viewers
from ftray.wire.head_messages import GcsRead

TABLES = (Table.NODES, Table.JOBS, Table.ACTORS, Table.WORKER_FAILURES, Table.PLACEMENT_GROUPS)


def _whole(record: KvRecord) -> bytes:
    return record.value


def _without_variables(record: KvRecord) -> bytes:
    """For the records of `admin/job_records.py`, of which only the submission has the environment."""
    if record.key.partition(b"\0")[2] != b"s":
        return record.value
    submission = msgpack.decode(record.value)
    request = submission["request"]
    request["runtime_env"] = for_viewers(request.get("runtime_env") or {})
    return msgpack.encode(submission)


def _without_provider_settings(record: KvRecord) -> bytes:
    """For `autoscaler.records.StoredSpec`, whose pod templates and set-up commands may hold secrets."""
    spec = msgpack.decode(record.value[1:])["spec"]
    shown = {name: spec[name] for name in ("name", "provider", "max_nodes")}
    return record.value[:1] + msgpack.encode({"spec": {**shown, "node_types": []}})


KEYS: dict[bytes, Callable[[KvRecord], bytes]] = {
    kv_key(AUTOSCALER, AUTOSCALER_SPEC_KEY): _without_provider_settings,
    kv_key(CLUSTER, b"id"): _whole,
    kv_key(DASHBOARDS, b""): _whole,
    kv_key(HISTORY, b""): _whole,
    kv_key(JOB_LOG_TAILS, b""): _whole,
    kv_key(JOB_SUBMISSIONS, b""): _without_variables,
}
"""The prefixes of the readable keys, each with the function that gives the value to show."""


def may_read(read: GcsRead) -> bool:
    return read.table in TABLES or (read.table == Table.KV and read.key.startswith(tuple(KEYS)))


def shown(rows: Iterable[Change]) -> list[Change]:
    """The rows as a viewer gets them. A value in an unknown format is left out."""
    found = []
    for row in rows:
        if isinstance(row.record, KvRecord):
            try:
                (value_of,) = (each for prefix, each in KEYS.items() if row.key.startswith(prefix))
                row = replace(row, record=replace(row.record, value=value_of(row.record)))
            except (ValueError, LookupError, TypeError, AttributeError):
                continue
        found.append(row)
    return found
