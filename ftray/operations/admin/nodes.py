"""Queries all live nodes of a cluster, and names those that do not answer.

Role: shell. If no head answers, a node on this machine is still asked, so that its own state stays visible.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ftray.base.wire.queries import NodeQuery
from ftray.exceptions import FtrayError, GcsUnavailableError
from ftray.gcs.state.rows import is_listed
from ftray.gcs.state.tables import NodeRecord, NodeState, Table
from ftray.operations.admin.connection import ClusterConnection, Tables

HEADS_WAIT_S = 3.0
"""How long to wait for a head before settling for the local node."""
SHARING_NODES_MIN = 32
SHARE_MIN = 4


type Answers[A] = list[tuple[NodeRecord, A]]


@dataclass(slots=True)
class ClusterView:
    """One reading of GCS tables, the nodes to ask, and those that have not answered since."""

    connection: ClusterConnection
    timeout_s: float
    nodes: list[NodeRecord]
    tables: Tables = field(default_factory=dict)
    note: str = ""
    unanswered: list[dict[str, str]] = field(default_factory=list)

    def records(self, table: Table) -> list[Any]:
        """The records of a table, without those that are ftray's own business."""
        return list(filter(is_listed, self.tables.get(table, {}).values()))

    def caveats(self) -> dict[str, Any]:
        """The keys that every answer has."""
        return {"unanswered": self.unanswered, **({"note": self.note} if self.note else {})}

    def only(self, is_wanted: Callable[[str], bool]) -> ClusterView:
        """A view that asks only the nodes whose ids, in hexadecimal, are wanted. It shares `unanswered`."""
        return replace(self, nodes=[node for node in self.nodes if is_wanted(node.node_id.hex())])

    def without(self, unanswered: Iterable[Mapping[str, Any]]) -> ClusterView:
        """A view that does not wait again for nodes that have just failed to answer."""
        silent = {row["node_id"] for row in unanswered}
        return self.only(lambda node_id: node_id not in silent)

    def endpoint(self, node: NodeRecord) -> str:
        session = self.connection.address.session or {}
        return str(session["raylet_endpoint"]) if node.node_id.hex() == session.get("node_id") else node.endpoint

    def ask[A](
        self,
        query: NodeQuery[A] | Callable[[NodeRecord], NodeQuery[A]],
        is_abandoned: Callable[[], bool] | None = None,
    ) -> Answers[A]:
        """Sends all nodes a query, or each the one that a function makes. A silent node moves to `unanswered`."""
        nodes = list(self.nodes)
        queries = [(self.endpoint(node), query if isinstance(query, NodeQuery) else query(node)) for node in nodes]
        answers = []
        for node, reply in zip(nodes, self.connection.ask(queries, self.timeout_s, is_abandoned=is_abandoned)):
            try:
                answers.append((node, reply.answer()))
            except (FtrayError, ValueError) as wrong:
                error = reply.error or f"its answer cannot be read: {wrong}"
                self.nodes.remove(node)
                self.unanswered.append({"node_id": node.node_id.hex(), "hostname": node.hostname, "error": error})
        return answers

    def ask_first[A](
        self,
        query_for: Callable[[int], NodeQuery[A]],
        node_limit: int,
        limit: int,
        keys_of: Callable[[A], Iterable[Sequence[Any]]],
    ) -> Answers[A]:
        """Like `ask`, for a caller that keeps the first `limit` rows of all answers.

        `query_for(n)` makes the query for n rows. Each of many nodes is asked for a small share, and again for
        `node_limit` if it may have further rows among the first. `keys_of(answer)` gives the sort keys of each list of
        rows that the node cuts at its limit.
        """
        share = max(SHARE_MIN, 2 * limit // max(len(self.nodes), 1))
        if len(self.nodes) < SHARING_NODES_MIN or share >= node_limit or not limit:
            return self.ask(query_for(node_limit))
        answers = self.ask(query_for(share))
        lists = [(node, keys) for node, answer in answers for keys in keys_of(answer)]
        first = heapq.nsmallest(limit, (key for _, keys in lists for key in keys))
        cut = {
            x.node_id: x for x, keys in lists if len(keys) >= share and (len(first) < limit or max(keys) < first[-1])
        }
        again = replace(self, nodes=[*cut.values()]).ask(query_for(node_limit))
        return [each for each in answers if each[0].node_id not in cut] + again

    def ask_some[A](self, query: NodeQuery[A] | Callable[[NodeRecord], NodeQuery[A]]) -> Answers[A]:
        """Like `ask`, but raises FtrayError if no node answers."""
        answers = self.ask(query)
        if not answers:
            why = "; ".join(map(describe_unanswered, self.unanswered)) or "the cluster has no live node"
            raise FtrayError(f"no node answers: {why}. See logs/raylet.log in their session folders")
        return answers


def read_view(
    connection: ClusterConnection, *tables: Table, optional: Sequence[Table] = (), timeout_s: float | None = None
) -> ClusterView:
    """Reads the nodes, `tables` and `optional` ones. The live nodes are in order: this machine's, heads, others.

    Raises the errors of `ClusterConnection`; without any head, only if `tables` are wanted or no node runs here.
    """
    timeout_s = connection.timeout_s if timeout_s is None else timeout_s
    session = connection.address.session or {}
    local_id = bytes.fromhex(session.get("node_id", ""))
    may_settle = bool(local_id) and not tables
    try:
        wait_s = min(timeout_s, HEADS_WAIT_S) if may_settle else None
        found, note = connection.read_tables(list(dict.fromkeys((Table.NODES, *tables, *optional))), wait_s)
    except GcsUnavailableError as error:
        if not may_settle:
            raise
        local = NodeRecord(local_id, "", {}, {}, 0, "this machine", session.get("pid", 0))
        heads_row = {"node_id": "", "hostname": "the heads", "error": str(error)}
        return ClusterView(connection, timeout_s, [local], unanswered=[heads_row])
    serving, heads = connection.heads()
    live = live_nodes(found[Table.NODES].values())
    live.sort(key=lambda x: (x.node_id != local_id, x.endpoint != serving, x.endpoint not in heads))
    return ClusterView(connection, timeout_s, live, found, note)


def live_nodes(nodes: Iterable[NodeRecord]) -> list[NodeRecord]:
    return [node for node in nodes if node.state is NodeState.ALIVE]


def serving_endpoint(connection: ClusterConnection) -> str:
    """The endpoint at which the head that serves a connection answers queries. The GCS's unix socket does not."""
    serving = connection.heads()[0]
    return serving if serving.startswith("tcp:") else (connection.address.session or {}).get("raylet_endpoint", serving)


def process_rows(answers: Answers[Any]) -> list[dict[str, Any]]:
    """The `processes` of all answers, each with its node's `node_id` and `hostname`."""
    return [
        row | {"node_id": node.node_id.hex(), "hostname": node.hostname}
        for node, answer in answers
        for row in answer["processes"]
    ]


def describe_unanswered(row: dict[str, str]) -> str:
    who = f"node {row['node_id'][:12]} on {row['hostname']}" if row["node_id"] else row["hostname"]
    return f"{who} did not answer ({row['error']})"


def names_of_node(hostname: str, endpoint: str) -> tuple[str, ...]:
    """What names a node beside its id, in lower case: its host, and its address with or without scheme and port."""
    address = endpoint.lower().removeprefix("tcp:")
    host = address.rpartition(":")[0]
    return hostname.lower(), endpoint.lower(), address, host, host.strip("[]")
