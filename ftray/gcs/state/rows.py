"""The GCS records as JSON-ready rows, for `ftray status` and `ftray list`.

Role: pure. Programs read these keys and values from `--json`, so they only grow.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ftray.base.ids import host_of, without_addresses
from ftray.base.wire.placement import is_driver_node
from ftray.gcs.state import submissions
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.groups import reason_of
from ftray.gcs.state.lifecycle import waits_for_node
from ftray.gcs.state.lost_resources import NodeTable
from ftray.gcs.state.tables import ActorRecord, GroupRecord, JobRecord, NodeRecord, NodeState, Record, Table


def is_listed(record: Record) -> bool:
    """False for the private node of a driver that has ended, and for the job record and supervisor of a submission."""
    if isinstance(record, NodeRecord):
        return record.state is NodeState.ALIVE or not is_driver_node(record.labels)
    return not isinstance(record, JobRecord | ActorRecord) or record.namespace != submissions.NAMESPACE


def node_row(node: NodeRecord, suspect: bool, avoided: str) -> dict[str, Any]:
    """`suspect`, and the reason why it is `avoided`, are one raylet's view."""
    note = "suspect: its heartbeats are missing" if suspect else avoided and f"avoided: {avoided}"
    return {
        "node_id": node.node_id.hex(),
        "state": node.condition,
        "hostname": node.hostname,
        "pid": node.pid,
        "endpoint": node.endpoint,
        "resources": without_addresses(node.resources, host_of(node.endpoint)),
        "labels": node.labels,
        "reason": node.cause.reason if node.cause is not None else node.draining or note,
        "suspect": suspect,
        "avoided": bool(avoided),
        "drained": bool(node.draining) and node.state is NodeState.DEAD,
    }


def group_row(group: GroupRecord) -> dict[str, Any]:
    return {
        "group_id": group.group_id.hex(),
        "name": group.name,
        "namespace": group.namespace,
        "state": group.state.name,
        "strategy": group.strategy.value,
        "job_id": group.job_id.hex(),
        "detached": group.detached,
        "attempt": group.attempt,
        "bundles": [
            {"resources": each.resources, "state": each.state.name, "node_id": each.node_id.hex()}
            for each in group.bundles
        ],
        "nodes": len({each.node_id for each in group.bundles if each.node_id}),
        "reason": reason_of(group),
    }


def waiting_actors(tables: Mapping[Table, Mapping[bytes, Record]]) -> list[dict[str, Any]]:
    """The actors that wait for the replacement of a lost node."""
    nodes = NodeTable(tables.get(Table.NODES, {}).values())
    return [
        {"actor_id": actor.actor_id.hex(), "name": actor.name or actor.class_name, "reason": reason}
        for actor in tables.get(Table.ACTORS, {}).values()
        if isinstance(actor, ActorRecord) and waits_for_node(actor)
        if (reason := nodes.awaited(actor.resources, actor.where))
    ]


def actor_row(actor: ActorRecord, nodes: NodeTable) -> dict[str, Any]:
    """`reason`: which lost node it waits for, or else why its previous incarnation ended. Only its node knows `stage`
    and `stopping`."""
    awaited = nodes.awaited(actor.resources, actor.where) if waits_for_node(actor) else ""
    return {
        "actor_id": actor.actor_id.hex(),
        "name": actor.name,
        "namespace": actor.namespace,
        "state": actor.condition,
        "class_name": actor.class_name,
        "stage": "",
        "incarnation": actor.incarnation,
        "restarts": actor.restarts,
        "max_restarts": actor.max_restarts,
        "detached": actor.detached,
        "resources": actor.resources,
        "job_id": actor.job_id.hex(),
        "node_id": actor.node_id.hex(),
        "worker_id": actor.worker_id.hex(),
        "pid": actor.pid,
        "stopping": "",
        "reason": awaited or describe_cause(actor.cause) or actor.kind.value.replace("_", " "),
    }


def job_row(job: JobRecord) -> dict[str, Any]:
    return {
        "job_id": job.job_id.hex(),
        "state": job.state.name,
        "entrypoint": job.entrypoint,
        "namespace": job.namespace,
        "pid": job.driver_pid,
        "node_id": job.node_id.hex(),
        "worker_id": job.driver_worker_id.hex(),
        "reason": describe_cause(job.cause),
    }


def describe_cause(cause: DeathCauseRecord | None) -> str:
    """A short cause of death."""
    if cause is None:
        return ""
    how = cause.reason.strip().rpartition("\n")[2]
    if cause.exit_code:
        how = f"exit code {cause.exit_code}" + (f": {how}" if how else "")
    return how or (f"killed by signal {cause.signal}" if cause.signal else "")
