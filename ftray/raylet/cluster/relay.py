"""Relays local clients' requests to other nodes (`FromRemoteClient`), and the replies back (`ToRemoteClient`).

Role: shell, under the reactor's lock. Clients talk only to their own node, which also notifies them of suspect and dead
nodes. A query that cannot reach its node is answered here, or resent after the reconnect.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from msgspec.structs import asdict

from ftray.base.dicts import drop_group, put_bounded
from ftray.base.wire import messages as m
from ftray.base.wire.failure_detector import ProcessStatus
from ftray.base.wire.fence_messages import FenceLease, LeaseFenced
from ftray.base.wire.node_messages import ClientDied, FromRemoteClient, NodeRemoved, PeerStates, ToRemoteClient
from ftray.base.wire.owner_messages import OwnersDecided
from ftray.base.wire.process_endpoints import parse_process_endpoint
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.router import decode_payload
from ftray.base.wire.store_messages import ObjectsPrefetched
from ftray.exceptions import ProtocolError
from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.failures import KILLED_BY_REQUEST
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.events import Event
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.successors import Successors
from ftray.raylet.cluster.outlook import Outlook
from ftray.raylet.cluster.peer_queries import PeerQueries
from ftray.raylet.cluster.peers import Peer, PeerNodes
from ftray.raylet.workers.liveness import Liveness

WORKERS_MAX = 100_000
"""How many remote workers' nodes are remembered, since a former lease owner may ask how one died."""
LAST_OUTPUT_MS = 2_000.0
"""The timeout for an exiting driver's last output; later lines are lost."""
RELAYED = (
    m.LeaseGranted, m.LeaseInfeasible, m.LeaseReclaim, m.LeaseEnvironmentFailed, m.WorkerKillNotice, m.LogLines,
    m.TraceEvents, m.DeathCauseReply, m.LivenessReply, m.ObjectsMoved, ObjectsPrefetched, m.LeaseHeap, LeaseFenced,
    m.FilesKept, m.TasksLeft,
)  # fmt: skip
"""What a node may send to a process of another."""


class RemoteLeases(Protocol):
    """The record of local clients' leases on other nodes."""

    def accept_grant(self, node_id: bytes, client: Client, message: m.LeaseGranted) -> bool: ...
    def on_environment_failed(self, node_id: bytes, client: Client, message: m.LeaseEnvironmentFailed) -> None: ...
    def write_off(self, worker_id: bytes, lease_id: int) -> None: ...


