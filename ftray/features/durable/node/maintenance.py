"""Maintains the copies that no worker is writing: drops those that are not needed, and repairs the others.

Role: shell, under the reactor's lock, and a `Drainable`. A running actor repairs its own copies. For one that waits for
a node or a worker, a replica does so: it reads and writes the state like an incarnation that takes no calls.

Rules: the watch on an actor only prompts a review; a copy is dropped only after fresh reads. Records of replicas cannot
be watched by prefix, so an unused copy is also reviewed periodically, less and less often.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from ftray.base.backoff import Backoff
from ftray.base.wire.reactor import Alarm, Timer
from ftray.base.wire.state_replica_messages import ReplicaCandidates
from ftray.features.durable.node.replica import HeadDirectory, StateReplica
from ftray.features.durable.replication.copies import SUPERSEDED, is_obsolete, lacks_nodes
from ftray.features.durable.replication.directory import Directory
from ftray.features.durable.replication.room import SMALL_BYTES
from ftray.gcs.client import GcsClient
from ftray.gcs.state import replica_records as records
from ftray.gcs.state.replica_records import ReplicaSet
from ftray.gcs.state.tables import ActorRecord, ActorState, Change, Table
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.scheduling import draining as d

if TYPE_CHECKING:
    from ftray.features.durable.replication.repair import Repair
    from ftray.raylet.raylet import Raylet

CANDIDATES_MAX = 16
REVIEW_MS = Backoff(50.0, 30_000.0)
DRAINING_REVIEW_MS = 200.0
REPAIR_AFTER_MS = 300.0
"""An actor usually restarts sooner, and then needs no repair."""
REPAIR_PAUSE_MS = 10_000.0
"""The pause between repairs that have not helped, unless the nodes change."""


def attach_state_replica(raylet: Raylet, directory: HeadDirectory | None) -> StateReplica:
    """Makes a raylet keep copies of durable actors' state. Raises OSError if the `directory` cannot be listed."""
    peers = raylet.peers
    candidates = partial(replica_candidates, raylet.info.node_id, peers, raylet.demand.view.stays, raylet.gcs)
    replica = StateReplica(raylet.reactor, raylet.services, raylet.info, raylet.status, candidates, directory)
    maintenance = CopyMaintenance(raylet, replica)
    replica.on_added.subscribe(maintenance.on_added)
    replica.on_unused.subscribe(maintenance.on_unused)
    peers.on_record.subscribe(maintenance.on_nodes_changed)
    peers.on_suspects_changed.subscribe(maintenance.on_nodes_changed)
    raylet.on_heads_changed.subscribe(replica.announce_candidates)
    raylet.drain.on_started.subscribe(replica.greet_all, maintenance.on_nodes_changed)
    raylet.drain.parts.append(maintenance)
    raylet.exposures.insert(0, maintenance.count_exposed)
    return replica


def replica_candidates(
    node_id: bytes, peers: PeerNodes, stays: Callable[[bytes], bool], gcs: GcsClient
) -> ReplicaCandidates:
    """The best nodes for a second copy of a state that this node has. Suspect ones come last."""
    domains = peers.domains
    suspects = peers.suspicion.suspects
    staying = [x for x in peers.alive if stays(x)]
    ranked = domains.rank((x for x in staying if x not in suspects), (node_id,), node_id, CANDIDATES_MAX)
    stable: list[bytes] = []
    if domains.is_exposed((node_id,)) and ranked and ranked[0] in domains.stable:
        able = (x for x in staying if x in domains.stable and x not in suspects)
        stable = list(dict.fromkeys((ranked[0], *domains.rank(able, (node_id,), node_id, CANDIDATES_MAX))))
    ranked += [x for x in staying if x in suspects][: CANDIDATES_MAX - len(ranked)]
    others, wanted = (tuple(peers.alive[x].address for x in each) for each in (ranked, stable))
    return ReplicaCandidates(others, wanted, gcs.heads)


