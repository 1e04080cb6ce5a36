"""Reports this node's demand and idleness to the autoscaler.

Role: shell, under the reactor's lock. The autoscaler's `usage` query names the node types that it may launch, and is
answered again after each change. Without such a query, nothing is measured or sent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftray.base.wire.reactor import Link, Reactor
from ftray.base.wire.usage import Launchable, NodeUsage
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.events import Debounced
from ftray.raylet.base.query_server import Query
from ftray.raylet.drain.resting_actors import RestingActors
from ftray.raylet.leasing.actors import Actors
from ftray.raylet.leasing.cluster_demand import ClusterDemand
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.placement_groups import PlacementGroups

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import FollowUsage

BATCH_MS = 100.0


class UsageReports:
    def __init__(
        self,
        reactor: Reactor,
        clients: Clients,
        leases: Leases,
        actors: Actors,
        groups: PlacementGroups,
        demand: ClusterDemand,
        resting: RestingActors,
    ) -> None:
        self._resting = resting
        self._clients = clients
        self._leases = leases
        self._actors = actors
        self._groups = groups
        self._demand = demand
        self._queries: dict[Link, Query[FollowUsage]] = {}
        """A deposed leader's may stay for a while."""
        self._sent: NodeUsage | None = None
        self._worked = False
        self._send_soon = Debounced(reactor, self._send).schedule
        self.launchable: tuple[Launchable, ...] = ()
        """The node types of the cluster's autoscaler."""

    def on_query(self, query: Query[FollowUsage]) -> None:
        types = query.arguments.node_types
        self._demand.set_launchable(types)
        self.launchable = types
        self._queries[query.link] = query
        self._sent = None
        self._send()

    def on_disconnected(self, link: Link) -> None:
        self._queries.pop(link, None)

    def on_changed(self) -> None:
        if self._queries:
            self._worked = self._worked or bool(self._leases.by_id)
            self._send_soon(BATCH_MS)

    def on_tick(self) -> None:
        """Notices drivers that come and go without work, and actors without calls."""
        if self._queries:
            self._resting.ask(self._send_if_changed)

    def _send_if_changed(self) -> None:
        now = self._is_busy(), self._resting.report(), self._resting.spare_bytes()
        if (sent := self._sent) is not None and (sent.busy, sent.resting, sent.spare_bytes) != now:
            self._send_soon()

    def on_node_joined(self) -> None:
        """The new node may have been launched for the actors that wait here."""
        if self._queries:
            self._actors.give_back_queued("it waited for resources, and another node has joined")

    def _is_busy(self) -> bool:
        holds = bool(self._leases.by_id or self._actors.hosted or self._groups.bundles.held())
        return holds or any(client.driver for client in self._clients.by_id.values())

    def _send(self) -> None:
        busy = self._is_busy()
        queued = tuple(actor.actor_id for actor in self._actors.queued())
        resting = None if self._worked else self._resting.report()
        usage = NodeUsage(busy or self._worked, self._demand.usage(), queued, resting, self._resting.spare_bytes())
        if self._worked and not busy:
            self._send_soon(BATCH_MS)
        self._worked = False
        if usage != self._sent:
            self._sent = usage
            for query in self._queries.values():
                query.reply(usage)
