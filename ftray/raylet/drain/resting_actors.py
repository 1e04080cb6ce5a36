"""Finds out whether a launched node holds nothing but idle actors, which the autoscaler could move.

Role: shell, under the reactor's lock. Actors get their calls directly, so a node that has only restartable actors asks
them at each tick. They rest if two answers in a row are equal.

Sizes are rounded to powers of two, so that they rarely cause a report.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from ftray.base.wire.placement import LAUNCH_LABEL
from ftray.base.wire.process_queries import GetIdleness
from ftray.base.wire.usage import Resting
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.worker_queries import Reply, WorkerQueries
from ftray.raylet.leasing.actors import Actors, Stage
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.placement_groups import PlacementGroups
from ftray.raylet.memory.node.monitor import MemoryMonitor
from ftray.raylet.memory.usage import process_bytes

if TYPE_CHECKING:
    from ftray.base.wire.query_answers import Idleness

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


class RestingActors:
    def __init__(
        self,
        info: NodeInfo,
        clients: Clients,
        leases: Leases,
        actors: Actors,
        groups: PlacementGroups,
        memory: MemoryMonitor,
        queries: WorkerQueries,
    ) -> None:
        self._info = info
        self._clients = clients
        self._leases = leases
        self._actors = actors
        self._groups = groups
        self._memory = memory
        self._queries = queries
        self._answers: dict[bytes, _Idleness] = {}
        """The last ones, by worker."""
        self._resting: Resting | None = None

    def ask(self, then: Callable[[], None]) -> None:
        def on_replies(replies: list[Reply[Idleness]]) -> None:
            before = self._answers
            now = {each.worker_id: _idleness(each) for each in replies}
            self._answers = now
            self._resting = None
            if now and now == before and all(each.since_s is not None for each in now.values()):
                try:
                    size = sum(process_bytes(each.pid) for each in replies)
                except OSError:  # out of descriptors
                    return then()
                self._resting = Resting(all(each.lossless for each in now.values()), 1 << size.bit_length())
            then()

        self._queries.ask(self._only_actors(), GetIdleness(), ANSWER_MS, on_replies)

    def report(self) -> Resting | None:
        if self._resting is None or {each.worker_id for each in self._only_actors()} != self._answers.keys():
            return None
        return self._resting

    def spare_bytes(self) -> int | None:
        """At most half of the free memory: the work that is here may grow."""
        spare = self._memory.spare_bytes()
        return None if spare is None else 1 << max(spare, 0).bit_length() >> 2

    def _only_actors(self) -> list[Client]:
        """The workers of this node's actors, if all are restartable and the node has nothing else."""
        hosted = self._actors.hosted.values()
        clients = self._clients.by_id
        if LAUNCH_LABEL not in self._info.labels or self._leases.by_id or self._groups.bundles.held():
            return []
        if any(each.driver for each in clients.values()):
            return []
        if not all(each.restartable and each.stage is Stage.ALIVE and each.worker_id in clients for each in hosted):
            return []
        return [clients[each.worker_id] for each in hosted]
