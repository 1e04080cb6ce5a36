"""Builds the cluster's metrics from the GCS's tables and the replies of heads and nodes.

Role: logic. `docs/reference/metrics.md` lists the metrics.

Rule: the result is valid for Prometheus whatever applications have recorded. Names are made valid, and a series that
would repeat or contradict an earlier one is left out and counted. The runtime's own series come first.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ftray.base.wire.metrics import Descriptor, Kind, Labels
from ftray.base.wire.node_queries import NodeTasks
from ftray.base.wire.placement import is_driver_node
from ftray.base.wire.task_reports import (
    ENDED_STATES,
    PENDING_ARGS_AVAIL,
    PENDING_NODE_ASSIGNMENT,
    RUNNING,
    SUBMITTED_TO_WORKER,
)
from ftray.gcs.state import submissions
from ftray.gcs.state.lifecycle import PARKED
from ftray.gcs.state.tables import ActorState, GroupState, JobState, Table
from ftray.operations.admin import task_rows

PREFIX = "ftray_"
RESERVED_LABELS = ("node_id", "worker_id", "le", "quantile")
_SUFFIXES = {"counter": ("_total",), "gauge": ("",), "histogram": ("", "_bucket", "_count", "_sum")}
_INVALID = re.compile(r"[^a-zA-Z0-9_]")
_Rows = list[tuple[Descriptor, Labels, list[float], str]]

_NODE_METRICS: tuple[tuple[str, Kind, str, str], ...] = (
    ("cpu_percent", "gauge", "utilization.cpu_percent", "CPU utilization of the node's machine, from 0 to 100."),
    ("memory_used_bytes", "gauge", "utilization.memory_used_bytes", "Memory in use under the tightest limit."),
    ("memory_limit_bytes", "gauge", "utilization.memory_total_bytes", "The node's tightest memory limit."),
    ("object_store_used_bytes", "gauge", "store.used_bytes", "Memory in use in the object store."),
    ("object_store_pinned_bytes", "gauge", "store.pinned_bytes", "Memory in the object store that cannot be evicted."),
    ("object_store_capacity_bytes", "gauge", "store.capacity_bytes", "The size of the object store."),
    ("object_store_objects", "gauge", "store.objects", "Objects in the object store."),
    ("object_store_evictions", "counter", "store.evicted_total", "Copies evicted from the object store."),
    ("object_store_waiting_creations", "gauge", "store.waiting_creations", "New objects that wait for space."),
    ("spill_file_bytes", "gauge", "store.spill_file_bytes", "The size of the spill files."),
    ("spilled_bytes", "counter", "store.spilled_bytes_total", "Bytes written to spill files."),
    ("restored_bytes", "counter", "store.restored_bytes_total", "Bytes restored from spill files."),
    ("transfers_outgoing", "gauge", "transfers.sending", "Objects being sent to other nodes."),
    ("transfers_incoming", "gauge", "transfers.fetching", "Objects being fetched from other nodes."),
    ("transfer_sent_bytes", "counter", "transfers.sent_bytes_total", "Bytes of objects sent to other nodes."),
    ("drivers", "gauge", "drivers", "Connected drivers."),
    ("oom_kills", "counter", "oom_kills", "Workers killed for lack of memory."),
    ("certificate_expiry_timestamp_seconds", "gauge", "certificate.end_s", "When its TLS certificate or CA ends."),
    ("resources", "gauge", "resources_total:resource", "The node's logical resources."),
    ("resources_available", "gauge", "resources_available:resource", "Logical resources that nothing holds."),
    ("workers", "gauge", "workers:state", "Worker processes."),
)
"""Name, kind, the path in a node's reply (with `:label` if it leads to a mapping), and description."""
_TASKS_ENDED = Descriptor("node_tasks_ended", "counter", "Ended tasks and actor calls of the node's processes.")


@dataclass
class Family:
    """A metric with its full name (a counter's without `_total`), and the values of each series as in `Series`."""

    metric: Descriptor
    series: dict[Labels, list[float]] = field(default_factory=dict)


