"""CLI queries about the cluster's state: status, resources and peers.

Role: shell. Cluster data comes from the GCS (`gcs_tables.py`); without the GCS, a node still reports its own state.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.base import system
from ftray.base.ids import host_of, is_address_resource
from ftray.base.wire.node_queries import GetPeers, GetResources, GetStatus, StopNode
from ftray.base.wire.process_queries import GetRunning
from ftray.gcs.client import GcsClient
from ftray.gcs.state.rows import group_row, is_listed, node_row, waiting_actors
from ftray.gcs.state.tables import ActorRecord, GroupRecord, JobRecord, NodeRecord, Table
from ftray.raylet.admin.gcs_tables import Tables, read_tables
from ftray.raylet.admin.local_status import LocalStatus, node_resources
from ftray.raylet.admin.reclaim import Reclaimer
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.worker_queries import Reply, WorkerQueries
from ftray.raylet.cluster.far_nodes import FarNodes
from ftray.raylet.cluster.load_reports import LoadReports
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.leasing.actors import Actors, Stage
from ftray.raylet.leasing.cluster_demand import ClusterDemand
from ftray.raylet.leasing.leases import Leases

if TYPE_CHECKING:
    from ftray.base.wire.query_answers import Resources, Running

REPLY_MS = 200.0
"""How long workers may take to report their running task."""
STATUS_EXIT_MS, RESOURCES_EXIT_MS = 100.0, 1_000.0
"""How long to wait for exiting workers: for a status query, and for a driver's resource query."""
_TABLES = (Table.NODES, Table.JOBS, Table.ACTORS, Table.PLACEMENT_GROUPS)


class StateQueries:
    def __init__(
        self,
        gcs: GcsClient,
        clients: Clients,
        loads: LoadReports,
        leases: Leases,
        actors: Actors,
        demand: ClusterDemand,
        queries: WorkerQueries,
        reclaimer: Reclaimer,
        local: LocalStatus,
        far: FarNodes,
        info: NodeInfo,
        peers: PeerNodes,
    ) -> None:
        self._info = info
        self._peers = peers
        self._gcs = gcs
        self._clients = clients
        self._loads = loads
        self._leases = leases
        self._actors = actors
        self._demand = demand
        self._queries = queries
        self._reclaimer = reclaimer
        self._local = local
        self._far = far

    def on_resources(self, query: Query[GetResources]) -> None:
        @query.later
        def reply() -> None:
            scheduler = self._leases.scheduler
            nodes = {self._gcs.node_id.hex(): scheduler.available}
            total = node_resources(scheduler.total, self._info.address)
            available = node_resources(scheduler.available, self._info.address)
            addresses = _addresses(scheduler.available, self._info.address)
            for node_id, (has, free) in self._demand.view.amounts().items():
                if node_id != self._gcs.node_id:
                    peer = self._peers.alive.get(node_id)
                    endpoint = "" if peer is None else peer.address
                    _add(total, node_resources(has, endpoint))
                    _add(available, node_resources(free, endpoint))
                    _add(addresses, _addresses(free, endpoint))
                    nodes[node_id.hex()] = free
            answer: Resources = {"total": total, "available": available, "available_addresses": addresses}
            if query.arguments.per_node:
                answer["per_node"] = nodes
            query.reply(answer)

        requester = query.arguments.asker
        self._reclaimer.reclaim(bytes.fromhex(requester), RESOURCES_EXIT_MS, lambda: self._loads.request_all(reply))

    def on_status(self, query: Query[GetStatus]) -> None:
        self._reclaimer.reclaim(b"", STATUS_EXIT_MS, query.later(partial(self._status, query)))

    def _status(self, query: Query[GetStatus]) -> None:
        running: list[dict[bytes, str]] = []
        idle_actors: set[bytes] = set()
        read: list[dict[str, Any] | None] = []

        def reply_if_complete() -> None:
            if running and read:
                query.reply({**self._local.snapshot(running[0], idle_actors), "gcs": read[0]})

        @query.later
        def on_tables(suspects: Collection[bytes], tables: Tables, source: dict[str, Any]) -> None:
            status = _gcs_status(tables, suspects, self._demand.avoided)
            read.append({**status, **source} if tables else None)
            reply_if_complete()

        @query.later
        def on_replies(replies: list[Reply[Running]]) -> None:
            answers = {x.worker_id: x.answer for x in replies if x.answer is not None}
            actors = {x: actor for x in answers if (actor := self._actors.in_worker(x)) is not None}
            idle_actors.update(
                x for x, actor in actors.items() if answers[x].get("idle") and actor.stage is Stage.ALIVE
            )
            running.append({x: answer.get("running", "") for x, answer in answers.items() if x not in actors})
            reply_if_complete()

        # Only a worker knows its running task; the node knows just its lease.
        leased = [x for x in self._clients.by_id.values() if x.lease_id]
        self._queries.ask(leased, GetRunning(), REPLY_MS, on_replies)
        if query.arguments.gcs:
            self._far.survey(lambda suspects: read_tables(self._gcs, _TABLES, partial(on_tables, suspects)))
        else:
            on_tables((), {}, {})

    def on_peers(self, query: Query[GetPeers]) -> None:
        @query.later
        def reply(suspects: Collection[bytes]) -> None:
            avoided = {node_id.hex(): why for node_id, why in self._demand.avoided.items()}
            ids = sorted(each.hex() for each in suspects)
            query.reply({"node_id": self._gcs.node_id.hex(), "suspects": ids, "avoided": avoided})

        self._far.survey(reply)


def on_stop(stop: Callable[[str], None], query: Query[StopNode]) -> None:
    query.reply({"stopping": True, "pid": system.getpid()})
    query.link.flush()
    stop("a CLI client asked this node to stop")


def _addresses(amounts: dict[str, float], endpoint: str) -> dict[str, float]:
    host = host_of(endpoint)
    return {name: amounts[name] for name in amounts if is_address_resource(name, host) and "_group_" not in name}


def _add(amounts: dict[str, float], more: dict[str, float]) -> None:
    for name, amount in more.items():
        amounts[name] = amounts.get(name, 0.0) + amount


def _gcs_status(tables: Tables, suspects: Collection[bytes], avoided: Mapping[bytes, str]) -> dict[str, Any]:
    counts: dict[str, dict[str, int]] = {}
    nodes = []
    groups: list[dict[str, Any]] = []
    for table, rows in tables.items():
        states: dict[str, int] = {}
        for record in filter(is_listed, rows.values()):
            if isinstance(record, GroupRecord):
                groups.append(group_row(record))
            if isinstance(record, NodeRecord | JobRecord | ActorRecord | GroupRecord):
                state = record.condition if isinstance(record, NodeRecord | ActorRecord) else record.state.name
                states[state] = states.get(state, 0) + 1
            if isinstance(record, NodeRecord):
                nodes.append(node_row(record, record.node_id in suspects, avoided.get(record.node_id, "")))
        if states or table is not Table.PLACEMENT_GROUPS:  # few programs create any
            counts[table.value] = states
    return {"counts": counts, "nodes": nodes, "placement_groups": groups, "waiting_actors": waiting_actors(tables)}
