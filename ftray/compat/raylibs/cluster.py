"""What Ray's libraries ask about the cluster: draining nodes, its limits, and actors.

Role: shell. The libraries poll some of these every second, so those read the GCS and query no more than the draining
nodes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import ftray
from ftray.api.entry import running_core
from ftray.autoscaler.records import SPEC_KEY, TYPE_LABEL, StoredSpec, decode
from ftray.autoscaler.spec import ClusterSpec
from ftray.base import system
from ftray.base.ids import host_of
from ftray.base.wire.node_queries import GetDrainDeadline
from ftray.base.wire.process_endpoints import parse_process_endpoint
from ftray.exceptions import GcsUnavailableError
from ftray.gcs.state.namespaces import AUTOSCALER
from ftray.gcs.state.tables import ActorRecord, ActorState, NodeRecord, NodeState
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.owner.shell.runtime.waiting import Answer, block

QUERY_TIMEOUT_S = 2.0
NO_DEADLINE = 0
ACTOR_STATES = ("DEPENDENCIES_UNREADY", "PENDING_CREATION", "ALIVE", "RESTARTING", "DEAD")


def _read(what: str, *arguments: Any) -> Any:
    """The result of one of the reading methods of `GcsAccess`."""
    core = running_core()
    return ask_gcs(core, "reading the state of the cluster", getattr(core.gcs, what), *arguments)


def node_records(timeout_s: float | None = None) -> list[NodeRecord]:
    """Raises GcsUnavailableError after the timeout."""
    if timeout_s is None:
        return _read("nodes") or []
    core = running_core()
    answer = Answer()
    with core.runtime.lock:
        core.gcs.nodes(answer.give)
        core.runtime.flush()
    if not block(core.runtime.reactor, answer.waiter, timeout_s):
        raise GcsUnavailableError(f"the heads did not list the nodes within {timeout_s:g} s: see `ftray status`")
    core.runtime.check_open()
    return answer.message or []


def _live_nodes(timeout_s: float | None = None) -> list[NodeRecord]:
    return [node for node in node_records(timeout_s) if node.state is NodeState.ALIVE]


def get_draining_nodes(timeout_s: float | None = None) -> dict[str, int]:
    """The draining nodes by id, each with its deadline in ms since the epoch; 0 if it has none or does not tell."""
    draining = [node for node in _live_nodes(timeout_s) if node.draining]
    if not draining:
        return {}
    from ftray.api.cluster.admin_access import session_connection

    with session_connection(running_core()) as connection:
        replies = connection.ask([(node.endpoint, GetDrainDeadline()) for node in draining], QUERY_TIMEOUT_S)
    now_ms = system.wall_time() * 1000.0
    left = (None if reply.error else reply.answer()["left_ms"] for reply in replies)
    return {node.node_id.hex(): NO_DEADLINE if ms is None else int(now_ms + ms) for node, ms in zip(draining, left)}


class NodeGroup(NamedTuple):
    name: str
    resources: dict[str, float]
    min_count: int
    max_count: int


class ClusterConfig(NamedTuple):
    node_group_configs: list[NodeGroup]


def _autoscaler_spec() -> ClusterSpec | None:
    value = _read("read_kv", AUTOSCALER, SPEC_KEY)
    stored = None if value is None else decode(value, StoredSpec)
    return None if stored is None or stored.stopped else stored.spec


def _node_groups(spec: ClusterSpec) -> list[NodeGroup]:
    limit = float("inf") if spec.max_nodes is None else spec.max_nodes
    return [NodeGroup(x.name, dict(x.resources), x.min_nodes, int(min(x.max_nodes, limit))) for x in spec.node_types]


def get_cluster_config() -> ClusterConfig | None:
    """The node types that the autoscaler may launch; None without an autoscaler."""
    spec = _autoscaler_spec()
    return None if spec is None else ClusterConfig(_node_groups(spec))


def get_max_resources_from_cluster_config() -> dict[str, float] | None:
    """The most of each resource that the autoscaler can grow the cluster to; None without an autoscaler."""
    spec = _autoscaler_spec()
    return None if spec is None else max_resources(spec, _live_nodes())


def max_resources(spec: ClusterSpec, live: Iterable[NodeRecord]) -> dict[str, float]:
    """The resources of the nodes that the autoscaler does not manage, plus the most that it may launch of each.

    A node type offers what it declares. A resource that it does not declare, usually `memory`, is taken from its live
    nodes.
    """
    offers = {node_type.name: dict(node_type.resources) for node_type in spec.node_types}
    total: dict[str, float] = {}
    for node in live:
        offer = offers.get(node.labels.get(TYPE_LABEL, ""))
        for name, amount in node.resources.items():
            if offer is None:
                total[name] = total.get(name, 0.0) + amount
            else:
                offer.setdefault(name, amount)
    groups = _node_groups(spec)
    for name in {name: None for offer in offers.values() for name in offer}:
        left = sum(group.max_count for group in groups) if spec.max_nodes is None else spec.max_nodes
        for amount, count in sorted(((offers[x.name].get(name, 0.0), x.max_count) for x in groups), reverse=True):
            total[name] = total.get(name, 0.0) + amount * min(count, left)
            left -= min(count, left)
    return total


def nodes() -> list[dict[str, Any]]:
    """`ray.nodes()`, with the values that it has under the alias."""
    return ftray.nodes()


def total_resources_per_node() -> dict[str, dict[str, float]]:
    """The resources of the live nodes by id."""
    return {node["NodeID"]: node["Resources"] for node in nodes() if node["Alive"]}


def named_group_id(namespace: str, name: str) -> ftray.PlacementGroupID | None:
    record = _read("named_group", namespace, name)
    return None if record is None else ftray.PlacementGroupID(record.group_id)


def actors(
    actor_id: str | None = None, job_id: ftray.JobID | None = None, actor_state_name: str | None = None
) -> dict[str, Any]:
    """The actor with this hexadecimal id, which is empty if there is none. Without an id, all actors by id, or those
    of one job or state. Raises ValueError for an unknown state."""
    if actor_id is not None:
        record = _read("actor", bytes.fromhex(actor_id))
        return {} if record is None else _actor_row(record)
    if actor_state_name not in (None, *ACTOR_STATES):
        raise ValueError(f"actor_state_name must be one of {', '.join(ACTOR_STATES)}, not {actor_state_name!r}")
    return {
        row["ActorID"]: row
        for row in map(_actor_row, _read("actors") or ())
        if job_id in (None, row["JobID"]) and actor_state_name in (None, row["State"])
    }


def _actor_row(record: ActorRecord) -> dict[str, Any]:
    state = record.state.name
    if record.state in (ActorState.PENDING, ActorState.PLACING):
        state = "RESTARTING" if record.restarts else "PENDING_CREATION"
    host = host_of(parse_process_endpoint(record.endpoint).address) if record.endpoint else ""
    return {
        "ActorID": record.actor_id.hex(),
        "ActorClassName": record.class_name,
        "Name": record.name,
        "JobID": record.job_id.hex(),
        "IsDetached": record.detached,
        "Address": {"NodeID": record.node_id.hex(), "IPAddress": host},
        "OwnerAddress": {"NodeID": record.owner_node_id.hex()},
        "State": state,
        "NumRestarts": record.restarts,
        "Pid": record.pid,
    }
