"""Asks a cluster for its heads and nodes, through the node on this host.

Role: shell, a part of the agent.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ftray.gcs.state.tables import ActorState, JobState, NodeState, Table
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.dashboards import find_dashboards
from ftray.operations.admin.heads import read_heads
from ftray.operations.ssh.messages import Member, View


def survey(session: Mapping[str, Any], timeout_s: float) -> View:
    """Raises FtrayError unless a leader answers."""
    token = bytes.fromhex(session["token"])
    address = ClusterAddress(tuple(session["gcs_endpoints"]), token, session, session["tls_dir"])
    with ClusterConnection(address, timeout_s) as connection:
        nodes = connection.read_all(Table.NODES).values()
        alive = frozenset(each.node_id.hex() for each in nodes if each.state is NodeState.ALIVE)
        if any(each.state is JobState.RUNNING for each in connection.read_all(Table.JOBS).values()):
            busy = alive
        else:
            actors = connection.read_all(Table.ACTORS).values()
            busy = alive & {each.node_id.hex() for each in actors if each.state is not ActorState.DEAD}
        report = read_heads(connection)
        return View(
            cluster_id=session["cluster_id"],
            members=tuple(
                Member(each["endpoint"], each["replica"], each["role"] == "away") for each in report["heads"]
            ),
            waiting=frozenset(each["endpoint"] for each in report["waiting"]),
            alive=alive,
            busy=busy,
            dashboards=tuple(each.url for each in find_dashboards(connection)),
        )
