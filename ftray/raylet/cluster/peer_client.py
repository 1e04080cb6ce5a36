"""Connects this raylet to its peers, and relays its clients' requests to them.

Role: shell, under the reactor's lock. A node keeps a link to each node that the GCS lists as alive. Clients talk only
to their own node, which relays requests and replies (`ClientSays`, `ClientTold`). `visitors.py` is the other end, and
`dividing.py` computes each node's demand. Tasks, calls and references go directly between processes.

Rules
- Nodes report their load when it changes, and periodically as a heartbeat. A peer that misses its heartbeats is suspect
  (`gcs/state/health.py`): nothing here waits for its answers, and the drivers and workers are notified.
- A broken link is not a death: the node reconnects, and both sides resend their state. Only the GCS declares a node
  dead. All local drivers and workers are then notified (`NodeGone`).
- Events that leave no state to resend, such as a freed object, are kept for replay (`tell`).

Rejected: a link from each owner to each node (thousands instead of a few, and nodes would see an owner's death at
different times); load reports through the leader (an extra hop, and none without a leader).
"""

from __future__ import annotations

import logging
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import asdict

from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.ownership.failure_detector import Word
from ftray.raylet.base.clients import Client
from ftray.raylet.cluster.peer_queries import PeerQueries
from ftray.raylet.cluster.peers import Peer
from ftray.raylet.leasing.cluster_demand import Dividing
from ftray.wire.messages import (
    AskDeathCause,
    AskLife,
    DeathCauseKnown,
    DoomedSeen,
    KillWorker,
    LeaseDemand,
    LeaseEnvironmentFailed,
    LeaseGranted,
    LeaseInfeasible,
    LifeKnown,
    LogLines,
    Message,
    ReturnLeases,
    Unregister,
    decode,
    encode,
)
from ftray.wire.node_messages import (
    AskLoad,
    AvoidNode,
    ClientGone,
    ClientSays,
    ClientTold,
    LeasesOver,
    NodeGone,
    NodeHello,
    NodeLoad,
    ObjectsFound,
    ObjectsTaken,
    OwnerHere,
    OwnerHosted,
    PeerStates,
)
from ftray.wire.process_endpoints import place_of
from ftray.wire.store_messages import ObjectsPrefetched, Whereabouts

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet

log = logging.getLogger("ftray.raylet")

NOTHING: Mapping[bytes, Whereabouts] = {}
WORKERS_KNOWN = 100_000
"""How many remote workers' nodes are remembered, since a former lease holder may ask how one died."""
DEAD_KNOWN = 10_000
EARLY_MAX = 10_000
"""How many messages wait for nodes that the GCS has not listed here yet."""
ANSWER_MS = 200.0
"""The timeout for requested load reports."""
LAST_OUTPUT_MS = 2_000.0
"""The timeout for an exiting driver's last output. Longer, since a stale load is harmless but late lines are lost."""


