"""Answers the queries about the state of this node and its cluster: status, resources, peers and copies of objects.

Role: shell, under the reactor's lock. Without the GCS, a node still reports its own state.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.base import system
from ftray.base.ids import host_of, is_address_resource
from ftray.base.wire.gather import Cancel, gather
from ftray.base.wire.node_queries import GetObjectCopies, GetPeers, GetResources, GetStatus, GetStoreSizes, StopNode
from ftray.base.wire.process_queries import GetRunning, ReleaseIdleLeases
from ftray.gcs.client import GcsClient, leaderless_note
from ftray.gcs.state.rows import group_row, is_listed, node_row, waiting_actors
from ftray.gcs.state.tables import ActorRecord, GroupRecord, JobRecord, NodeRecord, Record, Table
from ftray.raylet.admin.local_status import describe_node
from ftray.raylet.admin.parts import NodeParts, node_resources
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.worker_queries import Reply
from ftray.raylet.leasing.actors import Stage

if TYPE_CHECKING:
    from ftray.base.wire.query_answers import Resources, Running

REPLY_MS = 200.0
"""How long workers may take to report their running task."""
STATUS_EXIT_MS, RESOURCES_EXIT_MS = 100.0, 1_000.0
"""How long to wait for exiting workers: for a status query, and for a driver's resource query."""
OWNERS_WAIT_MS = 200.0
STORES_WAIT_MS = 5_000.0
"""Long enough for a busy node: askers size their work by the reply, and ask each node only once."""
POLL_MS = 2.0
GCS_WAIT_MS = 1_000
_TABLES = (Table.NODES, Table.JOBS, Table.ACTORS, Table.PLACEMENT_GROUPS)


Tables = dict[Table, dict[bytes, Record]]


def on_resources(node: NodeParts, query: Query[GetResources]) -> None:
    @query.later
    def reply() -> None:
        scheduler = node.leases.scheduler
        nodes = {node.gcs.node_id.hex(): scheduler.available}
        total = Counter(node_resources(scheduler.total, node.info.address))
        available = Counter(node_resources(scheduler.available, node.info.address))
        addresses = Counter(_addresses(scheduler.available, node.info.address))
        for node_id, (has, free) in node.demand.view.amounts().items():
            if node_id != node.gcs.node_id:
                peer = node.peers.alive.get(node_id)
                endpoint = "" if peer is None else peer.address
                total.update(node_resources(has, endpoint))
                available.update(node_resources(free, endpoint))
                addresses.update(_addresses(free, endpoint))
                nodes[node_id.hex()] = free
        answer: Resources = {"total": {**total}, "available": {**available}, "available_addresses": {**addresses}}
        if query.arguments.per_node:
            answer["per_node"] = nodes
        query.reply(answer)

    requester = query.arguments.asker
    _reclaim(node, bytes.fromhex(requester), RESOURCES_EXIT_MS, lambda: node.loads.request_all(reply))


def on_store_sizes(node: NodeParts, query: Query[GetStoreSizes]) -> None:
    def reply() -> None:
        stores = {node_id: peer.store_bytes for node_id, peer in node.peers.alive.items() if peer.store_bytes}
        stores[node.info.node_id] = node.store.capacity_and_free()
        query.reply({"stores": {node_id.hex(): list(sizes) for node_id, sizes in stores.items()}})

    node.loads.request(map(bytes.fromhex, query.arguments.ask), reply, STORES_WAIT_MS)


def on_status(node: NodeParts, exposed: Callable[[], list[str]], query: Query[GetStatus]) -> None:
    _reclaim(node, b"", STATUS_EXIT_MS, query.later(partial(_status, node, exposed, query)))


def _status(node: NodeParts, exposed: Callable[[], list[str]], query: Query[GetStatus]) -> None:
    running: list[dict[bytes, str]] = []
    idle_actors: set[bytes] = set()
    read: list[dict[str, Any] | None] = []

    def reply_if_complete() -> None:
        if running and read:
            query.reply({**describe_node(node, exposed(), running[0], idle_actors), "gcs": read[0]})

    @query.later
    def on_tables(suspects: Collection[bytes], tables: Tables, source: dict[str, Any]) -> None:
        status = _gcs_status(tables, suspects, node.demand.avoided)
        read.append({**status, **source} if tables else None)
        reply_if_complete()

    @query.later
    def on_replies(replies: list[Reply[Running]]) -> None:
        answers = {x.worker_id: x.answer for x in replies if x.answer is not None}
        actors = {x: actor for x in answers if (actor := node.actors.in_worker(x)) is not None}
        idle_actors.update(x for x, actor in actors.items() if answers[x].get("idle") and actor.stage is Stage.ALIVE)
        running.append({x: answer.get("running", "") for x, answer in answers.items() if x not in actors})
        reply_if_complete()

    # Only a worker knows its running task; the node knows just its lease.
    leased = [x for x in node.clients.by_id.values() if x.lease_id]
    node.queries.ask(leased, GetRunning(), REPLY_MS, on_replies)
    if query.arguments.gcs:
        node.far.survey(lambda suspects: _read_tables(node.gcs, partial(on_tables, suspects)))
    else:
        on_tables((), {}, {})