class _CopyStatus(msgspec.Struct, eq=False):
    directory: Directory
    actor: ActorRecord | None = None
    timer: Timer | None = None
    reviewing: bool = False
    pause_ms: float = REVIEW_MS.first
    repair: Repair | None = None
    repair_ms: float = 0.0
    """The earliest time at which a repair may start."""
    repaired_ms: float = -REPAIR_PAUSE_MS


class CopyMaintenance:
    """Drops or repairs the copies that no worker is writing."""

    def __init__(self, raylet: Raylet, replica: StateReplica) -> None:
        self._reactor = raylet.reactor
        self._info = raylet.info
        self._node_status = raylet.status
        self._gcs = raylet.gcs
        self._peers = raylet.peers
        self._replica = replica
        self._stays = raylet.demand.view.stays
        self._statuses: dict[bytes, _CopyStatus] = {}
        self._postponed: dict[bytes, None] = {}
        """The actors whose repairs wait for memory."""
        self._watch = raylet.gcs.watch((Table.ACTORS,), (), self._on_actor)
        self._react_soon = Alarm(raylet.reactor, self._react_to_nodes).set

    def count_exposed(self, cause: str) -> tuple[int, str, str]:
        is_exposed = bool(cause) and self._peers.domains.is_exposed((self._info.node_id,))
        states = [why or cause for why in self._replica.exposure() if why or is_exposed]
        return len(states), "states of durable actors", states[0] if states else ""

    # --- events ------------------------------------------------------------------------------------------------------

    def on_added(self, actor_id: bytes) -> None:
        self._statuses[actor_id] = _CopyStatus(Directory(self._gcs, actor_id, self._info.raylet_endpoint))
        self._gcs.add_watch_key(self._watch, actor_id)

    def on_unused(self, actor_id: bytes) -> None:
        copy = self._replica.copies[actor_id]
        if not copy.parts and not copy.problem:
            self._drop(actor_id)
        else:
            self._statuses[actor_id].repair_ms = self._reactor.now_ms() + REPAIR_AFTER_MS
            self._review_soon(actor_id)

    def on_nodes_changed(self, *event: object) -> None:
        if self._replica.is_in_use:
            self._react_soon()

    def _react_to_nodes(self) -> None:
        self._replica.announce_candidates()
        for actor_id, status in self._statuses.items():
            status.repaired_ms = -REPAIR_PAUSE_MS
            self._review_soon(actor_id)

    def _on_actor(self, change: Change) -> None:
        status = self._statuses.get(change.key)
        session = self._replica.sessions.get(change.key)
        if status is None:
            return
        actor = status.actor = change.record if isinstance(change.record, ActorRecord) else None
        if actor is not None and session is not None and not records.may_write(actor, session.tag[0]):
            # A machine without power never closes its links.
            reason = "the actor has ended" if actor.state is ActorState.DEAD else SUPERSEDED
            self._replica.refuse(session.link, reason, fenced=True)
        self._review_soon(change.key)

    # --- reviews -----------------------------------------------------------------------------------------------------

    def _review_soon(self, actor_id: bytes) -> None:
        if (status := self._statuses.get(actor_id)) is not None and actor_id not in self._replica.sessions:
            status.pause_ms = REVIEW_MS.first
            if not status.reviewing:
                self._schedule(status, 0.0)

    def _schedule(self, status: _CopyStatus, delay_ms: float) -> None:
        if status.timer is not None:
            status.timer.cancel()
        status.timer = self._reactor.call_later(delay_ms, partial(self._review, status))

    def _review(self, status: _CopyStatus) -> None:
        def on_actor(actor: ActorRecord | None) -> None:
            decide = partial(self._decide, status, actor)
            status.directory.read_replicas(decide, lambda error: decide(None, readable=False))

        if status.directory.actor_id not in self._replica.sessions:
            status.reviewing = True
            status.directory.read_actor(on_actor)

    def _decide(
        self, status: _CopyStatus, actor: ActorRecord | None, replicas: ReplicaSet | None, readable: bool = True
    ) -> None:
        actor_id = status.directory.actor_id
        status.reviewing = False
        copy = self._replica.copies[actor_id]
        if actor_id in self._replica.sessions:
            return
        if actor is None or records.is_over(actor) or is_obsolete(copy, replicas):
            self._drop(actor_id)
            return
        self._schedule(
            status, min(status.pause_ms, DRAINING_REVIEW_MS) if self._node_status.draining else status.pause_ms
        )
        status.pause_ms = REVIEW_MS.after(status.pause_ms)
        # A process that is being stopped may still change its replicas, which a repair's record would hide.
        if readable and copy.parts and actor.leftover is None and self._needs_repair(status, replicas):
            rank = records.repair_rank(
                actor.incarnation, self._info.node_id, max(copy.fence[0], replicas.rank if replicas else b"")
            )
            if rank is not None and self._reserve_memory(status, copy.size_bytes):
                try:
                    from ftray.features.durable.replication.repair import (
                        Repair,  # Few nodes need it, and each import delays `init`.
                    )
                except OSError:  # No descriptor is left. The next review tries again.
                    self._replica.room.extra_bytes.pop(status, None)
                    return
                status.repaired_ms = self._reactor.now_ms()
                directory = Directory(self._gcs, actor_id, self._info.raylet_endpoint)
                on_freed = partial(self._release_memory, status)
                status.repair = Repair(
                    self._reactor, directory, self._info.node_id, rank, actor.detached, copy, on_freed
                )

    def _reserve_memory(self, status: _CopyStatus, size_bytes: int) -> bool:
        """A repair reads the state into memory once more. If that does not fit, it waits for the other repairs."""
        room = self._replica.room
        if size_bytes <= SMALL_BYTES:
            return True
        is_alone = not any(isinstance(each, _CopyStatus) for each in room.extra_bytes)
        if not is_alone and room.used_bytes + size_bytes > self._replica.budget_bytes:
            self._postponed[status.directory.actor_id] = None
            return False
        room.extra_bytes[status] = size_bytes
        return True

    def _release_memory(self, status: _CopyStatus) -> None:
        self._replica.room.extra_bytes.pop(status, None)
        while self._postponed:
            self._review_soon(self._postponed.popitem()[0])

    def _needs_repair(self, status: _CopyStatus, replicas: ReplicaSet | None) -> bool:
        now_ms = self._reactor.now_ms()
        own = self._info.node_id
        alive = self._peers.alive
        if now_ms < status.repair_ms or (status.repair is not None and not status.repair.ended):
            return False
        if self._node_status.draining:
            return True
        if replicas is None or now_ms < status.repaired_ms + REPAIR_PAUSE_MS or not any(map(self._stays, alive)):
            return False
        return lacks_nodes(replicas, lambda node_id: node_id == own or (node_id in alive and self._stays(node_id)))

    def _drop(self, actor_id: bytes) -> None:
        status = self._statuses.pop(actor_id)
        status.directory.close()
        if status.timer is not None:
            status.timer.cancel()
        if status.repair is not None:
            status.repair.end()
        self._gcs.remove_watch_key(self._watch, actor_id)
        self._replica.drop(actor_id)

    # --- draining ----------------------------------------------------------------------------------------------------

    def remaining(self, here: d.NodeContents, ending_jobs: Set[bytes]) -> d.NodeContents:
        def is_needed(actor_id: bytes, actor: ActorRecord | None) -> bool:
            ends = actor is not None and actor.job_id in ending_jobs and not actor.detached
            return not ends and bool(self._replica.copies[actor_id].parts)

        return here._replace(
            states=sum(is_needed(actor_id, status.actor) for actor_id, status in self._statuses.items())
        )

    def evict(self, effects: Sequence[d.Effect], here: d.NodeContents, progress: object) -> None:
        """Writers and repairs move the copies by themselves."""
