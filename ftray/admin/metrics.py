"""Collects the metrics and the utilization samples of a whole cluster.

Role: shell. It keeps nothing: raylets hold all counts and samples, so every head's dashboard gives the same answer. A
head or node that does not answer is reported, and never fails the rest.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from statistics import fmean
from typing import Any

import msgspec

from ftray.admin.autoscaling import read_status
from ftray.admin.connection import ClusterConnection
from ftray.admin.metric_families import Family, build
from ftray.admin.task_rows import NodeTasks
from ftray.exceptions import GcsUnavailableError
from ftray.gcs.state.tables import NodeRecord, NodeState, Table
from ftray.wire.metrics import QUERY, SAMPLE_INTERVAL_S

TIMEOUT_S = 3.0
_TABLES = (Table.NODES, Table.JOBS, Table.ACTORS, Table.PLACEMENT_GROUPS)
_SINGLE_HEAD = {"role": "leader", "term": 0, "commit_index": 0, "applied_index": 0, "disk_full": False}


def collect(connection: ClusterConnection) -> list[Family]:
    """All metrics of the runtime and of applications."""
    try:
        tables, _ = connection.read_tables(_TABLES, TIMEOUT_S)
        autoscaler = read_status(connection, TIMEOUT_S)
    except GcsUnavailableError:
        return build(None, {}, {}, {})
    endpoints = {node.node_id.hex(): node.endpoint for node in _live(tables[Table.NODES].values())}
    serving, heads = connection.heads()
    asked = [(at, what) for at in endpoints.values() for what in (QUERY, "tasks")] + [(at, "heads") for at in heads]
    replies = dict(zip(asked, connection.query([(at, what, {}) for at, what in asked], TIMEOUT_S)))

    def answer(endpoint: str, what: str, kind: Any = Any) -> Any:
        reply = replies[endpoint, what]
        return None if reply.error else msgspec.json.decode(reply.payload, type=kind)

    return build(
        {table: list(records.values()) for table, records in tables.items()},
        {at: answer(at, "heads") for at in heads} or {serving: _SINGLE_HEAD},
        {node_id: answer(at, QUERY) for node_id, at in endpoints.items()},
        {node_id: tasks for node_id, at in endpoints.items() if (tasks := answer(at, "tasks", NodeTasks))},
        autoscaler,
    )


def utilization(connection: ClusterConnection, since_s: float = 0.0) -> dict[str, Any]:
    """The samples of each live node after the Unix time `since_s`, their sum, and the nodes that did not answer. All
    times are on the caller's clock. Raises GcsUnavailableError."""
    nodes = _live(connection.read_all(Table.NODES, cached=True).values())
    now_s = time.time()
    replies = connection.query([(x.endpoint, "utilization", {"window_s": now_s - since_s}) for x in nodes], TIMEOUT_S)
    rows: list[dict[str, Any]] = []
    unreachable = []
    for node, reply in zip(nodes, replies):
        if reply.error:
            unreachable.append({"node_id": node.node_id.hex(), "error": reply.error})
            continue
        samples = reply.json()["samples"]
        skew_s = samples[-1]["time_s"] - now_s
        samples = [each | {"time_s": each["time_s"] - skew_s} for each in samples]
        rows.append({"node_id": node.node_id.hex(), "hostname": node.hostname, "samples": samples})
    cluster = sum_samples(rows, now_s)
    return {"interval_s": SAMPLE_INTERVAL_S, "nodes": rows, "cluster": cluster, "unreachable": unreachable}


def sum_samples(nodes: Sequence[dict[str, Any]], now_s: float) -> list[dict[str, Any]]:
    """Sums the nodes' samples at each interval before `now_s`. A sample stands for the time since the one before it.

    Nodes on one machine share its CPU and memory, which count once.
    """
    times = [[sample["time_s"] for sample in node["samples"]] for node in nodes]
    sums = []
    for step in range(max(map(len, times), default=0) + 1):
        time_s = now_s - step * SAMPLE_INTERVAL_S
        parts = [
            node["samples"][min(bisect_left(at, time_s), len(at) - 1)] | {"hostname": node["hostname"]}
            for node, at in zip(nodes, times)
            if at[0] - SAMPLE_INTERVAL_S < time_s
        ]
        if not parts:
            break
        machines = {(part["hostname"], part["memory_total_bytes"]): part for part in parts}.values()
        total: dict[str, Any] = {"time_s": time_s, "cpu_percent": fmean(each["cpu_percent"] for each in machines)}
        total |= {name: sum(each[name] for each in machines) for name in ("memory_used_bytes", "memory_total_bytes")}
        total |= {name: sum(each[name] for each in parts) for name in ("store_used_bytes", "store_total_bytes")}
        for name in ("resources_used", "resources_total"):
            amounts: Counter[str] = Counter()
            for part in parts:
                amounts.update(part[name])
            total[name] = dict(amounts)
        sums.append(total)
    return sums[::-1]


def _live(nodes: Iterable[NodeRecord]) -> list[NodeRecord]:
    return [node for node in nodes if node.state is NodeState.ALIVE]