class ClientRelay:
    def __init__(
        self,
        reactor: Reactor,
        info: NodeInfo,
        clients: Clients,
        peers: PeerNodes,
        liveness: Liveness,
        successors: Successors,
        leases: RemoteLeases,
        outlook: Outlook,
    ) -> None:
        self._info = info
        self._clients = clients
        self._peers = peers
        self._outlook = outlook
        self._liveness = liveness
        self._owners = successors.owners
        self._leases = leases
        self._when_decided = successors.when_decided
        self.on_prefetched: Event[[bytes, Client, ObjectsPrefetched]] = Event()
        self.output_queries = PeerQueries(reactor, always_answered=False)
        self._workers: OrderedDict[bytes, bytes] = OrderedDict()
        """Remote worker that a local client has or had leased -> its node."""
        self._liveness_queries: dict[bytes, dict[tuple[bytes, bytes], str]] = defaultdict(dict)
        """By node: (local client, remote process) -> its endpoint."""
        self._cause_queries: dict[bytes, dict[tuple[bytes, int], m.GetDeathCause | FenceLease]] = defaultdict(dict)
        """By node, then by local client and request."""

    # --- from local clients ------------------------------------------------------------------------------------------

    def on_worker_request(self, local: Callable[[Client, Any], None], client: Client, message: Any) -> None:
        """Routes a request about a worker to the node that runs or ran it; `local` is this node's handler."""
        node_id = self._workers.get(message.worker_id)
        if isinstance(message, m.GetDeathCause) and message.node_id:
            node_id = message.node_id
        if node_id is None:
            local(client, message)
        elif not isinstance(message, m.GetDeathCause | FenceLease):
            self._peers.send(node_id, FromRemoteClient(client.worker_id, client.job_id, m.encode(message)))
        elif (peer := self._peers.reachable(node_id) and self._peers.use(node_id)) and (peer.link or peer.opening):
            self._cause_queries[node_id][client.worker_id, message.request] = message
            self._peers.forward(peer, client, message)
        else:
            self._reply_node_lost(node_id, client, message)

    def on_check_liveness(self, client: Client, message: m.CheckLiveness) -> None:
        node_id = parse_process_endpoint(message.endpoint).node_id
        self._when_decided(partial(self._check_liveness, client, message), node_id)

    def _check_liveness(self, client: Client, message: m.CheckLiveness) -> None:
        if client.gone:
            return
        message.endpoint = self._owners.endpoint_of(message.worker_id) or message.endpoint
        node_id = parse_process_endpoint(message.endpoint).node_id or self._workers.get(message.worker_id, b"")
        peer = self._peers.alive.get(node_id)
        if self._owners.is_pending(message.worker_id):
            self._liveness.on_check_liveness(client, message)
        elif node_id in self._peers.dead:
            client.link.send(m.LivenessReply(message.worker_id, ProcessStatus.GONE, self._peers.dead[node_id]))
        elif peer is None:
            self._liveness.on_check_liveness(client, message)
        else:
            self._liveness_queries[node_id][client.worker_id, message.worker_id] = message.endpoint
            if peer.link is not None:
                self._peers.forward(peer, client, message)
            else:  # its node is not known to be dead
                client.link.send(m.LivenessReply(message.worker_id, ProcessStatus.HERE))

    def on_move_seen(self, client: Client, message: m.ObjectsMovedAck) -> None:
        if (peer := self._peers.alive.get(message.from_node)) is not None:
            self._peers.forward(peer, client, message)

    def request_last_output(self, driver: Client, done: Callable[[], object]) -> None:
        """Calls `done` when the nodes have sent the output of the driver's workers. All that have any are linked."""
        request = m.Unregister("the driver exits")
        peers = self._peers.linked.values()
        self.output_queries.start(peers, lambda peer: self._peers.forward(peer, driver, request), done, LAST_OUTPUT_MS)

    def on_client_gone(self, client: Client, has_successor: bool) -> None:
        for queries in self._liveness_queries.values():
            drop_group(queries, client.worker_id)
        for causes in self._cause_queries.values():
            drop_group(causes, client.worker_id)
        self._peers.broadcast(ClientDied(client.worker_id, has_successor))

    # --- from other nodes --------------------------------------------------------------------------------------------

    def on_reply(self, peer: Peer, reply: ToRemoteClient, payload: bytes) -> None:
        client = self._clients.by_id.get(reply.worker_id)
        node_id = peer.node_id
        message = decode_payload(m.decode, reply, reply.header)
        if not isinstance(message, RELAYED):
            raise ProtocolError(f"only a process's own node sends it {type(message).__name__}")
        if type(message) is m.LogLines and not message.lines and not message.dropped:
            self.output_queries.on_reply(peer)
            return
        if client is None or isinstance(message, m.LeaseInfeasible):  # demand stays within that node's resources
            return
        if isinstance(message, ObjectsPrefetched):
            self.on_prefetched.emit(node_id, client, message)
            return
        if isinstance(message, m.LeaseEnvironmentFailed):
            self._leases.on_environment_failed(node_id, client, message)
            return
        if isinstance(message, m.LeaseGranted):
            if not self._leases.accept_grant(node_id, client, message):
                # An unreachable node missed that the class was dropped, and would grant again.
                self._peers.forward(peer, client, m.LeaseDemand(message.class_id, 0, last=True))
                self._peers.forward(peer, client, m.ReturnLeases((message.lease_id,)))
                return
            put_bounded(self._workers, message.worker_id, node_id, WORKERS_MAX)
        elif type(message) is m.LogLines:
            host = peer.address.rpartition(":")[0]
            if host != self._info.address.rpartition(":")[0]:
                message.host = host.removeprefix("tcp:")
        elif isinstance(message, m.DeathCauseReply) or (isinstance(message, LeaseFenced) and message.request):
            if self._cause_queries[node_id].pop((reply.worker_id, message.request), None) is None:
                return
        elif isinstance(message, m.LivenessReply) and message.state != ProcessStatus.HERE:
            self._liveness_queries[node_id].pop((reply.worker_id, message.worker_id), None)
        client.link.send(message, payload)

    def needed_nodes(self) -> list[bytes]:
        """The nodes that owe an answer, or the news of a death."""
        return [x for table in (self._liveness_queries, self._cause_queries) for x, waiting in table.items() if waiting]

    def on_connected(self, peer: Peer) -> None:
        self.output_queries.on_connected(peer)
        for (client_id, _), message in self._cause_queries.get(peer.node_id, {}).items():
            self._peers.forward(peer, self._clients.by_id[client_id], message)
        for (client_id, worker_id), endpoint in self._liveness_queries.get(peer.node_id, {}).items():
            self._peers.forward(peer, self._clients.by_id[client_id], m.CheckLiveness(worker_id, endpoint))

    def on_unreachable(self, peer: Peer) -> None:
        """Answers the peer's pending death-cause queries, since tasks wait for them before they fail."""
        for (client_id, _), message in reversed(self._cause_queries.pop(peer.node_id, {}).items()):
            if client_id in self._clients.by_id:
                self._reply_node_lost(peer.node_id, self._clients.by_id[client_id], message)

    def on_node_death(self, peer: Peer) -> None:
        self.on_unreachable(peer)  # before `NodeRemoved`, whose summary counts these tasks
        self._liveness_queries.pop(peer.node_id, None)
        why = self._peers.dead[peer.node_id]
        is_requested = KILLED_BY_REQUEST in why
        clients = list(self._clients.by_id.values())
        for client in clients:
            client.link.send(NodeRemoved(peer.node_id, why, peer.routine_exit, peer.is_spot, is_requested))

        def on_decided() -> None:
            endpoints = self._owners.endpoints()
            for client in clients:
                client.link.send(OwnersDecided(peer.node_id, why, endpoints))

        self._when_decided(on_decided)

    def on_suspects_changed(self) -> None:
        for client in self._clients.by_id.values():
            self.send_suspects(client)

    def send_suspects(self, client: Client) -> None:
        if self._peers.alive:
            client.link.send(
                PeerStates(tuple(self._peers.suspicion.suspects), self._peers.rejoined, *self._outlook.current)
            )

    def _reply_node_lost(self, node_id: bytes, client: Client, message: m.GetDeathCause | FenceLease) -> None:
        if isinstance(message, FenceLease):
            client.link.send(LeaseFenced(message.request, message.lease_id))
            return
        self._leases.write_off(client.worker_id, message.lease_id)
        why = self._peers.dead.get(node_id, "its node can't be reached")
        cause = DeathCauseRecord(node_id.hex(), worker_id=message.worker_id.hex(), reason=why)
        client.link.send(m.DeathCauseReply(message.request, asdict(cause), node_lost=True))
