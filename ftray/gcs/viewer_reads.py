"""The GCS records that the holder of a viewer token may read, and what is removed from them.

Role: pure. Rules: a table or namespace that is not listed is refused. Free text is masked (`masking.py`).

The classes of the values belong to higher layers, so they are edited here as plain data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from ftray.base.masking import Mask, values_to_hide
from ftray.base.wire.head_messages import GcsRead
from ftray.gcs.history.storage import COSTS, EVENT_STREAMS, TASKS, VALUES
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

TABLES = (Table.NODES, Table.JOBS, Table.ACTORS, Table.WORKER_FAILURES, Table.PLACEMENT_GROUPS)


def _whole(record: KvRecord) -> bytes:
    return record.value


def _decoded(record: KvRecord) -> Any:
    return msgpack.decode(record.value)


def _is_submission(record: KvRecord) -> bool:
    return record.namespace == JOB_SUBMISSIONS and record.key.partition(b"\0")[2] == b"s"


def _is_outcome(record: KvRecord) -> bool:
    return record.namespace == JOB_SUBMISSIONS and record.key.partition(b"\0")[2].startswith(b"o")


def _without_variables(record: KvRecord) -> Any:
    """For the records of `admin/job_records.py`. A submission has the environment, and an outcome has output."""
    if not _is_submission(record):
        return _decoded(record) if _is_outcome(record) else record.value
    submission = msgpack.decode(record.value)
    request = submission["request"]
    request["runtime_env"] = for_viewers(request.get("runtime_env") or {})
    return submission


def _without_provider_settings(record: KvRecord) -> bytes:
    """For `autoscaler.records.StoredSpec`, whose pod templates and set-up commands may hold secrets."""
    spec = msgpack.decode(record.value[1:])["spec"]
    shown = {name: spec[name] for name in ("name", "provider", "max_nodes")}
    return record.value[:1] + msgpack.encode({"spec": {**shown, "node_types": []}})


KEYS: dict[bytes, Callable[[KvRecord], Any]] = {
    kv_key(AUTOSCALER, AUTOSCALER_SPEC_KEY): _without_provider_settings,
    kv_key(CLUSTER, b"id"): _whole,
    kv_key(DASHBOARDS, b""): _whole,
    **{kv_key(HISTORY, stream): _decoded for stream in (*EVENT_STREAMS, TASKS)},
    kv_key(HISTORY, COSTS): _whole,
    kv_key(JOB_LOG_TAILS, b""): _decoded,
    kv_key(JOB_SUBMISSIONS, b""): _without_variables,
}
"""The prefixes of the readable keys, each with the function that gives the value to show: as bytes, or as
plain data if it has text to mask."""


def may_read(read: GcsRead) -> bool:
    return read.table in TABLES or (read.table == Table.KV and read.key.startswith(tuple(KEYS)))


def shown(rows: Iterable[Change], mask: Mask) -> list[Change]:
    """The rows as a viewer gets them. A value in an unknown format is left out."""
    found = []
    contents: list[Any] = []
    for row in rows:
        content: Any = row.record
        if isinstance(row.record, KvRecord):
            try:
                (value_of,) = (each for prefix, each in KEYS.items() if row.key.startswith(prefix))
                content = value_of(row.record)
            except ValueError, LookupError, TypeError, AttributeError:
                continue
        found.append(row)
        contents.append(content)
    return [_with_content(row, content) for row, content in zip(found, mask.fields(contents))]


def _with_content(row: Change, content: Any) -> Change:
    if not isinstance(row.record, KvRecord):
        return replace(row, record=content)
    value = content if isinstance(content, bytes) else msgpack.encode(content)
    return replace(row, record=replace(row.record, value=value))


def hidden_values(records: Iterable[KvRecord]) -> set[bytes]:
    """The values of `env_vars`: those of all submitted jobs, and those that nodes have reported."""
    listing = (x for x in records if _is_submission(x) or (x.namespace == HISTORY and x.key.startswith(VALUES)))
    return {value for record in listing for value in _values_in(record)}


def output_without_node_values(records: Sequence[KvRecord]) -> list[KvRecord]:
    """Masked copies of those log tails and outcomes of jobs that have a value which only a node has reported."""
    values = hidden_values(records) - hidden_values(filter(_is_submission, records))
    outputs = (x for x in records if x.namespace == JOB_LOG_TAILS or _is_outcome(x))
    mask = Mask(values)
    return [
        replace(record, value=msgpack.encode(mask.fields(_decoded(record))))
        for record in outputs
        if any(value in record.value for value in values)
    ]


def _values_in(record: KvRecord) -> Iterable[bytes]:
    try:
        if record.namespace == HISTORY:
            return msgpack.decode(record.value, type=list[bytes])
        return values_to_hide(msgpack.decode(record.value)["request"]["runtime_env"]["env_vars"])
    except ValueError, LookupError, TypeError, AttributeError:
        return ()
