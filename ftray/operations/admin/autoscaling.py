"""Configures and inspects a cluster's autoscaler.

Role: shell. The configuration is in the GCS; the status comes from the head that leads.
"""

from __future__ import annotations

from typing import Any

import msgspec

from ftray.autoscaler.records import LAUNCH_PREFIX, SPEC_KEY, StoredSpec, check_replacement, decode, encode
from ftray.autoscaler.spec import ClusterSpec
from ftray.autoscaler.status import Status
from ftray.base import system
from ftray.base.wire.node_queries import GetAutoscalerStatus, StartDrain
from ftray.base.wire.placement import LAUNCH_LABEL
from ftray.exceptions import FtrayError
from ftray.gcs.state.namespaces import AUTOSCALER, JOB_FILES
from ftray.gcs.state.tables import NodeRecord, NodeState, Table, kv_key
from ftray.operations.admin.connection import ClusterConnection

QUERY_TIMEOUT_S = 3.0
START_WAIT_S = 3.0
POLL_S = 0.05


def read_spec(connection: ClusterConnection) -> ClusterSpec | None:
    """The autoscaler's configuration, or None if the cluster has none."""
    data = connection.kv_get(AUTOSCALER, SPEC_KEY)
    return decode(data, StoredSpec).spec if data is not None else None


def store_spec(connection: ClusterConnection, spec: ClusterSpec) -> None:
    """Starts the autoscaler, or replaces its configuration. Raises FtrayError."""
    rows = connection.read_all(Table.KV, prefix=kv_key(AUTOSCALER, b""))
    if not _head_ports(connection):
        raise FtrayError("this cluster's head has no TCP port, so no node can join: start it with `ftray start --head`")
    check_replacement(rows.values(), spec)
    connection.kv_put(AUTOSCALER, SPEC_KEY, encode(StoredSpec(spec)))
    # Work that is submitted before the autoscaler runs would be reported as infeasible.
    deadline = system.monotonic() + START_WAIT_S
    while (read_status(connection) or {}).get("state") != "running" and system.monotonic() < deadline:
        system.sleep(POLL_S)


def read_status(connection: ClusterConnection, timeout_s: float = QUERY_TIMEOUT_S) -> dict[str, Any] | None:
    """`autoscaler.status.Status` as plain data, or None if the cluster has no autoscaler."""
    rows = connection.read_all(Table.KV, cached=True, prefix=kv_key(AUTOSCALER, SPEC_KEY))
    if not rows:
        return None
    spec = decode(next(iter(rows.values())).value, StoredSpec).spec
    error = "no head leads"
    for reply in connection.ask([(each, GetAutoscalerStatus()) for each in _head_ports(connection)], timeout_s):
        if not reply.error:
            return reply.answer()
        error = reply.error
    unknown = Status(name=spec.name, provider=spec.provider, state="unknown", error=error, max_nodes=spec.max_nodes)
    return dict(msgspec.to_builtins(unknown))


def drain_machines_with_files(connection: ClusterConnection, timeout_s: float) -> list[str]:
    """Drains the launched nodes on which jobs may have written files, which would be lost with their machines.

    Returns the ids of those that still run at the timeout. Their drains continue.
    """
    origins = {key.partition(b"/")[2].decode() for key in connection.kv_scan(JOB_FILES)}

    def waiting() -> list[NodeRecord]:
        nodes = (each for each in connection.read_all(Table.NODES).values() if each.state is NodeState.ALIVE)
        return [each for each in nodes if LAUNCH_LABEL in each.labels and each.node_id.hex() in origins]

    query = StartDrain(0.0, "the cluster is being shut down")
    connection.ask([(each.endpoint, query) for each in waiting()], QUERY_TIMEOUT_S)
    deadline = system.monotonic() + timeout_s
    while (nodes := waiting()) and system.monotonic() < deadline:
        system.sleep(POLL_S)
    return [each.node_id.hex() for each in nodes]


def remove_machines(connection: ClusterConnection, timeout_s: float = 120.0) -> int:
    """Terminates all launched machines without draining them, and launches no more until the next `store_spec`.

    Returns how many there were, once they are gone. Raises FtrayError at the timeout; the removal then continues.
    """
    spec = read_spec(connection)
    if spec is None:
        return 0
    count = len(connection.kv_scan(AUTOSCALER, LAUNCH_PREFIX))
    connection.kv_put(AUTOSCALER, SPEC_KEY, encode(StoredSpec(spec, stopped=True)))
    deadline = system.monotonic() + timeout_s
    while (status := read_status(connection)) is not None and status["state"] != "stopped":
        if system.monotonic() >= deadline:
            why = status["error"] or f"{status['machines']} machines are still terminating"
            raise FtrayError(f"the machines were not all removed within {timeout_s:g} s: {why}")
        system.sleep(POLL_S)
    return count


def _head_ports(connection: ClusterConnection) -> list[str]:
    """Where the leader may answer queries. The GCS's unix socket does not."""
    served_by, _ = connection.heads()
    known = [served_by] if served_by.startswith("tcp:") else connection.head_endpoints
    return [each for each in dict.fromkeys(known) if each.startswith("tcp:")]
