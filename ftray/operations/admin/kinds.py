"""The kinds of things that can be listed: the key that identifies a row, and what filters may use."""

from __future__ import annotations

from typing import NamedTuple

from ftray.base.wire.task_reports import TASK_KEYS
from ftray.exceptions import did_you_mean


class Kind(NamedTuple):
    id_key: str
    keys: frozenset[str]
    name_key: str = ""
    """A key whose value also identifies a row."""


def _kind(keys: str, name_key: str = "") -> Kind:
    return Kind(keys.split(maxsplit=1)[0], frozenset(keys.split()), name_key)


KINDS = {
    "tasks": Kind("task_id", TASK_KEYS),
    "actors": _kind(
        "actor_id class_name name namespace ray_namespace state job_id node_id worker_id pid is_detached detached "
        "num_restarts restarts max_restarts placement_group_id",
        "name",
    ),
    "jobs": _kind(
        "job_id submission_id type status state entrypoint namespace node_id pid error_type driver_exit_code "
        "submitter_user submitter_host",
        "submission_id",
    ),
    "nodes": _kind("node_id state hostname node_name node_ip endpoint pid is_head_node suspect avoided"),
    "placement_groups": _kind(
        "placement_group_id group_id name namespace state strategy creator_job_id job_id is_detached detached", "name"
    ),
    "workers": _kind("worker_id worker_type is_alive exit_type state node_id ip pid job_id actor_id blocked running"),
    "objects": _kind(
        "object_id object_size task_status reference_type call_site type pid ip node_id job_id owned copies"
    ),
    "stored_objects": _kind("object_id size state owner creator primary node_id"),
    "runtime_envs": _kind("node_id success state ref_cnt"),
    "cluster_events": _kind("event_id severity source_type kind node_id job_id"),
    "drivers": _kind("worker_id pid job_id namespace entrypoint node_id"),
    "leases": _kind("lease_id name owner actor job_id worker_id blocked node_id"),
}


def kind_of(name: str) -> Kind:
    """Raises ValueError."""
    if name not in KINDS:
        raise ValueError(f"unknown kind {name!r:.100}: use one of {', '.join(KINDS)}")
    return KINDS[name]


ID_KINDS = {
    "task_id": "tasks", "parent_task_id": "tasks", "actor_id": "actors", "actor": "actors", "node_id": "nodes",
    "owner_node_id": "nodes", "worker_id": "workers", "owner": "workers", "creator": "workers", "object_id": "objects",
    "placement_group_id": "placement_groups", "group_id": "placement_groups",
}  # fmt: skip
"""The keys whose values are ids that tables shorten -> the kind that they identify."""

_FLAGS = (
    "is_detached", "detached", "is_head_node", "suspect", "avoided", "is_alive", "blocked", "owned", "primary",
    "success",
)  # fmt: skip
_VALUES = {
    ("tasks", "state"): "PENDING SUBMITTED RUNNING FINISHED FAILED CANCELLED PENDING_ARGS_AVAIL "
    "PENDING_NODE_ASSIGNMENT SUBMITTED_TO_WORKER",
    ("tasks", "type"): "NORMAL_TASK ACTOR_TASK ACTOR_CREATION_TASK",
    ("actors", "state"): "PENDING PLACING ALIVE RESTARTING PARKED DEAD PENDING_CREATION",
    ("jobs", "state"): "PENDING RUNNING FINISHED",
    ("jobs", "status"): "PENDING RUNNING SUCCEEDED FAILED STOPPED",
    ("jobs", "type"): "SUBMISSION DRIVER",
    ("nodes", "state"): "ALIVE DRAINING DEAD",
    ("placement_groups", "state"): "PENDING PREPARING PREPARED COMMITTING CREATED RESCHEDULING REMOVED",
    ("placement_groups", "strategy"): "PACK SPREAD STRICT_PACK STRICT_SPREAD",
    ("workers", "state"): "STARTING IDLE BUSY LEAVING KEEPING DEAD",
    ("workers", "worker_type"): "WORKER DRIVER",
    ("objects", "type"): "WORKER DRIVER",
    ("objects", "task_status"): "PENDING_NODE_ASSIGNMENT FINISHED FAILED",
    ("cluster_events", "severity"): "INFO WARNING ERROR",
}


def impossible_value(kind: str, key: str, value: str) -> str:
    """A hint if the key has a fixed set of values, and this is none of them; else empty."""
    key = key.lower()
    value = value.upper()
    values = ["TRUE", "FALSE"] if key in _FLAGS else _VALUES.get((kind, key), "").split()
    if not values or value in values:
        return ""
    if other := next((x for (of, x), its in _VALUES.items() if of == kind and value in its.split()), ""):
        near = f"; did you mean {other}={value}?"
    else:
        near = did_you_mean(value, values, ".")
    return f"no row can have {key}={value:.100}{near} The values of {key} are {', '.join(values)}"
