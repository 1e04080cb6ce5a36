"""Divides the lease demand of this node's drivers and workers over the cluster.

Role: shell around `scheduling/demands.py`, under the reactor's lock. `cluster/relay.py` delivers the lease messages
of other nodes.

Rules
- Linked peers' free resources are known from their own reports. Sending demand to a node links it; `node_search.py`
  looks further.
- A division costs time in proportion to the linked nodes, so with many of them changes are batched.
- A dispatch causes a division only if it has changed something. A division causes a dispatch, and two `SPREAD` classes
  may swap their nodes in each one.
- A node receives the lower demand before a returned lease; otherwise it would grant that lease again.
- Tasks without a priority inherit a positive one from the task that submits them, which probably waits for them.
- Leases of retriable tasks are cut off when their node has been unreachable for the longer heartbeat timeout.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Any

from ftray.base import system
from ftray.base.dicts import drop_group
from ftray.base.wire.messages import (
    LeaseDemand,
    LeaseEnvironmentFailed,
    LeaseGranted,
    LeaseInfeasible,
    ReturnLeases,
    encode,
)
from ftray.base.wire.node_messages import FromRemoteClient, LeasesEnded, LeaseUnreachable, NodeLoad
from ftray.base.wire.reactor import Alarm, Reactor
from ftray.base.wire.store_messages import RemoteLocation
from ftray.base.wire.usage import ClassUsage, Launchable
from ftray.gcs.client import GcsClient
from ftray.gcs.state.lost_resources import LostResources
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.events import Event
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.base.traces import Traces
from ftray.raylet.cluster.far_nodes import FarNodes
from ftray.raylet.cluster.peers import Peer, PeerNodes
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.node_search import NodeSearch
from ftray.raylet.leasing.task_lease import TaskLease
from ftray.raylet.memory.logic.victims import HeapRoom
from ftray.raylet.objects.store_service import StoreService
from ftray.raylet.scheduling.cluster import QUEUE_NODES, ClusterView
from ftray.raylet.scheduling.demands import Demands, Key, LeaseTarget
from ftray.raylet.scheduling.resources import ResourceSet
from ftray.runtime_env import has_installer, has_preload

NOTHING: Mapping[bytes, RemoteLocation] = {}
AWAITING_SHOWN = 10
HEIRS = 16
"""How many nodes a draining node links with, to take over its objects and owners."""
PAUSE_MS_EACH = 0.05
"""The average time between divisions, for each linked node beyond `QUEUE_NODES`."""
BURST = 8
"""How many divisions may follow each other at once, after a quiet time."""


class ClusterDemand:
    def __init__(
        self,
        reactor: Reactor,
        info: NodeInfo,
        status: NodeStatus,
        clients: Clients,
        traces: Traces,
        peers: PeerNodes,
        store: StoreService,
        leases: Leases,
        gcs: GcsClient,
        far: FarNodes,
    ) -> None:
        self._info = info
        self._status = status
        self._clients = clients
        self._traces = traces
        self._peers = peers
        self._store = store
        self._leases = leases
        self.view = ClusterView(info.node_id)
        self._lost_resources = LostResources()
        self._demands = Demands(self.view, leases.scheduler.held, self._lost_resources.reason)
        self.avoided: Mapping[bytes, str] = self._demands.avoided
        self._awaiting_elsewhere: dict[bytes, tuple[tuple[str, str], ...]] = {}
        self._declared: dict[Key, LeaseDemand] = {}
        """The first demand of each class, which has the fields that are sent only once."""
        self._own_changed = False
        """The view is updated lazily, since that is costly with many placement groups."""
        self._has_news = False
        """Something has changed since the last division of the demand."""
        self._written_off: dict[bytes, list[tuple[bytes, int]]] = {}
        """Unreachable node -> (client, lease). These are still reported as held, so that the node kills their workers
        on request and does not treat them as idle."""
        self.on_divided: Event[[]] = Event()
        """Demand or leases may have changed."""
        self._reactor = reactor
        self._search = NodeSearch(gcs, peers, far, self._demands)
        self._review_later = Alarm(reactor, self._review).set
        self._next_division_ms = 0.0
        self._unreported: set[bytes] = set()
        """Nodes whose first report on a new link is awaited, and with it their demand."""
        self._returned: list[tuple[Peer, Client, int]] = []
        """Leases to return after the next division."""

    # --- from local clients ------------------------------------------------------------------------------------------

    def on_demand(self, client: Client, message: LeaseDemand) -> None:
        """Sets a client's cluster-wide demand for one class."""
        key = (client.worker_id, message.class_id)
        if client.lease_id and not message.priority:
            message.priority = max(0.0, self._leases.scheduler.priority_of(client.lease_id))
        if key not in self._demands:
            if not self._peers.started and message.where is None:  # a single node has nothing to divide
                self._leases.demand(client, message)
                return
            try:
                request = ResourceSet.of(message.resources or {})
            except TypeError, ValueError:
                request = None
            if not self._peers.alive:
                self.report_own()
            if message.resources is None or request is None or not client.job_id:
                self._leases.demand(client, message)  # which reports the error
                return
            self._demands.declare(
                key, request, message.prefer, message.spread, message.where, message.heap_bytes, message.run_ms
            )
            self._declared[key] = message
            is_announcement = message.environment and not message.want and not message.last and message.where is None
            if is_announcement and (has_installer(message.environment) or has_preload(message.environment)):
                self._install_eagerly(key)
        count = max(message.want, 0)
        self._demands.want(
            key, count, message.last, message.failed_on, message.excluded, message.priority, message.backlog
        )
        if message.want > 0:
            self._search.on_wanted(self._demands.request_of(key))
        if message.arguments:
            self._divide(message.arguments)
        else:
            self._divide_if_due()

    def _install_eagerly(self, key: tuple[bytes, int]) -> None:
        """Has each node with CPUs install a job's packages. A demand for no lease would otherwise reach no node."""
        for node_id, (total, _) in self.view.amounts().items():
            if total.get("CPU") and (node_id == self._info.node_id or self.view.stays(node_id)):
                peer = self._peers.use(node_id)
                if peer is None or peer.link is not None:
                    self._send(LeaseTarget(key, node_id, 0))
                else:
                    demand = encode(self._message(LeaseTarget(key, node_id, 0), NOTHING))
                    self._peers.send(node_id, FromRemoteClient(key[0], self._clients.by_id[key[0]].job_id, demand))

    def on_return(self, client: Client, message: ReturnLeases) -> None:
        if not self._peers.started:
            self._leases.on_return(client, message)
            return
        self._leases.shrink(client, message.shrunk)
        for lease_id, resources in message.shrunk.items():
            found = self._demands.leases.get(lease_id)
            if found is not None and (peer := self._peers.alive.get(found[1])) is not None:
                self._peers.forward(peer, client, ReturnLeases((), {lease_id: resources}))
        own: list[int] = []
        for lease_id in message.lease_ids:
            found = self._demands.leases.get(lease_id)
            if found is None:
                own.append(lease_id)
            elif found[0][0] == client.worker_id:
                self._demands.ended(lease_id)
                peer = self._peers.alive.get(found[1])
                if peer is not None:
                    self._returned.append((peer, client, lease_id))
        if own:
            local = self._leases.by_id
            keys = [(client.worker_id, local[lease_id].class_id) for lease_id in own if lease_id in local]
            self._leases.end_returned(client, tuple(own))
            for key in keys:
                self._demands.ended_here(key)
            self._divide()
        else:
            self._divide_if_due()

    def on_lease_lost(self, lease: TaskLease) -> None:
        """This node may be unable to replace the lease, so the owner's node must divide the demand again."""
        if (client := self._clients.remote.get(lease.client_id)) is not None:
            self._peers.reply(client.node_id, LeasesEnded((lease.lease_id,)))
        if (key := (lease.client_id, lease.class_id)) in self._demands:
            self._demands.ended_here(key)
            self._divide_soon()

    def on_client_gone(self, worker_id: bytes) -> None:
        self._demands.forget_client(worker_id)
        drop_group(self._declared, worker_id)

    # --- from other nodes --------------------------------------------------------------------------------------------

    def on_connected(self, peer: Peer) -> None:
        """Sends a newly connected or reconnected node its full demand."""
        for level in self._demands.linked(peer.node_id):
            self._send(level)
        self._written_off.pop(peer.node_id, None)
        self._unreported.add(peer.node_id)

    def needed_nodes(self) -> list[bytes]:
        heirs = self.view.heirs(HEIRS) if self._status.draining else ()
        return [*self._demands.nodes_in_use(), *self._written_off, *self.avoided, *heirs]

    def on_unlinked(self, peer: Peer) -> None:
        self.view.unwatch(peer.node_id)
        self._awaiting_elsewhere.pop(peer.node_id, None)

    def leases_at(self, node_id: bytes) -> dict[bytes, tuple[int, ...]]:
        """Each local client's leases on that node."""
        leases: dict[bytes, list[int]] = {worker_id: [] for worker_id in self._clients.by_id}
        for worker_id, lease_id in (*self._demands.leases_at(node_id), *self._written_off.get(node_id, ())):
            leases.get(worker_id, []).append(lease_id)
        return {worker_id: tuple(ids) for worker_id, ids in leases.items()}

    def on_record(self, record: NodeRecord) -> None:
        if record.draining:
            self.avoid_draining(record.node_id)
        if record.state is not NodeState.ALIVE and record.node_id != self._info.node_id:
            if record.node_id not in self._peers.dead:
                self._lost_resources.on_node(record)
                self._divide_soon()

    def on_joined(self, record: NodeRecord) -> None:
        self.view.add(record.node_id, record.resources, record.labels)
        self._own_changed = True
        self._divide_soon()

    def on_disconnected(self, peer: Peer) -> None:
        self._demands.forget_node(peer.node_id, dead=False)
        self._divide_soon()

    def on_suspect(self, peer: Peer) -> None:
        self.view.silence(peer.node_id)
        self._divide_soon()

    def on_node_death(self, peer: Peer) -> None:
        self._demands.forget_node(peer.node_id, dead=True)
        self._unreported.discard(peer.node_id)
        self._awaiting_elsewhere.pop(peer.node_id, None)
        self._written_off.pop(peer.node_id, None)
        self._divide_soon()

    def on_checked(self, elapsed_ms: float) -> None:
        for node_id, peer in self._peers.linked.items():
            if peer.link is None and self._peers.is_timed_out(node_id):
                self._cut_off(node_id)
        if self._leases.scheduler.heap.is_known:  # Free memory changes without a dispatch.
            self.on_dispatched()
        if self._search.on_checked(elapsed_ms) | self._demands.age(elapsed_ms):
            self._divide_soon()

    def has_staying_peer(self) -> bool:
        """Whether another node, even a suspect one, could take over from this one."""
        return any(map(self.view.stays, self._peers.alive))

    def _cut_off(self, node_id: bytes) -> None:
        """Cuts off the retriable leases on a node that has long been unreachable."""
        for key, lease_id in self._demands.replaceable_at(node_id):
            if self._declared[key].retriable:
                self._clients.by_id[key[0]].link.send(LeaseUnreachable(lease_id))
                self.write_off(key[0], lease_id)

    def write_off(self, worker_id: bytes, lease_id: int) -> None:
        """Stops counting a lease that its owner has lost and whose node cannot report its end."""
        found = self._demands.leases.get(lease_id)
        if found is not None and found[0][0] == worker_id:
            self._written_off.setdefault(found[1], []).append((worker_id, lease_id))
            self.end_leases((lease_id,))

    def accept_grant(self, node_id: bytes, client: Client, message: LeaseGranted) -> bool:
        """Whether the lease is wanted."""
        if wanted := self._demands.granted((client.worker_id, message.class_id), node_id, message.lease_id):
            self._divide_soon()
        return wanted

    def on_environment_failed(self, node_id: bytes, client: Client, message: LeaseEnvironmentFailed) -> None:
        """The fault may be the node's, such as a full disk: the owner is told only if no other node is worth trying."""
        if self._demands.try_elsewhere((client.worker_id, message.class_id), node_id, message.is_nodes_fault):
            self._divide_soon()
        else:
            client.link.send(message)

    def avoid_draining(self, node_id: bytes) -> None:
        """Moves queued demand away from a draining node."""
        self.view.leave(node_id)
        for heir in self.view.heirs(HEIRS) if node_id == self._info.node_id else ():
            self._peers.use(heir)
        self._divide_soon()

    def end_leases(self, lease_ids: tuple[int, ...]) -> None:
        for lease_id in lease_ids:
            self._demands.ended(lease_id)
        self._divide_soon()

    def on_load(self, node_id: bytes, message: NodeLoad) -> None:
        heap = HeapRoom(*message.heap_bytes) if message.heap_bytes is not None else None
        news = self.view.report(node_id, message.total, message.available, message.store_used, heap)
        self._awaiting_elsewhere[node_id] = message.awaiting
        if news or node_id in self._unreported or message.avoided != self.avoided.get(node_id, ""):
            self._unreported.discard(node_id)
            self.set_avoided(node_id, message.avoided)

    def set_avoided(self, node_id: bytes, reason: str) -> None:
        self._demands.set_avoided(node_id, reason)
        if self._demands.unmet:
            self._divide_soon()

    def _awaiting_here(self) -> tuple[tuple[str, str], ...]:
        return tuple(
            (self._declared[key].name, why) for key, why in islice(self._demands.awaiting.items(), AWAITING_SHOWN)
        )

    def awaiting(self) -> list[dict[str, Any]]:
        """For status: the kinds of tasks in the cluster that wait for the replacement of a lost node."""
        rows = set(self._awaiting_here()).union(*self._awaiting_elsewhere.values())
        return [{"name": name, "reason": why} for name, why in sorted(rows)]

    # --- this node ---------------------------------------------------------------------------------------------------

    def on_dispatched(self) -> None:
        """Local leases were scheduled, so free resources may have changed."""
        if self._peers.alive:
            self._own_changed = True
            if self._demands.unmet:
                self._review_soon()

    def own_load(self, asked: bool, avoided: str) -> NodeLoad:
        scheduler = self._leases.scheduler
        used = round(self._store.used_share, 2)
        sizes = self._store.capacity_and_free() if asked else None
        awaiting = self._awaiting_here()
        heap = scheduler.heap.report()
        return NodeLoad(scheduler.total, scheduler.available, used, asked, avoided, awaiting, True, sizes, heap)

    def report_own(self) -> None:
        self._own_changed = False
        scheduler = self._leases.scheduler
        self.view.label(self._info.node_id, self._info.labels)
        used = self._store.used_share
        heap = scheduler.heap.report()
        self._has_news |= self.view.report(self._info.node_id, scheduler.total, scheduler.available, used, heap)

    def missing(self, resources: Mapping[str, float]) -> str:
        """Why no node of the cluster could ever run this, or ''."""
        if not self._peers.alive:
            return ""
        self.report_own()
        return self.view.missing(ResourceSet.of(resources))

    # --- for the autoscaler -------------------------------------------------------------------------------------------

    def usage(self) -> tuple[ClassUsage, ...]:
        return tuple(ClassUsage(*each) for each in self._demands.usage())

    def set_launchable(self, types: tuple[Launchable, ...]) -> None:
        """Tasks that one of these node types fits wait for it."""
        if types != self._lost_resources.launchable:
            self._divide()
            self._lost_resources.launchable = types
            self._demands.reconsider_infeasible()
            self._divide()

    def explained(self, missing: str) -> str:
        return self._lost_resources.explained(missing)

    # --- dividing ----------------------------------------------------------------------------------------------------

    def _divide_soon(self) -> None:
        self._has_news = True
        self._review_soon()

    def _review_soon(self) -> None:
        self._review_later(max(0.0, self._next_division_ms - self._reactor.now_ms()))

    def _divide_if_due(self) -> None:
        if self._next_division_ms > self._reactor.now_ms():
            self._divide_soon()
        else:
            self._divide()

    def _review(self) -> None:
        if self._own_changed:
            self.report_own()
        if not self._status.stopping and (self._has_news or self._demands.has_local_changes()):
            self._divide()

    def _divide(self, arguments: Mapping[bytes, RemoteLocation] = NOTHING) -> None:
        """Sends each node its demand. `arguments` go to the node of the next task; if there are several candidates, the
        chosen one fetches them later."""
        if self._own_changed:
            self.report_own()
        self._has_news = False
        if self._demands.unmet and (pause_ms := PAUSE_MS_EACH * (self.view.watched_count - QUEUE_NODES)) > 0:
            now_ms = self._reactor.now_ms()
            self._next_division_ms = min(max(self._next_division_ms, now_ms - BURST * pause_ms), now_ms) + pause_ms
        levels = self._demands.divide(system.wall_time())
        for level in levels:
            self._send(level, arguments if len(levels) == 1 else NOTHING)
        self.on_divided.emit()
        returned, self._returned = self._returned, []
        for peer, owner, lease_id in returned:
            if not owner.gone:
                self._peers.forward(peer, owner, ReturnLeases((lease_id,)))
        if self._demands.impossible:
            self._report_infeasible()
        possible = self._demands.possible
        while possible:
            worker_id, class_id = possible.pop()
            client = self._clients.by_id.get(worker_id)
            if client is not None:
                client.link.send(LeaseInfeasible(class_id, ""))

    def _report_infeasible(self) -> None:
        impossible = self._demands.impossible
        while impossible:
            key, missing = impossible.popitem()
            client = self._clients.by_id.get(key[0])
            where = self._declared[key].where
            if client is not None and key in self._demands.awaiting:
                client.link.send(LeaseInfeasible(key[1], missing, waits=True))
            elif client is not None:
                why = self._peers.dead.get(where.node) if where is not None else None
                text = f"{missing}: {why}" if why else missing if where and where.node else self.explained(missing)
                client.link.send(LeaseInfeasible(key[1], text, why is not None))

    def _send(self, level: LeaseTarget, arguments: Mapping[bytes, RemoteLocation] = NOTHING) -> None:
        client = self._clients.by_id.get(level.key[0])
        if client is None:
            return
        peers = self._peers.alive
        traces = self._traces
        demand = self._message(level, arguments)
        if level.last:
            self._declared.pop(level.key, None)
        if level.node_id == self._info.node_id:
            self._leases.demand(client, demand)
        elif level.node_id in (peers if level.leases else self._peers.linked):  # an unlinked one forgot the class
            if traces.jobs and not level.last:
                node = level.node_id.hex()[:12]
                traces.note(client.job_id, "leases_asked_of", other_node=node, kind=demand.name, count=level.leases)
            self._peers.forward(peers[level.node_id], client, demand)

    def _message(self, level: LeaseTarget, arguments: Mapping[bytes, RemoteLocation]) -> LeaseDemand:
        if level.last:
            return LeaseDemand(level.key[1], 0, last=True)
        first = self._declared[level.key]
        return LeaseDemand(
            first.class_id,
            level.leases,
            first.resources,
            first.name,
            first.environment,
            first.retriable,
            spread=first.spread and bool(self._peers.alive),
            arguments=dict(arguments),
            priority=self._demands.priority_of(level.key),
            heap_bytes=first.heap_bytes,
        )
