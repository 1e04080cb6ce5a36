"""The Raft role, term and lag of each head, for `ftray heads list` and the dashboard.

Role: shell. Each head is asked for its own view, so the report needs no leader.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import compress
from typing import Any

from ftray.base import system
from ftray.base.wire.connector import connect_blocking
from ftray.base.wire.handshake import ANY_CLUSTER, ROLE_GCS
from ftray.base.wire.head_queries import GetHeadStatus
from ftray.base.wire.tool_client import ToolClient
from ftray.exceptions import FtrayError
from ftray.gcs.state.tables import Table
from ftray.operations.admin.connection import ClusterConnection

TIMEOUT_S = 2.0
_SHOWN = ("role", "term", "last_index", "commit_index", "applied_index", "pid")


def read_heads(connection: ClusterConnection) -> dict[str, Any]:
    """`heads_report` of a cluster. A head that is not replicated has no term. Raises FtrayError if no head answers."""
    statuses: dict[str, dict[str, Any]] = {}
    failures: dict[str, str] = {}
    todo = [each for each in connection.address.heads if each.startswith("tcp:")]
    asked = set(todo)
    while todo:
        for endpoint, reply in zip(todo, connection.ask([(each, GetHeadStatus()) for each in todo], TIMEOUT_S)):
            if reply.error:
                failures[endpoint] = reply.error
            else:
                status = reply.answer()
                statuses[status["endpoint"]] = status
        todo = sorted({each for status in statuses.values() for each in status["heads"]}.difference(asked, statuses))
        asked.update(todo)
    if statuses:
        return heads_report(statuses, failures)
    connection.read(Table.NODES, b"")  # which raises unless there is a leader
    row = {"endpoint": next(iter(failures), connection.address.heads[0]), "replica": "", "voter": True}
    row |= {**dict.fromkeys((*_SHOWN, "lag", "disk_full")), "role": "leader"}
    return {"heads": [row], "waiting": [], "problem": ""}


def answering_heads(
    endpoints: Sequence[str],
    token: bytes,
    tls_dir: str,
    connect: Callable[[str, int, float], system.Socket] = connect_blocking,
) -> list[str]:
    """The addresses among these endpoints at which a head accepts the token."""

    def answers(endpoint: str) -> bool:
        try:
            ToolClient(endpoint, token, ANY_CLUSTER, ROLE_GCS, TIMEOUT_S, tls_dir, connect).close()
        except OSError, FtrayError:
            return False
        return True

    with ThreadPoolExecutor(len(endpoints) or 1) as pool:
        return [each.removeprefix("tcp:") for each in compress(endpoints, pool.map(answers, endpoints))]


def heads_report(statuses: dict[str, dict[str, Any]], failures: Mapping[str, str]) -> dict[str, Any]:
    """`statuses` has at least one head's answer to the query `heads`, by endpoint; `failures` says why others have
    none."""
    newest = max(status["commit_index"] for status in statuses.values())
    leaders_term = max((status["term"] for status in statuses.values() if status["role"] == "leader"), default=0)
    rows = []
    for member in _rows(statuses):
        endpoint = member["endpoint"]
        status = statuses.get(endpoint)
        if status is not None and status["replica"] != member["replica"]:
            status = None
        row = {"endpoint": endpoint, "replica": member["replica"], "voter": member["voter"]}
        if status is None:
            why = failures.get(endpoint, "another replica runs there: its disk was lost or changed")
            row |= {"role": "away", "why": why, **dict.fromkeys((*_SHOWN[1:], "lag", "disk_full"))}
        else:
            row |= {name: status[name] for name in _SHOWN}
            row |= {"lag": max(0, newest - status["applied_index"]), "disk_full": status["disk_full"]}
            if row["role"] == "leader" and row["term"] < leaders_term:  # It has not heard of its successor yet.
                row["role"] = "follower"
        rows.append(row)
    guests = {guest["replica"]: guest["endpoint"] for status in statuses.values() for guest in status["guests"]}
    why = next((status["why_no_leader"] for status in statuses.values() if status["why_no_leader"]), "")
    if (missing := why.removeprefix("it answers, but ")) != why:
        why = f"{missing}. Start the missing heads again, each with its directory"
    leads = any(row["role"] == "leader" for row in rows)
    return {
        "heads": rows,
        "waiting": [{"replica": replica, "endpoint": endpoint} for replica, endpoint in sorted(guests.items())],
        "problem": "" if leads else why or "the cluster has no leader at this moment",
    }


def members_of(statuses: dict[str, dict[str, Any]]) -> list[dict[str, Any]]:
    members: list[dict[str, Any]] = _best_informed(statuses)["members"]
    return members


def are_members_committed(statuses: dict[str, dict[str, Any]]) -> bool:
    """Until then, the loss of a head can undo the last change."""
    return bool(_best_informed(statuses)["members_committed"])


def _best_informed(statuses: dict[str, dict[str, Any]]) -> dict[str, Any]:
    return max(statuses.values(), key=lambda status: (status["role"] == "leader", status["commit_index"]))


def _rows(statuses: dict[str, dict[str, Any]]) -> list[dict[str, Any]]:
    """The members or, while the cluster is forming and has none, the heads in the startup list."""
    members = members_of(statuses)
    if members:
        return members
    endpoints = dict.fromkeys(endpoint for status in statuses.values() for endpoint in status["heads"])
    return [
        {"endpoint": endpoint, "replica": statuses.get(endpoint, {}).get("replica", ""), "voter": True}
        for endpoint in endpoints
    ]
