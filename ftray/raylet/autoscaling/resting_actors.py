"""Finds out whether a launched node holds nothing but idle actors, which the autoscaler could move.

Role: shell, under the reactor's lock. Actors get their calls directly, so a node that has only restartable actors asks
them at each tick. They rest if two answers in a row are equal.

Sizes are rounded to powers of two, so that they rarely cause a report.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, Protocol

import msgspec

from ftray.memory.node.monitor import MemoryMonitor
from ftray.memory.usage import process_bytes
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.leasing.actors import Actors, Stage
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.placement_groups import PlacementGroups
from ftray.wire.placement import LAUNCH_LABEL
from ftray.wire.usage import Resting

ANSWER_MS = 500.0


class Reply(Protocol):
    @property
    def worker_id(self) -> bytes: ...
    @property
    def pid(self) -> int: ...
    @property
    def payload(self) -> bytes | None: ...


Ask = Callable[[Collection[Client], str, dict[str, Any], float, Callable[[Sequence[Reply]], object]], None]
"""`WorkerQueries.ask`, which is in a higher layer."""


class _Idleness(msgspec.Struct):
    since_s: float | None = None
    lossless: bool = False


def _idleness(payload: bytes | None) -> _Idleness:
    """An actor that gives no valid answer counts as working."""
    try:
        return msgspec.json.decode(payload or b"", type=_Idleness)
    except (msgspec.MsgspecError, ValueError):
        return _Idleness()


class RestingActors:
    def __init__(
        self,
        info: NodeInfo,
        clients: Clients,
        leases: Leases,
        actors: Actors,
        groups: PlacementGroups,
        memory: MemoryMonitor,
        ask: Ask,
    ) -> None:
        self._info = info
        self._clients = clients
        self._leases = leases
        self._actors = actors
        self._groups = groups
        self._memory = memory
        self._ask = ask
        self._answers: dict[bytes, _Idleness] = {}
        """The last ones, by worker."""
        self._resting: Resting | None = None

    def ask(self, then: Callable[[], None]) -> None:
        def on_replies(replies: Sequence[Reply]) -> None:
            before = self._answers
            now = {each.worker_id: _idleness(each.payload) for each in replies}
            self._answers = now
            self._resting = None
            if now and now == before and all(each.since_s is not None for each in now.values()):
                try:
                    size = sum(process_bytes(each.pid) for each in replies)
                except OSError:  # out of descriptors
                    return then()
                self._resting = Resting(all(each.lossless for each in now.values()), 1 << size.bit_length())
            then()

        self._ask(self._only_actors(), "idle", {}, ANSWER_MS, on_replies)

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
