"""Builds the actor and job rows of `ftray list` from GCS records.

Role: shell, without I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.lifecycle import WAITING
from ftray.gcs.state.lost_resources import NodeTable
from ftray.gcs.state.tables import ActorRecord, ActorState, JobRecord, Record, Table
from ftray.raylet.leasing.actors import HostedActor


def actor_rows(records: Mapping[bytes, Record], hosted: Iterable[HostedActor], ended: bool) -> list[dict[str, Any]]:
    """Live and pending actors, local ones first; with `ended`, dead ones too.

    A local actor without a GCS record is listed without the GCS's fields.
    """
    here = {actor.actor_id: actor for actor in hosted}
    rows = [_actor(actor_id, records.get(actor_id), actor) for actor_id, actor in here.items()]
    for actor_id, record in records.items():
        if actor_id not in here and isinstance(record, ActorRecord) and (ended or record.state != ActorState.DEAD):
            rows.append(_actor(actor_id, record, None))
    return rows


def waiting_actors(tables: Mapping[Table, Mapping[bytes, Record]]) -> list[dict[str, Any]]:
    """The actors that wait for the replacement of a lost node."""
    nodes = NodeTable(tables.get(Table.NODES, {}).values())
    return [
        {"actor_id": actor.actor_id.hex(), "name": actor.name or actor.class_name, "reason": reason}
        for actor in tables.get(Table.ACTORS, {}).values()
        if isinstance(actor, ActorRecord) and actor.state in WAITING
        if (reason := nodes.awaited(actor.resources, actor.where))
    ]


def _actor(actor_id: bytes, known: Record | None, here: HostedActor | None) -> dict[str, Any]:
    row: dict[str, Any] = {"actor_id": actor_id.hex(), "name": "", "namespace": "", "state": ""}
    if isinstance(known, ActorRecord):
        row |= {
            "name": known.name,
            "namespace": known.namespace,
            "state": known.state.name,
            "class_name": known.class_name,
            "stage": "",
            "incarnation": known.incarnation,
            "restarts": known.restarts,
            "max_restarts": known.max_restarts,
            "detached": known.detached,
            "resources": known.resources,
            "job_id": known.job_id.hex(),
            "node_id": known.node_id.hex(),
            "worker_id": known.worker_id.hex(),
            "pid": known.pid,
            "stopping": "",
            "reason": _reason(known),
        }
    if here is not None:
        row |= {
            "class_name": here.class_name,
            "stage": here.stage.name,
            "incarnation": here.incarnation,
            "job_id": here.job_id.hex(),
            "worker_id": here.worker_id.hex(),
            "stopping": here.stopping,
        }
    return row


def _reason(actor: ActorRecord) -> str:
    """Why the previous incarnation ended; kept while the next one runs."""
    return _why(actor.cause) or actor.kind.value.replace("_", " ")


def job_rows(records: Mapping[bytes, Record]) -> list[dict[str, Any]]:
    """All jobs that the GCS remembers."""
    return [
        {
            "job_id": job.job_id.hex(),
            "state": job.state.name,
            "entrypoint": job.entrypoint,
            "namespace": job.namespace,
            "pid": job.driver_pid,
            "node_id": job.node_id.hex(),
            "worker_id": job.driver_worker_id.hex(),
            "reason": _why(job.cause),
        }
        for job in records.values()
        if isinstance(job, JobRecord)
    ]


def _why(cause: DeathCauseRecord | None) -> str:
    """A short cause of death."""
    if cause is None:
        return ""
    how = cause.reason.strip().rpartition("\n")[2]
    if cause.exit_code:
        how = f"exit code {cause.exit_code}" + (f": {how}" if how else "")
    return how or (f"killed by signal {cause.signal}" if cause.signal else "")
