"""Reports this node's demand and idleness to the autoscaler.

Role: shell, under the reactor's lock. The autoscaler's `usage` query names the node types that it may launch, and is
answered again after each change. Without such a query, nothing is measured or sent.

Actors get their calls directly, so a launched node that has only restartable actors asks them at each tick. They are
*resting*, and the autoscaler could move them, if two answers in a row are equal. Sizes are rounded to powers of two, so
that they rarely cause a report.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from ftray.base.wire.placement import LAUNCH_LABEL
from ftray.base.wire.process_queries import GetIdleness
from ftray.base.wire.reactor import Alarm, Link, Reactor
from ftray.base.wire.usage import Launchable, NodeUsage, Resting
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.query_server import Query
from ftray.raylet.base.worker_queries import Reply, WorkerQueries
from ftray.raylet.leasing.actors import Actors, Stage
from ftray.raylet.leasing.cluster_demand import ClusterDemand
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.placement_groups import PlacementGroups
from ftray.raylet.memory.node.monitor import MemoryMonitor
from ftray.raylet.memory.usage import process_bytes

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import FollowUsage
    from ftray.base.wire.query_answers import Idleness

BATCH_MS = 100.0
ANSWER_MS = 500.0


class _Idleness(msgspec.Struct, frozen=True):
    since_s: float | None = None
    lossless: bool = False


def _idleness(reply: Reply[Idleness]) -> _Idleness:
    """An actor that gives no valid answer counts as working."""
    try:
        answer = reply.answer or {}
    except ValueError:
        return _Idleness()
    return _Idleness(answer.get("since_s"), answer.get("lossless", False))


class UsageReports:
    def __init__(
        self,
        reactor: Reactor,
        info: NodeInfo,
        clients: Clients,
        leases: Leases,
        actors: Actors,
        groups: PlacementGroups,
        demand: ClusterDemand,
        memory: MemoryMonitor,
        workers: WorkerQueries,
    ) -> None:
        self._is_launched = LAUNCH_LABEL in info.labels
        self._memory = memory
        self._workers = workers
        self._clients = clients
        self._leases = leases
        self._actors = actors
        self._groups = groups
        self._demand = demand
        self._queries: dict[Link, Query[FollowUsage]] = {}
        """A deposed leader's may stay for a while."""
        self._sent: NodeUsage | None = None
        self._worked = False
        self._answers: dict[bytes, _Idleness] = {}
        """The last answers of the actors, by worker."""
        self._resting: Resting | None = None
        self._send_soon = Alarm(reactor, self._send).set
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
            self._workers.ask(self._only_actors(), GetIdleness(), ANSWER_MS, self._on_idleness)

    def _on_idleness(self, replies: list[Reply[Idleness]]) -> None:
        before = self._answers
        answers = self._answers = {each.worker_id: _idleness(each) for each in replies}
        self._resting = None
        if answers and answers == before and all(each.since_s is not None for each in answers.values()):
            with suppress(OSError):  # out of descriptors
                size = sum(process_bytes(each.pid) for each in replies)
                self._resting = Resting(all(each.lossless for each in answers.values()), 1 << size.bit_length())
        now = self._is_busy(), self._still_resting(), self._spare_bytes()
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
        resting = None if self._worked else self._still_resting()
        usage = NodeUsage(busy or self._worked, self._demand.usage(), queued, resting, self._spare_bytes())
        if self._worked and not busy:
            self._send_soon(BATCH_MS)
        self._worked = False
        if usage != self._sent:
            self._sent = usage
            for query in self._queries.values():
                query.reply(usage)

    def _still_resting(self) -> Resting | None:
        if self._resting is None or {each.worker_id for each in self._only_actors()} != self._answers.keys():
            return None
        return self._resting

    def _spare_bytes(self) -> int | None:
        """At most half of the free memory: the work that is here may grow."""
        spare = self._memory.spare_bytes()
        return None if spare is None else 1 << max(spare, 0).bit_length() >> 2

    def _only_actors(self) -> list[Client]:
        """The workers of this node's actors, if all are restartable and the node has nothing else."""
        hosted = self._actors.hosted.values()
        clients = self._clients.by_id
        if not self._is_launched or self._leases.by_id or self._groups.bundles.held():
            return []
        if any(each.driver for each in clients.values()):
            return []
        if not all(each.restartable and each.stage is Stage.ALIVE and each.worker_id in clients for each in hosted):
            return []
        return [clients[each.worker_id] for each in hosted]