class Families:
    def __init__(self) -> None:
        self._by_name: dict[str, Family] = {}
        """The families, by each name that their samples take."""
        self._sealed: set[str] = set()
        self.all: list[Family] = []

    def add(self, metric: Descriptor, labels: Mapping[str, str], values: list[float]) -> bool:
        """False if the series conflicts with an earlier one."""
        name = PREFIX + metric.name.replace(":", "_")
        name = name.removesuffix("_total") if metric.kind == "counter" else name
        names = [name + suffix for suffix in _SUFFIXES[metric.kind]]
        family = self._by_name.get(names[0])
        if not any(each in self._by_name for each in names):
            family = Family(metric._replace(name=name))
            self._by_name |= dict.fromkeys(names, family)
            self.all.append(family)
        key = tuple(sorted((key, value) for key, value in labels.items() if value))  # An empty label is an absent one.
        if family is None or names[0] in self._sealed or key in family.series:
            return False
        if family.metric._replace(description="") != metric._replace(name=name, description=""):
            return False
        family.series[key] = values
        return True

    def gauge(self, name: str, description: str, value: float, **labels: str) -> None:
        self.add(Descriptor(name, "gauge", description), labels, [value])

    def seal(self) -> None:
        """Refuses further series for the metrics so far."""
        self._sealed = set(self._by_name)


def build(
    tables: Mapping[Table, Sequence[Any]] | None,
    heads: Mapping[str, Mapping[str, Any] | None],
    nodes: Mapping[str, Mapping[str, Any] | None],
    tasks: Mapping[str, NodeTasks],
    autoscaler: Mapping[str, Any] | None = None,
) -> list[Family]:
    """`tables` has the records of the GCS. `heads` (by endpoint), `nodes` and `tasks` (by node id) have the replies.
    None stands for one that did not answer."""
    families = Families()
    families.gauge("cluster_gcs_up", "1 if a head has served the cluster's tables.", tables is not None)
    if tables is not None:
        _add_tables(families, tables)
        _add_tasks(families, tasks)
    _add_heads(families, heads)
    if autoscaler is not None:
        _add_autoscaler(families, autoscaler)
    for node_id, reply in nodes.items():
        families.gauge("node_up", "1 if this live node has answered.", reply is not None, node_id=node_id)
    replies = {node_id: reply for node_id, reply in sorted(nodes.items()) if reply is not None}
    for node_id, reply in replies.items():
        _add_node(families, node_id, reply)
    conflicts = [0.0]
    description = "Series of applications that are left out, because their name has another type or other boundaries."
    families.add(Descriptor("cluster_conflicting_series", "gauge", description), {}, conflicts)
    families.seal()
    for node_id, reply in replies.items():
        for metric, tags, values, worker_id in msgspec.convert(reply["application"], _Rows, strict=False):
            conflicts[0] += not families.add(
                metric, _labels(tags) | {"node_id": node_id, "worker_id": worker_id}, values
            )
    return families.all


def _add_tables(families: Families, tables: Mapping[Table, Sequence[Any]]) -> None:
    def by_state(name: str, what: str, states: Iterable[str], found: Iterable[str]) -> None:
        counts = Counter(found)
        for state in states:
            description = f"{what} by state. Only the most recently ended ones are remembered."
            families.gauge(f"cluster_{name}", description, counts[state], state=state)

    nodes = [node for node in tables[Table.NODES] if node.condition != "DEAD" or not is_driver_node(node.labels)]
    by_state("nodes", "Nodes", ("ALIVE", "DRAINING", "DEAD"), (node.condition for node in nodes))
    for table, what, states in (
        (Table.JOBS, "Jobs", [*JobState.__members__]),
        (Table.ACTORS, "Actors", [*ActorState.__members__, PARKED]),
        (Table.PLACEMENT_GROUPS, "Placement groups", [*GroupState.__members__]),
    ):
        listed = (record for record in tables[table] if record.namespace != submissions.NAMESPACE)
        by_state(table.value, what, states, (x.condition if table is Table.ACTORS else x.state.name for x in listed))
    for node in tables[Table.NODES]:
        if node.condition != "DEAD":
            labels = {"node_id": node.node_id.hex(), "hostname": node.hostname, "address": _address(node.endpoint)}
            families.gauge("node_info", "Always 1. Its labels describe a live node.", 1, **labels)


