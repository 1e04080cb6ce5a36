"""Moves primary copies off a draining node, and takes them over from other nodes. A shell, under the reactor's lock.

    draining node ──TakeObjects──► another node ──fetches, keeps──► ObjectsTaken
    draining node ──ObjectsMoved──► their owner ──► ObjectsMovedAck: the copy here may go

Rules
- Requests to owners go through their nodes, and may be delivered twice.
- An object has moved once its owner knows the new location, so no search is needed afterwards.
- An object waits until its owner's move is confirmed, since the owner may have to start again from its records. But a
  silent node can delay the confirmation beyond the deadline, so then it is enough that the successor serves.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence, Set

from ftray.base.ids import short
from ftray.base.wire.messages import ObjectsMovedAck
from ftray.base.wire.node_messages import TakeObjects
from ftray.base.wire.reactor import Link, Reactor
from ftray.base.wire.store_messages import RemoteLocation
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.events import Event
from ftray.raylet.base.successors import Owners
from ftray.raylet.cluster.peers import Peer, PeerNodes
from ftray.raylet.drain.draining import DrainProgress
from ftray.raylet.objects.pull_manager import PullManager
from ftray.raylet.objects.remote_copies import RemoteCopies
from ftray.raylet.objects.store_service import StoreService
from ftray.raylet.scheduling import draining as d

log = logging.getLogger("ftray.raylet")

RESEND_MS = 1_000.0
"""The period for resending new locations to an owner that has not replied."""


class ObjectMigration:
    """A `Drainable` and a `MovePolicy`."""

    def __init__(
        self,
        reactor: Reactor,
        node_id: bytes,
        clients: Clients,
        peers: PeerNodes,
        store: StoreService,
        pulls: PullManager,
        copies: RemoteCopies,
        owners: Owners,
    ) -> None:
        self._reactor = reactor
        self._node_id = node_id
        self._clients = clients
        self._peers = peers
        self._store = store
        self._pulls = pulls
        self._copies = copies
        self._owners = owners
        self.on_refused: Event[[bytes]] = Event()
        self._unacknowledged: dict[bytes, tuple[bytes, float]] = {}
        """Moved objects -> their new node, and when their owners were notified."""
        self._received: dict[bytes, list[bytes]] = {}
        """Primary copies that this node has taken over, by the draining node that they came from."""
        self._from_dead: dict[bytes, bytes] = {}
        """The received copies whose former node has died, each with that node. No owner acknowledges these."""

    def remaining(self, here: d.NodeContents, ending_jobs: Set[bytes]) -> d.NodeContents:
        objects = {
            object_id: d.Primary(size, self._pulls.requesters_of(object_id))
            for object_id, size, owner in self._store.primaries()
            if self._has_left(owner)
        }
        return here._replace(objects=objects)

    def _has_left(self, owner: bytes) -> bool:
        if self._owners.is_pending(owner):
            return bool(self._peers.suspicion.suspects) and self._owners.serves_unconfirmed(owner)
        return owner not in self._clients.by_id

    def evict(self, effects: Sequence[d.Effect], here: d.NodeContents, progress: DrainProgress) -> None:
        for effect in effects:
            if isinstance(effect, d.Send) and (peer := self._peers.alive.get(effect.node_id)) and peer.link:
                owners = {object_id: owner for object_id, _, owner in self._store.primaries()}
                objects = {
                    x: RemoteLocation(self._node_id, here.objects[x].size, owners[x], self._store.home_of(owners[x]))
                    for x in effect.object_ids
                }
                peer.link.send(TakeObjects(objects))
            elif isinstance(effect, d.Send):  # Its link is not open yet: the next poll chooses again.
                self._peers.use(effect.node_id)
                for object_id in effect.object_ids:
                    self.on_refused.emit(object_id)
        late_ms = self._reactor.now_ms() - RESEND_MS
        late: dict[bytes, list[bytes]] = {}
        for object_id, (node_id, sent_ms) in list(self._unacknowledged.items()):
            if sent_ms < late_ms:
                del self._unacknowledged[object_id]  # re-added if the object is still here
                late.setdefault(node_id, []).append(object_id)
        for node_id, object_ids in late.items():
            self._notify_owners(node_id, object_ids)

    def on_answer(self, node_id: bytes, number: int, value_id: bytes, error: str) -> None:
        if error:
            log.warning("object %s was not taken by node %s: %s", value_id.hex(), short(node_id), error)
            self.on_refused.emit(value_id)
        else:
            self._notify_owners(node_id, (value_id,))

    def _notify_owners(self, node_id: bytes, object_ids: Iterable[bytes]) -> None:
        sent = self._copies.announce_primaries(self._node_id, node_id, object_ids)
        self._unacknowledged.update(dict.fromkeys(sent, (node_id, self._reactor.now_ms())))

    def on_move_seen(self, owner: Client, message: ObjectsMovedAck) -> None:
        for object_id in message.object_ids:
            self._unacknowledged.pop(object_id, None)
        self._store.demote(message.object_ids)

    # --- the receiving node ------------------------------------------------------------------------------------------

    def admit(self, value_id: bytes, size: int, may_refuse: bool) -> str:
        return ""

    def on_fetched(self, from_node: bytes, value_id: bytes, error: str) -> None:
        if not error and from_node not in self._peers.dead:
            self._received.setdefault(from_node, []).append(value_id)

    def on_node_death(self, peer: Peer) -> None:
        """A draining node may die before it has notified the owners, who would then never free the copies here."""
        if received := self._received.pop(peer.node_id, None):
            announced = self._copies.announce_primaries(peer.node_id, self._node_id, received)
            self._from_dead.update(dict.fromkeys(announced, peer.node_id))

    def on_hello(self, link: Link, leases: object) -> None:
        """The announcement to the owners on this node may have been lost with its former link."""
        again: dict[bytes, list[bytes]] = {}
        for object_id, from_node in list(self._from_dead.items()):
            if (owner := self._store.table.owner_of_primary(object_id)) is None:
                del self._from_dead[object_id]
            elif self._store.home_of(owner) == link.peer:
                again.setdefault(from_node, []).append(object_id)
        for from_node, object_ids in again.items():
            self._copies.announce_primaries(from_node, self._node_id, object_ids)
