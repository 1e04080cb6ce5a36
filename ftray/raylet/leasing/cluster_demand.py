"""Divides the lease demand of this node's drivers and workers over the cluster.

Role: shell around `scheduling/demands.py`, under the reactor's lock. `cluster.py` has the peer links and delivers their
lease messages.

Rules
- Peers' free resources are known from their own reports.
- A node receives the lower demand before a returned lease; otherwise it would grant that lease again.
- Leases of retriable tasks are cut off when their node has been unreachable for the longer heartbeat timeout.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any

from ftray.gcs.state.lost_resources import LostResources
from ftray.raylet.base.clients import Client
from ftray.scheduling.cluster import ClusterView
from ftray.scheduling.demands import Demands, Key, Level
from ftray.scheduling.resources import ResourceSet
from ftray.wire.messages import LeaseDemand, LeaseEnvironmentFailed, LeaseGranted, LeaseInfeasible, ReturnLeases
from ftray.wire.node_messages import LeaseCutOff, NodeLoad
from ftray.wire.store_messages import Whereabouts

if TYPE_CHECKING:
    from ftray.raylet.cluster.peer_client import Cluster
    from ftray.raylet.cluster.peers import Peer

NOTHING: Mapping[bytes, Whereabouts] = {}
AWAITING_SHOWN = 10


class Dividing:
    """Tracks local clients' demand, and sends each node its share."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.raylet = raylet = cluster.raylet
        self.view = ClusterView(raylet.node_id)
        self.lost_resources = LostResources()
        self._demands = Demands(self.view, raylet.leases.scheduler.held, self.lost_resources.reason)
        self.avoided: Mapping[bytes, str] = self._demands.avoided
        self._awaiting_elsewhere: dict[bytes, tuple[tuple[str, str], ...]] = {}
        self._said: dict[Key, LeaseDemand] = {}
        """The first demand of each class, which has the fields that are sent only once."""
        self._own_changed = False
        """The view is updated lazily, since that is costly with many placement groups."""
        self._given_up: dict[bytes, list[tuple[bytes, int]]] = {}
        """Unreachable node -> (client, lease). These are still reported as held, so that the node kills their workers
        on request and does not treat them as idle."""
        self._due = False

    # --- from local clients ------------------------------------------------------------------------------------------

    def demand(self, client: Client, message: LeaseDemand) -> None:
        """Sets a client's cluster-wide demand for one class."""
        key = (client.worker_id, message.class_id)
        if key not in self._demands:
            try:
                request = ResourceSet.of(message.resources or {})
            except (TypeError, ValueError):
                request = None
            if not self.cluster.others:
                self.report_own()
            if message.resources is None or request is None or not client.job_id:
                self.raylet.leases.demand(client, message)  # which reports the error
                return
            self._demands.declare(key, request, message.prefer, message.spread, message.where)
            self._said[key] = message
        self._demands.want(key, message.want, message.last, message.failed_on, message.excluded)
        self._divide(message.arguments)

    def returned(self, client: Client, message: ReturnLeases) -> None:
        """Handles a client's returned leases."""
        own: list[int] = []
        away: list[tuple[int, Peer]] = []
        for lease_id in message.lease_ids:
            found = self._demands.leases.get(lease_id)
            if found is None:
                own.append(lease_id)
            elif found[0][0] == client.worker_id:
                self._demands.ended(lease_id)
                other = self.cluster.others.get(found[1])
                if other is not None:
                    away.append((lease_id, other))
        if own:
            given = self.raylet.leases.given
            keys = [(client.worker_id, given[lease_id].class_id) for lease_id in own if lease_id in given]
            self.raylet.leases.returned(client, tuple(own))
            for key in keys:
                self._demands.ended_here(key)
        self._divide()
        for lease_id, other in away:
            self.cluster.pass_on(other, client, ReturnLeases((lease_id,)))

    def ended_here(self, client_id: bytes, class_id: int) -> None:
        """A lease of this node has ended without being returned."""
        if (client_id, class_id) in self._demands:
            self._demands.ended_here((client_id, class_id))
            self.soon()

    def knows(self, client: Client, class_id: int) -> bool:
        """Whether the class has been declared here."""
        return bool(self._demands) and (client.worker_id, class_id) in self._demands

    def client_gone(self, worker_id: bytes) -> None:
        self._demands.forget_client(worker_id)
        for key in [key for key in self._said if key[0] == worker_id]:
            del self._said[key]

    # --- from other nodes --------------------------------------------------------------------------------------------

    def linked(self, node_id: bytes) -> None:
        """Sends a newly connected or reconnected node its full demand."""
        for level in self._demands.linked(node_id):
            self._say(level)
        self._given_up.pop(node_id, None)

    def leases_at(self, node_id: bytes) -> dict[bytes, tuple[int, ...]]:
        """Each local client's leases on that node."""
        leases: dict[bytes, list[int]] = {worker_id: [] for worker_id in self.raylet.clients.by_id}
        for worker_id, lease_id in (*self._demands.leases_at(node_id), *self._given_up.get(node_id, ())):
            leases.get(worker_id, []).append(lease_id)
        return {worker_id: tuple(ids) for worker_id, ids in leases.items()}

    def lost(self, node_id: bytes, dead: bool) -> None:
        """The node has disconnected or died."""
        self._demands.forget_node(node_id, dead=dead)
        if dead:
            self._awaiting_elsewhere.pop(node_id, None)
            self._given_up.pop(node_id, None)
        self.soon()

    def give_up(self, node_id: bytes) -> None:
        """Cuts off the retriable leases on a node that has long been unreachable."""
        for key, lease_id in self._demands.replaceable_at(node_id):
            if self._said[key].retriable:
                self.raylet.clients.by_id[key[0]].link.send(LeaseCutOff(lease_id))
                self.write_off(key[0], lease_id)

    def write_off(self, worker_id: bytes, lease_id: int) -> None:
        """Stops counting a lease that its owner has lost and whose node cannot report its end."""
        found = self._demands.leases.get(lease_id)
        if found is not None and found[0][0] == worker_id:
            self._given_up.setdefault(found[1], []).append((worker_id, lease_id))
            self.ended((lease_id,))

    def granted(self, node_id: bytes, client: Client, message: LeaseGranted) -> bool:
        """Whether the lease is wanted."""
        if not self._demands.granted((client.worker_id, message.class_id), node_id, message.lease_id):
            return False
        self.soon()
        return True

    def environment_failed(self, node_id: bytes, client: Client, message: LeaseEnvironmentFailed) -> None:
        """The fault may be the node's, such as a full disk: the owner is told only if no other node is worth trying."""
        if self._demands.try_elsewhere((client.worker_id, message.class_id), node_id):
            self.soon()
        else:
            client.link.send(message)

    def leaves(self, node_id: bytes) -> None:
        """Moves queued demand away from a draining node."""
        self.view.leave(node_id)
        self.soon()

    def ended(self, lease_ids: tuple[int, ...]) -> None:
        for lease_id in lease_ids:
            self._demands.ended(lease_id)
        self.soon()

    def load(self, node_id: bytes, message: NodeLoad) -> None:
        """Handles a node's load report."""
        self.view.report(node_id, message.total, message.available, message.store_used)
        self._awaiting_elsewhere[node_id] = message.awaiting
        self.set_avoided(node_id, message.avoided or "")

    def set_avoided(self, node_id: bytes, reason: str) -> None:
        self._demands.set_avoided(node_id, reason)
        if self._demands.unmet:
            self.soon()

    def age(self, elapsed_ms: float) -> None:
        if self._demands.age(elapsed_ms):
            self.soon()

    def awaiting_here(self) -> tuple[tuple[str, str], ...]:
        return tuple((self._said[key].name, why) for key, why in islice(self._demands.awaiting.items(), AWAITING_SHOWN))

    def awaiting(self) -> list[dict[str, Any]]:
        """For status: the kinds of tasks in the cluster that wait for the replacement of a lost node."""
        rows = set(self.awaiting_here()).union(*self._awaiting_elsewhere.values())
        return [{"name": name, "reason": why} for name, why in sorted(rows)]

    # --- this node ---------------------------------------------------------------------------------------------------

    def settled(self) -> None:
        """Local leases were scheduled, so free resources may have changed."""
        if self.cluster.others:
            self._own_changed = True
            if self._demands.unmet:
                self.soon()

    def report_own(self) -> None:
        self._own_changed = False
        scheduler = self.raylet.leases.scheduler
        self.view.label(self.raylet.node_id, self.raylet.info.labels)
        self.view.report(self.raylet.node_id, scheduler.total, scheduler.available, self.raylet.store.used_share)

    def missing(self, resources: Mapping[str, float]) -> str:
        """Why no node of the cluster could ever run this, or ''."""
        if not self.cluster.others:
            return ""
        self.report_own()
        return self.view.missing(ResourceSet.of(resources))

    # --- dividing ----------------------------------------------------------------------------------------------------

    def soon(self) -> None:
        """Divides the demand again, once in this loop iteration."""
        if not self._due:
            self._due = True
            self.raylet.reactor.call_later(0, self._again)

    def _again(self) -> None:
        self._due = False
        if not self.raylet.stopping:
            self._divide()

    def _divide(self, arguments: Mapping[bytes, Whereabouts] = NOTHING) -> None:
        """Sends each node its demand. `arguments` go to the node of the next task; if there are several candidates, the
        chosen one fetches them later."""
        if self._own_changed:
            self.report_own()
        levels = self._demands.divide()
        for level in levels:
            self._say(level, arguments if len(levels) == 1 else NOTHING)
        if self._demands.impossible:
            self._say_impossible()
        possible = self._demands.possible
        while possible:
            worker_id, class_id = possible.pop()
            client = self.raylet.clients.by_id.get(worker_id)
            if client is not None:
                client.link.send(LeaseInfeasible(class_id, ""))

    def _say_impossible(self) -> None:
        impossible = self._demands.impossible
        while impossible:
            key, missing = impossible.popitem()
            client, where = self.raylet.clients.by_id.get(key[0]), self._said[key].where
            if client is not None and key in self._demands.awaiting:
                client.link.send(LeaseInfeasible(key[1], missing, waits=True))
            elif client is not None:
                why = self.cluster.dead.get(where.node) if where is not None else None
                client.link.send(LeaseInfeasible(key[1], f"{missing}: {why}" if why else missing, why is not None))

    def _say(self, level: Level, arguments: Mapping[bytes, Whereabouts] = NOTHING) -> None:
        client = self.raylet.clients.by_id.get(level.key[0])
        if client is None:
            return
        others, traces = self.cluster.others, self.raylet.traces
        if level.last:
            self._said.pop(level.key, None)
            demand = LeaseDemand(level.key[1], 0, last=True)
        else:
            said = self._said[level.key]
            demand = LeaseDemand(
                said.class_id, level.leases, said.resources, said.name, said.environment, said.retriable,
                spread=said.spread and bool(others), arguments=dict(arguments),
            )  # fmt: skip
        if level.node_id == self.raylet.node_id:
            self.raylet.leases.demand(client, demand)
        elif level.node_id in others:
            if traces.jobs and not level.last:
                node = level.node_id.hex()[:12]
                traces.note(client.job_id, "leases_asked_of", other_node=node, kind=demand.name, count=level.leases)
            self.cluster.pass_on(others[level.node_id], client, demand)
