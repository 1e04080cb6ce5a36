"""Collects the metrics and the utilization samples of a whole cluster.

Role: shell. It keeps nothing: raylets hold all counts and samples, so every head's dashboard gives the same answer. A
head or node that does not answer is reported, and never fails the rest.
"""

from __future__ import annotations

import base64
import math
import time
from bisect import bisect_left
from collections.abc import Sequence
from operator import itemgetter
from typing import Any, NamedTuple

from ftray.base.wire.head_queries import GetHeadStatus
from ftray.base.wire.metrics import NODE_FIELDS, PACKED, SAMPLE_INTERVAL_S, SAMPLES_KEPT, Sample
from ftray.base.wire.node_queries import GetMetrics, GetUtilization, ListTasks
from ftray.base.wire.queries import NodeQuery
from ftray.exceptions import GcsUnavailableError
from ftray.gcs.state.tables import NodeRecord, Table
from ftray.operations.admin.archive import ArchiveReader
from ftray.operations.admin.autoscaling import read_status
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.metric_families import Family, build
from ftray.operations.admin.nodes import ClusterView, live_nodes

TIMEOUT_S = 3.0
SAMPLES_SUMMED_MAX, POINTS_MIN = 30_000, 30
"""A large cluster's plots have fewer points, so that about this many samples are read."""
_TABLES = (Table.NODES, Table.JOBS, Table.ACTORS, Table.PLACEMENT_GROUPS)
_SINGLE_HEAD = {"role": "leader", "term": 0, "commit_index": 0, "applied_index": 0, "disk_full": False}


def collect(connection: ClusterConnection) -> list[Family]:
    """All metrics of the runtime and of applications."""
    try:
        tables, _ = connection.read_tables(_TABLES, TIMEOUT_S)
        autoscaler = read_status(connection, TIMEOUT_S)
    except GcsUnavailableError:
        return build(None, {}, {}, {})
    endpoints = {node.node_id.hex(): node.endpoint for node in live_nodes(tables[Table.NODES].values())}
    serving, heads = connection.heads()
    of_nodes: tuple[NodeQuery[Any], ...] = (GetMetrics(), ListTasks())
    asked = [(at, query) for at in endpoints.values() for query in of_nodes]
    asked += [(at, GetHeadStatus()) for at in heads]
    replies = {(at, query.what): reply for (at, query), reply in zip(asked, connection.ask(asked, TIMEOUT_S))}

    def answer[A](endpoint: str, kind: type[NodeQuery[A]]) -> A | None:
        reply = replies[endpoint, kind.what]
        return None if reply.error else kind.decode_answer(reply.payload or b"")

    return build(
        {table: list(records.values()) for table, records in tables.items()},
        {at: answer(at, GetHeadStatus) for at in heads} or {serving: _SINGLE_HEAD},
        {node_id: answer(at, GetMetrics) for node_id, at in endpoints.items()},
        {node_id: tasks for node_id, at in endpoints.items() if (tasks := answer(at, ListTasks))},
        autoscaler,
    )


class NodeSamples(NamedTuple):
    hostname: str
    samples: Sequence[Sequence[float]]
    """With the fields of `Sample`, oldest first, and on the node's clock."""
    last_s: float
    """The time of the last one on the caller's clock."""

    @classmethod
    def of(cls, node: NodeRecord, packed: bytes, last_s: float) -> NodeSamples:
        return cls(node.hostname, list(PACKED.iter_unpack(packed)), last_s)

    def row(self, index: int) -> dict[str, Any]:
        time_s, *rest = self.samples[index]
        return Sample(time_s - self.samples[-1][0] + self.last_s, *rest).row()


def utilization(connection: ClusterConnection, window_s: float = math.inf, node_id: str = "") -> dict[str, Any]:
    """The `samples` of the last `window_s`, for the cluster or the first node whose id starts with `node_id`; the
    `latest` of each node that has answered; and the `unanswered` ones. The heads' copies stand in for those and for the
    dead. All times are on the caller's clock. Raises GcsUnavailableError."""
    records = connection.read_all(Table.NODES, cached=True).values()
    nodes = {each.node_id.hex(): each for each in records if each.node_id.hex().startswith(node_id)}
    live = live_nodes(nodes.values())
    window_s = min(window_s, SAMPLES_KEPT * SAMPLE_INTERVAL_S * 1.25)  # A tick may come late for each sample.
    points = max(POINTS_MIN, SAMPLES_SUMMED_MAX // max(len(live), 1))
    stride = math.ceil(window_s / SAMPLE_INTERVAL_S / points) or 1
    now_s = time.time()
    view = ClusterView(connection, TIMEOUT_S, live)
    series = {
        node.node_id.hex(): NodeSamples.of(node, base64.b64decode(answer["packed"]), now_s)
        for node, answer in view.ask(GetUtilization(window_s, stride))
    }
    unanswered = [{"node_id": row["node_id"], "error": row["error"]} for row in view.unanswered]
    latest = {key: each.row(-1) for key, each in series.items()}
    archive = ArchiveReader(connection, records, [nodes[each["node_id"]].endpoint for each in unanswered])
    for key, copy in archive.samples([x for x in nodes if x not in series], window_s, stride).items():
        series[key] = NodeSamples.of(nodes[key], copy.samples, time.time() - copy.age_s)
    if node_id:
        samples = [each.row(index) for each in [*series.values()][:1] for index in range(len(each.samples))]
    else:
        samples = sum_samples([*series.values()], now_s, stride * SAMPLE_INTERVAL_S, window_s)
    return {"samples": samples, "latest": latest, "unanswered": unanswered, "now_s": now_s}


def sum_samples(nodes: Sequence[NodeSamples], now_s: float, step_s: float, window_s: float) -> list[dict[str, Any]]:
    """Sums the nodes' samples at each step before `now_s`. A sample stands for the time since the one before it, and a
    dead node's last also for the step after it, which never includes the present.

    Nodes on one machine share its CPU, memory, disk, network and GPUs, which count once.
    """
    grid = [now_s - step * step_s for step in range(int(window_s / step_s) + 2)][::-1]
    parts: list[list[Sequence[float]]] = [[] for _ in grid]
    machines: list[dict[tuple[str, float], Sequence[float]]] = [{} for _ in grid]
    for hostname, samples, last_s in sorted(nodes, key=itemgetter(2)):
        skew_s = samples[-1][0] - last_s
        last = len(samples) - 1
        times = [sample[0] - skew_s for sample in samples]
        machine = hostname, Sample(*samples[-1]).memory_total_bytes
        end = len(grid) if last_s >= now_s else min(bisect_left(grid, last_s + step_s), len(grid) - 1)
        for index in range(bisect_left(grid, times[0] - step_s), end):
            machines[index][machine] = sample = samples[min(bisect_left(times, grid[index]), last)]
            parts[index].append(sample)
    rows = []
    for time_s, part, shared in zip(grid, parts, machines):
        if part:
            _, cpu, *sums = map(sum, [*zip(*shared.values())][:NODE_FIELDS])
            rows.append(Sample(time_s, cpu / len(shared), *sums, *map(sum, [*zip(*part)][NODE_FIELDS:])).row())
    return rows