class Cluster:
    """Relays the requests of local clients to the peers."""

    def __init__(self, raylet: Raylet) -> None:
        self.raylet = raylet
        self.node_id = raylet.node_id
        peers = self.peers = raylet.peers
        self.others, self.dead, self.reachable = peers.alive, peers.dead, peers.reachable
        self.tell, self.pass_on = peers.send, peers.forward
        self.find, self.drop_copies = raylet.copies.find, raylet.copies.drop
        self.dividing = dividing = Dividing(self)
        self._workers: OrderedDict[bytes, bytes] = OrderedDict()
        """Remote worker that a local client has or had leased -> its node."""
        self._doubts: dict[bytes, dict[tuple[bytes, bytes], str]] = defaultdict(dict)
        self._causes: dict[bytes, dict[tuple[bytes, int], AskDeathCause]] = defaultdict(dict)
        self._loads = PeerQueries(raylet.reactor, peers, always_answered=True)
        self._outputs = PeerQueries(raylet.reactor, peers, always_answered=False)
        peers.on_record.subscribe(self._on_record)
        peers.on_joined.subscribe(self._on_joined)
        peers.on_listed_dead.subscribe(lambda node_id, why: raylet.prefetches.node_died(node_id, why))
        peers.on_node_death.subscribe(self._on_death, self._stop_waiting_for)
        peers.on_connected.subscribe(self._on_connected)
        peers.on_disconnected.subscribe(
            lambda peer: dividing.lost(peer.node_id, dead=False),
            lambda peer: raylet.draining.link_lost(peer.node_id),
            self._stop_waiting_for,
        )
        peers.on_suspects_changed.subscribe(self._publish_states)
        peers.on_recovered.subscribe(lambda peer: raylet.leases.on_peer_state(peer.node_id, suspect=False))
        peers.on_suspect.subscribe(self._on_suspect)
        peers.on_checked.subscribe(self._on_checked)
        peers.router.register(NodeLoad, self._on_load)
        peers.router.register_with_payload(ClientTold, self._told)
        peers.router.register(LeasesOver, lambda peer, message: dividing.ended(message.lease_ids))
        peers.router.register(ObjectsTaken, lambda peer, message: raylet.draining.taken(peer.node_id, message))
        peers.router.register(OwnerHosted, lambda peer, message: raylet.heirs.hosted(message))
        peers.router.register(ObjectsFound, raylet.copies.on_found)

    def begin(self) -> None:
        """Starts working as a member of a cluster that other nodes can join."""
        handlers = self.raylet.handlers
        self.dividing.report_own()
        handlers[LeaseDemand] = self.dividing.demand
        handlers[ReturnLeases] = self.dividing.returned
        for kind in (KillWorker, AskDeathCause, DoomedSeen):
            handlers[kind] = partial(self._about_worker, handlers[kind])
        handlers[AskLife] = self._ask_life
        self.peers.start(self.raylet.gcs)

    @property
    def is_known(self) -> bool:
        return self.peers.is_known

    def greeting(self, node_id: bytes) -> list[Message]:
        coming = dict.fromkeys(sorted(self.raylet.heirs.coming()), ())
        hello = NodeHello(self.node_id, {**coming, **self.dividing.leases_at(node_id)}, node_id)
        return [hello, *(OwnerHere(*each) for each in self.raylet.heirs.here().items())]

    def _on_record(self, record: NodeRecord) -> None:
        if record.draining:
            self.dividing.leaves(record.node_id)
        if record.state is not NodeState.ALIVE and record.node_id != self.node_id and record.node_id not in self.dead:
            self.dividing.lost_resources.on_node(record)
            self.dividing.soon()

    def _on_joined(self, record: NodeRecord) -> None:
        self.dividing.view.label(record.node_id, record.labels)
        self.dividing.view.report(record.node_id, record.resources, {})
        self.dividing.lost(record.node_id, dead=False)  # until its link is open
        self.dividing.report_own()

    def _on_death(self, other: Peer) -> None:
        raylet, node_id, why = self.raylet, other.node_id, self.dead[other.node_id]
        raylet.pulls.transfers.node_died(other.address)
        self.dividing.lost(node_id, dead=True)
        self._causes_unknown(other)  # before `NodeGone`, whose summary counts these tasks
        self._doubts.pop(node_id, None)
        raylet.copies.on_node_death(other)
        for client in raylet.clients.by_id.values():
            client.link.send(NodeGone(node_id, why, raylet.heirs.endpoints, other.routine_exit))
        raylet.visitors.node_died(node_id, why)
        raylet.heirs.node_died(node_id, why)
        raylet.draining.node_died(node_id, why)

    def _on_connected(self, other: Peer) -> None:
        self.dividing.linked(other.node_id)
        self.raylet.prefetches.linked(other.node_id)
        for (asker, worker_id), endpoint in self._doubts[other.node_id].items():
            client = self.raylet.clients.by_id.get(asker)
            if client is not None:
                self.pass_on(other, client, AskLife(worker_id, endpoint))

    def _on_load(self, other: Peer, message: NodeLoad) -> None:
        other.avoidable = message.avoided is not None
        self.dividing.load(other.node_id, message)
        if message.asked:
            self._loads.on_reply(other)

    def _on_suspect(self, other: Peer) -> None:
        self.raylet.leases.on_peer_state(other.node_id, suspect=True)
        self.dividing.view.silence(other.node_id)
        self.dividing.soon()
        self.raylet.pulls.transfers.node_died(other.address)
        self._causes_unknown(other)
        self.raylet.copies.on_unreachable(other)

    def _on_checked(self, period_ms: float) -> None:
        for other in self.others.values():
            if other.link is None and self.peers.is_timed_out(other.node_id):
                self.dividing.give_up(other.node_id)
        self.dividing.age(period_ms)

    def _publish_states(self) -> None:
        for client in self.raylet.clients.by_id.values():
            self.send_states(client)

    def send_states(self, client: Client) -> None:
        if self.others and client.wants_peer_states:
            client.link.send(PeerStates(tuple(self.peers.suspicion.suspects)))

    def _stop_waiting_for(self, other: Peer) -> None:
        """The requests to this peer were lost with its link."""
        self._causes_unknown(other)
        self._loads.on_disconnected(other)
        self._outputs.on_disconnected(other)
        self.raylet.copies.on_unreachable(other)

    # --- requests of local clients -----------------------------------------------------------------------------------

    def avoid(self, client: Client, message: AvoidNode) -> None:
        """Forwards an owner's report to the node that it is about."""
        if message.node_id == self.node_id:
            self.raylet.quarantine.begin(message.reason)
        elif message.node_id in self.others and self.others[message.node_id].avoidable:
            self.tell(message.node_id, message)

    def _told(self, other: Peer, told: ClientTold, payload: bytes | bytearray) -> None:
        client = self.raylet.clients.by_id.get(told.worker_id)
        message = decode(told.header)
        if type(message) is LogLines and not message.lines and not message.dropped:
            self._outputs.on_reply(other)
            return
        if client is None or isinstance(message, LeaseInfeasible):  # demand stays within that node's resources
            return
        if isinstance(message, ObjectsPrefetched):
            self.raylet.prefetches.answered(other.node_id, client, message)
            return
        if isinstance(message, LeaseEnvironmentFailed):
            self.dividing.environment_failed(other.node_id, client, message)
            return
        if isinstance(message, LeaseGranted):
            if not self.dividing.granted(other.node_id, client, message):
                # An unreachable node missed that the class was dropped, and would grant again.
                self.pass_on(other, client, LeaseDemand(message.class_id, 0, last=True))
                self.pass_on(other, client, ReturnLeases((message.lease_id,)))
                return
            self._workers[message.worker_id] = other.node_id
            if len(self._workers) > WORKERS_KNOWN:
                self._workers.popitem(last=False)
        elif type(message) is LogLines:
            host = other.address.rpartition(":")[0]
            if host != self.raylet.info.address.rpartition(":")[0]:
                message.host = host.removeprefix("tcp:")
        elif isinstance(message, DeathCauseKnown):
            self._causes[other.node_id].pop((told.worker_id, message.request), None)
        elif isinstance(message, LifeKnown) and message.word != Word.HERE:
            self._doubts[other.node_id].pop((told.worker_id, message.worker_id), None)
        client.link.send(message, payload)

    def _about_worker(self, here: Callable[[Client, Any], None], client: Client, message: Any) -> None:
        """Routes a request about a worker to the node that runs or ran it."""
        node_id = self._workers.get(message.worker_id)
        other = self.reachable(node_id) if node_id is not None else None
        if node_id is None:
            here(client, message)
        elif not isinstance(message, AskDeathCause):
            self.tell(node_id, ClientSays(client.worker_id, client.job_id, encode(message)))
        elif other is not None and other.link is not None:
            self._causes[other.node_id][client.worker_id, message.request] = message
            self.pass_on(other, client, message)
        else:
            self._cause_unknown(node_id, client, message)

    def _causes_unknown(self, other: Peer) -> None:
        """Answers the peer's pending death-cause queries, since tasks wait for them before they fail."""
        while self._causes[other.node_id]:
            (worker_id, _), message = self._causes[other.node_id].popitem()
            if worker_id in self.raylet.clients.by_id:
                self._cause_unknown(other.node_id, self.raylet.clients.by_id[worker_id], message)

    def _cause_unknown(self, node_id: bytes, client: Client, message: AskDeathCause) -> None:
        self.dividing.write_off(client.worker_id, message.lease_id)
        why = self.dead.get(node_id, "its node can't be reached")
        cause = DeathCauseRecord(node_id.hex(), worker_id=message.worker_id.hex(), reason=why)
        client.link.send(DeathCauseKnown(message.request, asdict(cause), node_lost=True))

    def _ask_life(self, client: Client, message: AskLife) -> None:
        message.endpoint = self.raylet.heirs.endpoints.get(message.worker_id, message.endpoint)
        node_id = place_of(message.endpoint).node_id or self._workers.get(message.worker_id, b"")
        other = self.others.get(node_id)
        if node_id in self.dead:
            client.link.send(LifeKnown(message.worker_id, Word.GONE, self.dead[node_id]))
        elif other is None:
            self.raylet.vouching.asked(client, message)
        else:
            self._doubts[other.node_id][client.worker_id, message.worker_id] = message.endpoint
            if other.link is not None:
                self.pass_on(other, client, message)
            else:  # its node is not known to be dead
                client.link.send(LifeKnown(message.worker_id, Word.HERE))

    def client_gone(self, client: Client, heir: bool) -> None:
        """A driver or worker of this node is dead."""
        worker_id = client.worker_id
        self.dividing.client_gone(worker_id)
        for other in self.others.values():
            for doubt in [doubt for doubt in self._doubts[other.node_id] if doubt[0] == worker_id]:
                del self._doubts[other.node_id][doubt]
            if other.link is not None:
                other.link.send(ClientGone(worker_id, heir))

    # --- queries to all peers ----------------------------------------------------------------------------------------

    def ask_loads(self, done: Callable[[], object], limit_ms: float = ANSWER_MS) -> None:
        """Calls `done` when all peers have processed earlier messages and reported their load, or after `limit_ms`."""
        self._loads.start(lambda other: other.link.send(AskLoad()) if other.link else None, done, limit_ms)

    def last_output(self, driver: Client, done: Callable[[], object]) -> None:
        """Calls `done` when all nodes have sent the output of the driver's workers."""
        leaves = Unregister("the driver leaves")
        self._outputs.start(lambda other: self.pass_on(other, driver, leaves), done, LAST_OUTPUT_MS)