def on_peers(node: NodeParts, query: Query[GetPeers]) -> None:
    @query.later
    def reply(suspects: Collection[bytes]) -> None:
        avoided = {node_id.hex(): why for node_id, why in node.demand.avoided.items()}
        ids = sorted(each.hex() for each in suspects)
        query.reply({"node_id": node.gcs.node_id.hex(), "suspects": ids, "avoided": avoided})

    node.far.survey(reply)


def on_object_copies(node: NodeParts, query: Query[GetObjectCopies]) -> None:
    """Says which of some objects this node has, and which nodes have fetched them from it."""
    table = node.store.table
    rows = [
        (x in table, table.is_spilled(x), sorted(map(bytes.hex, node.pulls.requesters_of(x))))
        for x in query.arguments.object_ids
    ]
    query.reply({"copies": rows})


def on_stop(stop: Callable[[str], None], query: Query[StopNode]) -> None:
    query.reply({"stopping": True, "pid": system.getpid()})
    query.link.flush()
    stop("a CLI client asked this node to stop")


def _reclaim(node: NodeParts, requester: bytes, exit_wait_ms: float, done: Callable[[], None]) -> None:
    """Calls `done` once finished work has given back its resources. Earlier messages of `requester` come first.

    Owners keep an idle worker briefly for a next task, and exiting workers hold their resources until they are gone.
    Users count neither as in use. Owners reply on the links on which they return leases, so the replies come after the
    returns. All waits are bounded: an owner's interpreter may be busy, and an actor may have calls to finish.
    """
    owners = {lease.client_id for lease in node.leases.by_id.values()} | {requester}
    clients = [client for owner in sorted(owners) if (client := node.clients.by_id.get(owner)) is not None]
    deadline_ms = node.reactor.now_ms() + OWNERS_WAIT_MS + exit_wait_ms

    def poll() -> None:
        if _is_releasing(node) and node.reactor.now_ms() < deadline_ms:
            node.reactor.call_later(POLL_MS, poll)
        else:
            done()

    node.queries.ask(clients, ReleaseIdleLeases(), OWNERS_WAIT_MS, lambda replies: poll())


def _is_releasing(node: NodeParts) -> bool:
    """Whether a worker with resources is exiting, or is being granted to an owner that will return it."""
    killed = (node.clients.by_id.get(x) for x, process in node.processes.by_id.items() if process.kill_reason)
    return (
        any(actor.stopping for actor in node.actors.hosted.values())
        or any(row.held > row.want and row.token is None for row in node.leases.scheduler.demands())
        or any(client is not None and client.lease_id for client in killed)
    )


def _read_tables(gcs: GcsClient, done: Callable[[Tables, dict[str, Any]], None]) -> None:
    """Reads from any head, also without a leader, and calls `done(tables, source)` once.

    It omits tables that take over `GCS_WAIT_MS`. `source` names the head, and says if it does not lead.
    """

    def read(table: Table, on_rows: Callable[[dict[bytes, Record]], None]) -> Cancel:
        return partial(gcs.cancel_read, gcs.read_all(table, on_rows, cached=True))

    def finish(found: Tables) -> None:
        note = {} if gcs.connected or not found else {"note": leaderless_note(gcs)}
        done(found, {"head": gcs.served_by, "leads": gcs.connected, **note})

    gather(gcs.reactor, {table: partial(read, table) for table in _TABLES if gcs.served_by}, GCS_WAIT_MS, finish)


def _addresses(amounts: dict[str, float], endpoint: str) -> dict[str, float]:
    host = host_of(endpoint)
    return {name: amounts[name] for name in amounts if is_address_resource(name, host) and "_group_" not in name}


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
