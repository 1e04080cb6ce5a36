"""Builds the rows of each kind but tasks and jobs, with Ray's field names beside ftray's own.

Role: pure. `state` has Ray's value. Where the GCS distinguishes more states, `gcs_state` has its value.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from ftray.base.ids import host_of
from ftray.base.wire.task_reports import site_of
from ftray.gcs.state import rows as gcs
from ftray.gcs.state.lifecycle import waits_for_node
from ftray.gcs.state.lost_resources import NodeTable
from ftray.gcs.state.tables import (
    ActorRecord,
    ActorState,
    GroupRecord,
    NodeRecord,
    WorkerFailureRecord,
)

if TYPE_CHECKING:
    from ftray.base.wire.query_answers import Memory, Status

Row = dict[str, Any]

_ACTOR_STATES = {"PENDING": "PENDING_CREATION", "PLACING": "PENDING_CREATION"}
_GROUP_STATES = {"PREPARING": "PENDING", "COMMITTING": "PREPARED"}
_TASK_STATES = {"pending": "PENDING_NODE_ASSIGNMENT", "error": "FAILED"}


def actor(record: ActorRecord, nodes: NodeTable) -> Row:
    row = gcs.actor_row(record, nodes)
    site = site_of(record.resources)
    state = _ACTOR_STATES.get(row["state"], row["state"])
    if record.state is ActorState.PLACING and (record.restarts or record.failed_loads):
        state = "RESTARTING"
    if not row["reason"] and record.state is ActorState.PLACING:
        row["reason"] = f"node {row['node_id'][:12]} is starting it: it gets its resources and runs its constructor"
    elif not row["reason"] and waits_for_node(record):
        row["reason"] = _placement_reason(record, site.resources or {}, site.group_id, nodes)
    cause = None
    if record.state is ActorState.DEAD:
        context = {"error_message": row["reason"], "reason": record.kind.name, "class_name": record.class_name}
        cause = {"actor_died_error_context": context | {"actor_id": row["actor_id"], "pid": record.pid}}
    return row | {
        "state": state,
        "gcs_state": row["state"],
        "ray_namespace": record.namespace,
        "required_resources": site.resources,
        "placement_group_id": site.group_id,
        "is_detached": record.detached,
        "num_restarts": record.restarts,
        "death_cause": cause,
        "load_error": _load_error(record),
    }


def _load_error(record: ActorRecord) -> str | None:
    """Why a durable actor cannot start from its saved state, in full: a traceback, or a process's last output."""
    if record.cause is None or record.state is ActorState.DEAD or not (record.parked or record.failed_loads):
        return None
    return "\n".join([*record.cause.stderr_tail, record.cause.reason]).strip() or gcs.describe_cause(record.cause)


def _placement_reason(record: ActorRecord, needs: Mapping[str, float], group_id: str | None, nodes: NodeTable) -> str:
    text = ", ".join(f"{amount:g} {name}" for name, amount in needs.items()) or "no resources"
    if group_id:
        return f"waits for {text} in placement group {group_id[:12]}"
    if nodes.fits(record.resources, record.where):
        return f"waits for a node with {text} free"
    where = f" where {record.where}" if record.where and str(record.where) else ""
    return f"waits for a node with {text}{where} to join: no live node fits"


def node(record: NodeRecord, heads: Collection[bytes], peers: Mapping[str, Any]) -> Row:
    """`peers` is a raylet's answer to the query of that name, or empty."""
    node_id = record.node_id.hex()
    row = gcs.node_row(record, node_id in peers.get("suspects", ()), peers.get("avoided", {}).get(node_id, ""))
    return row | {
        "state": record.state.name,
        "gcs_state": row["state"],
        "node_ip": host_of(record.endpoint),
        "node_name": record.hostname,
        "is_head_node": record.node_id in heads,
        "state_message": row["reason"] or None,
        "resources_total": row["resources"],
    }


def placement_group(record: GroupRecord) -> Row:
    row = gcs.group_row(record)
    for index, bundle in enumerate(row["bundles"]):
        bundle["unit_resources"] = bundle["resources"]
        bundle["bundle_id"] = {"placement_group_id": row["group_id"], "bundle_index": index}
    return row | {
        "state": _GROUP_STATES.get(row["state"], row["state"]),
        "gcs_state": row["state"],
        "placement_group_id": row["group_id"],
        "creator_job_id": row["job_id"],
        "is_detached": record.detached,
    }


