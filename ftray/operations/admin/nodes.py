"""Queries all live nodes of a cluster, and names those that do not answer.

Role: shell. If no head answers, a node on this machine is still asked, so that its own state stays visible.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from ftray.base.wire.node_queries import GetPeers, GetStartTimes
from ftray.base.wire.queries import NodeQuery
from ftray.exceptions import FtrayError, GcsUnavailableError
from ftray.gcs.state.rows import is_listed
from ftray.gcs.state.tables import NodeRecord, NodeState, Table
from ftray.operations.admin.connection import ClusterConnection, Tables

A = TypeVar("A")

HEADS_WAIT_S = 3.0
"""How long to wait for a head before settling for the local node."""
START_TIMES_TIMEOUT_S = 0.5
SHARING_NODES_MIN = 32
SHARE_MIN = 4


@dataclass(slots=True)
class ClusterView:
    """One reading of GCS tables, and what has gone unanswered since."""

    tables: Tables
    note: str
    nodes: list[NodeRecord]
    """The live ones: this machine's, then the heads, then the others."""
    unanswered: list[dict[str, str]] = field(default_factory=list)

    def records(self, table: Table) -> list[Any]:
        """Without those that are ftray's own business."""
        return list(filter(is_listed, self.tables.get(table, {}).values()))

    def caveats(self) -> dict[str, Any]:
        """The keys that every answer has."""
        return {"unanswered": self.unanswered, **({"note": self.note} if self.note else {})}


class Nodes:
    def __init__(self, connection: ClusterConnection, timeout_s: float) -> None:
        self._connection = connection
        self._timeout_s = timeout_s
        self._session = connection.address.session or {}
        self._local_id = bytes.fromhex(self._session.get("node_id", ""))

    def view(self, *tables: Table, optional: Sequence[Table] = ()) -> ClusterView:
        """Reads the nodes, `tables` and `optional` ones. Raises the errors of `ClusterConnection`; without any head,
        only if `tables` are wanted or no node runs on this machine."""
        may_settle = bool(self._local_id) and not tables
        try:
            timeout_s = min(self._timeout_s, HEADS_WAIT_S) if may_settle else None
            found, note = self._connection.read_tables(
                list(dict.fromkeys((Table.NODES, *tables, *optional))), timeout_s
            )
        except GcsUnavailableError as error:
            if not may_settle:
                raise
            local = NodeRecord(self._local_id, "", {}, {}, 0, "this machine", self._session.get("pid", 0))
            return ClusterView({}, "", [local], [{"node_id": "", "hostname": "the heads", "error": str(error)}])
        serving, heads = self._connection.heads()
        live = [node for node in found[Table.NODES].values() if node.state is NodeState.ALIVE]
        live.sort(key=lambda x: (x.node_id != self._local_id, x.endpoint != serving, x.endpoint not in heads))
        return ClusterView(found, note, live)

    def endpoint(self, node: NodeRecord) -> str:
        return str(self._session["raylet_endpoint"]) if node.node_id == self._local_id else node.endpoint

    def ask(self, view: ClusterView, query: NodeQuery[A]) -> list[tuple[NodeRecord, A]]:
        """The answers of the view's nodes. A node without one moves to `view.unanswered`."""
        return self.ask_each(view, lambda node: query)

    def ask_each(
        self, view: ClusterView, query_for: Callable[[NodeRecord], NodeQuery[A]]
    ) -> list[tuple[NodeRecord, A]]:
        """Like `ask`, with a query of its own for each node."""
        nodes = list(view.nodes)
        queries = [(self.endpoint(node), query_for(node)) for node in nodes]
        answers = []
        for node, reply in zip(nodes, self._connection.ask(queries, self._timeout_s)):
            error = reply.error
            if not error:
                try:
                    answers.append((node, reply.answer()))
                    continue
                except ValueError as wrong:
                    error = f"its answer cannot be read: {wrong}"
            view.nodes.remove(node)
            view.unanswered.append({"node_id": node.node_id.hex(), "hostname": node.hostname, "error": error})
        return answers

    def ask_first(
        self,
        view: ClusterView,
        query_for: Callable[[int], NodeQuery[A]],
        node_limit: int,
        limit: int,
        keys_of: Callable[[A], Iterable[Sequence[Any]]],
    ) -> list[tuple[NodeRecord, A]]:
        """Like `ask`, for a caller that keeps the first `limit` rows of all answers.

        `query_for(n)` makes the query for n rows. Each of many nodes is asked for a small share, and again for
        `node_limit` if it may have further rows among the first. `keys_of(answer)` gives the sort keys of each list of
        rows that the node cuts at its limit.
        """
        share = max(SHARE_MIN, 2 * limit // max(len(view.nodes), 1))
        if len(view.nodes) < SHARING_NODES_MIN or share >= node_limit or not limit:
            return self.ask(view, query_for(node_limit))
        answers = self.ask(view, query_for(share))
        lists = [(node, keys) for node, answer in answers for keys in keys_of(answer)]
        first = heapq.nsmallest(limit, (key for _, keys in lists for key in keys))
        cut = {
            x.node_id: x for x, keys in lists if len(keys) >= share and (len(first) < limit or max(keys) < first[-1])
        }
        again = self.ask(ClusterView({}, "", [*cut.values()], view.unanswered), query_for(node_limit))
        return [each for each in answers if each[0].node_id not in cut] + again

    def ask_some(
        self, view: ClusterView, query_for: Callable[[NodeRecord], NodeQuery[A]]
    ) -> list[tuple[NodeRecord, A]]:
        """Like `ask_each`, but raises FtrayError if no node answers."""
        answers = self.ask_each(view, query_for)
        if not answers:
            why = "; ".join(map(describe_unanswered, view.unanswered)) or "the cluster has no live node"
            raise FtrayError(f"no node answers: {why}. See logs/raylet.log in their session folders")
        return answers

    def start_times(self, view: ClusterView) -> dict[str, int]:
        """The start times of live nodes, processes and actors by id. They are optional, so the wait is short."""
        queries = [(self.endpoint(node), GetStartTimes()) for node in view.nodes]
        replies = self._connection.ask(queries, min(self._timeout_s, START_TIMES_TIMEOUT_S))
        return {key: time_ms for reply in replies if not reply.error for key, time_ms in reply.answer().items()}

    def head_view(self, view: ClusterView) -> tuple[set[bytes], Mapping[str, Any]]:
        """The ids of the heads' nodes, and the serving head's answer to `peers`, which is empty if it has none."""
        serving, heads = self._connection.heads()
        endpoint = serving if serving.startswith("tcp:") else self._session.get("raylet_endpoint", serving)
        (reply,) = self._connection.ask([(endpoint, GetPeers())], self._timeout_s)
        peers: Mapping[str, Any] = {} if reply.error else reply.answer()
        ids = {node.node_id for node in view.records(Table.NODES) if node.endpoint in (serving, *heads)}
        return ids | {bytes.fromhex(peers.get("node_id", ""))}, peers


def describe_unanswered(row: dict[str, str]) -> str:
    who = f"node {row['node_id'][:12]} on {row['hostname']}" if row["node_id"] else row["hostname"]
    return f"{who} did not answer ({row['error']})"


def names_of_node(hostname: str, endpoint: str) -> tuple[str, ...]:
    """What names a node beside its id, in lower case: its host, and its address with or without scheme and port."""
    address = endpoint.lower().removeprefix("tcp:")
    host = address.rpartition(":")[0]
    return hostname.lower(), endpoint.lower(), address, host, host.strip("[]")