def _add_autoscaler(families: Families, status: Mapping[str, Any]) -> None:
    works = status["state"] == "running" and not status["error"]
    families.gauge("autoscaler_up", "1 if the autoscaler runs and can use its provider.", works)
    if status["state"] == "unknown":
        return
    for each in status["node_types"]:
        name = each["name"]
        for state in ("launching", "running", "idle", "removing"):
            count = each[state] - (each["idle"] if state == "running" else 0)
            families.gauge("autoscaler_machines", "Launched machines by state.", count, node_type=name, state=state)
        families.gauge("autoscaler_machines_max", "A node type's max_nodes.", each["max_nodes"], node_type=name)
        description = "The time until a node type is launched again, after a failure."
        families.gauge("autoscaler_backoff_seconds", description, each["backoff_s"], node_type=name)
    for state in ("waiting", "infeasible"):
        description = "Tasks, actors, placement groups and requested bundles that no running node serves."
        families.gauge("autoscaler_demand", description, sum(row["count"] for row in status[state]), state=state)
    events = Descriptor("autoscaler_machine_events", "counter", "Machines launched, failed and removed by this leader.")
    for event in ("launched", "failed", "removed"):
        families.add(events, {"event": event}, [status["totals"].get(event, 0)])


def _add_tasks(families: Families, tasks: Mapping[str, NodeTasks]) -> None:
    """Ended tasks are counted by node, so that no counter falls when a node dies or does not answer."""

    def by_state(nodes: list[NodeTasks]) -> Counter[str]:
        counts: Counter[str] = Counter()
        for (_, _, state), count in task_rows.count(nodes, (), ()).items():
            counts[state] += count
        return counts

    unfinished = by_state(list(tasks.values()))
    for state in (PENDING_ARGS_AVAIL, PENDING_NODE_ASSIGNMENT, SUBMITTED_TO_WORKER, RUNNING):
        families.gauge("cluster_tasks", "Unfinished tasks and actor calls.", unfinished[state], state=state)
    for node_id, answer in tasks.items():
        ended = by_state([answer])
        for state in ENDED_STATES:
            families.add(_TASKS_ENDED, {"node_id": node_id, "state": state}, [ended[state]])


def _add_heads(families: Families, heads: Mapping[str, Mapping[str, Any] | None]) -> None:
    newest = max((status["commit_index"] for status in heads.values() if status is not None), default=0)
    for endpoint, status in heads.items():
        head = _address(endpoint)
        families.gauge("head_up", "1 if this head has answered.", status is not None, head=head)
        if status is not None:
            families.gauge("head_leader", "1 if this head leads.", status["role"] == "leader", head=head)
            families.gauge("head_term", "The head's Raft term.", status["term"], head=head)
            lag = max(0, newest - status["applied_index"])
            families.gauge("head_lag_entries", "Committed log entries that the head has not applied.", lag, head=head)
            families.gauge("head_disk_full", "1 if the head cannot write its journal.", status["disk_full"], head=head)


def _add_node(families: Families, node_id: str, reply: Mapping[str, Any]) -> None:
    for name, kind, source, description in _NODE_METRICS:
        path, _, label = source.partition(":")
        found: Any = reply
        for part in path.split("."):
            found = found.get(part, {})
        if label or found != {}:  # A node may not have measured it.
            for text, value in found.items() if label else [("", found)]:
                families.add(Descriptor(f"node_{name}", kind, description), {"node_id": node_id, label: text}, [value])
    for metric, _, values, _ in msgspec.convert(reply["runtime"], _Rows, strict=False):
        families.add(metric, {"node_id": node_id}, values)


def _labels(tags: Labels) -> dict[str, str]:
    labels: dict[str, str] = {}
    for key, value in tags:
        name = _INVALID.sub("_", key)
        if not name or name[0].isdigit() or name.startswith("__") or name in RESERVED_LABELS:
            name = f"tag_{name}"
        while name in labels:
            name += "_"
        labels[name] = value
    return labels


def _address(endpoint: str) -> str:
    return endpoint.removeprefix("tcp:")