def workers(statuses: Iterable[tuple[NodeRecord, Status]], failures: Iterable[WorkerFailureRecord]) -> list[Row]:
    """Live drivers and workers from the nodes' statuses, then the dead ones that the GCS remembers."""
    rows: dict[str, Row] = {}
    for record, status in statuses:
        shared = {"is_alive": True, "node_id": record.node_id.hex(), "ip": host_of(record.endpoint), "exit_type": None}
        for row in status["workers"]:
            rows[row["worker_id"]] = row | shared | {"worker_type": "WORKER"}
        for row in status["drivers"]:
            driver = {"worker_type": "DRIVER", "state": "BUSY", "running": row["entrypoint"], "actor_id": ""}
            rows[row["worker_id"]] = row | shared | driver
    for failure in reversed(list(failures)):
        cause = failure.cause
        worker_id = failure.worker_id.hex()
        intended = cause.exit_code == 0 or (cause.exit_code is None and cause.signal is None)
        rows[worker_id] = {
            "worker_id": worker_id,
            "pid": cause.pid,
            "state": "DEAD",
            "job_id": "",
            "running": "",
            "actor_id": "",
            "is_alive": False,
            "node_id": failure.node_id.hex(),
            "ip": "",
            "worker_type": "DRIVER" if cause.what == "driver" else "WORKER",
            "exit_type": "INTENDED_SYSTEM_EXIT" if intended else "SYSTEM_ERROR",
            "exit_detail": gcs.describe_cause(cause),
        }
    return list(rows.values())


def references(answers: Iterable[tuple[NodeRecord, Memory]]) -> list[Row]:
    """A row for each object in each process that references it, largest first, from the answers to `memory`."""
    rows = [
        {
            "object_id": row["object_id"],
            "object_size": row["size_bytes"],
            "task_status": _TASK_STATES.get(row["state"], "FINISHED"),
            "reference_type": row.get("reference_type", "UNKNOWN_STATUS"),
            "call_site": row["site"] or "disabled",
            "type": "DRIVER" if process["kind"] == "driver" else "WORKER",
            "pid": process["pid"],
            "ip": host_of(record.endpoint),
            "node_id": record.node_id.hex(),
            "job_id": process["job_id"],
            "owned": row["owned"],
            "copies": row.get("copies", 0),
            "reasons": row["reasons"],
        }
        for record, answer in answers
        for process in answer["processes"]
        for row in (process["answer"] or {}).get("rows", ())
    ]
    rows.sort(key=lambda row: -row["object_size"])
    return rows


def cluster_event(index: int, event: Row) -> Row:
    return {
        "event_id": f"{int(event['time_s'] * 1e3):x}-{index}",
        "severity": event["severity"].upper(),
        "time": datetime.fromtimestamp(event["time_s"], UTC).strftime("%Y-%m-%d %H:%M:%S"),
        "source_type": "GCS",
        "message": event["message"],
        "kind": event["kind"],
        "node_id": event["node_id"],
        "job_id": event["job_id"],
        "custom_fields": event,
    }


def summarize_actors(rows: Sequence[Row]) -> Row:
    classes: dict[str, Counter[str]] = {}
    for row in rows:
        classes.setdefault(row["class_name"], Counter())[row["state"]] += 1
    summary = {name: {"class_name": name, "state_counts": dict(counts)} for name, counts in sorted(classes.items())}
    return {"summary": summary, "total_actors": len(rows), "summary_by": "class"}


def summarize_objects(rows: Sequence[Row]) -> Row:
    sites: dict[str, list[Row]] = {}
    for row in rows:
        sites.setdefault(row["call_site"], []).append(row)
    summary = {
        site: {
            "total_objects": len(group),
            "total_size_mb": _size_mb(group),
            "total_num_workers": len({(row["node_id"], row["pid"]) for row in group}),
            "total_num_nodes": len({row["node_id"] for row in group}),
            "task_state_counts": dict(Counter(row["task_status"] for row in group)),
            "ref_type_counts": dict(Counter(row["reference_type"] for row in group)),
        }
        for site, group in sites.items()
    }
    return {
        "summary": summary,
        "total_objects": len(rows),
        "total_size_mb": _size_mb(rows),
        "callsite_enabled": any(site != "disabled" for site in sites),
        "summary_by": "callsite",
    }


def _size_mb(rows: Iterable[Row]) -> float:
    """Counts each object once."""
    sizes = {row["object_id"]: row["object_size"] for row in sorted(rows, key=lambda row: row["object_size"])}
    return float(sum(sizes.values())) / 2**20
