"""Finds and drops copies of objects on other nodes, and reports primary copies to their owners.

Role: shell, under the reactor's lock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ftray.base.wire.messages import ObjectsMoved, decode
from ftray.base.wire.node_messages import CopiesFreed, DropCopies, FindObjects, ObjectsFound, PromoteCopies
from ftray.base.wire.reactor import Alarm, Link, Reactor
from ftray.raylet.base.clients import Clients
from ftray.raylet.cluster.peers import Peer, PeerNodes, ProxyLink
from ftray.raylet.objects.copy_search import Copy, CopySearches
from ftray.raylet.objects.store_service import StoreService

DROP_BATCH_MS_PER_NODE = 0.5
"""Drops go to every node, so batches grow with the cluster, and cost the same number of messages a second."""


class RemoteCopies:
    """Both sides of the messages about copies that raylets exchange."""

    def __init__(
        self, reactor: Reactor, node_id: bytes, clients: Clients, peers: PeerNodes, store: StoreService
    ) -> None:
        self._node_id = node_id
        self._clients = clients
        self._peers = peers
        self._store = store
        self._searches = CopySearches(reactor)
        self._dropped: list[bytes] = []
        self._send_dropped_soon = Alarm(reactor, self._send_dropped).set

    def find(
        self,
        object_ids: tuple[bytes, ...],
        done: Callable[[dict[bytes, Copy], tuple[bytes, ...]], None],
        origins: tuple[bytes, ...] = (),
    ) -> None:
        """Looks for copies on the linked nodes, which include all that store objects of a local owner. `done` gets a
        copy of each object that was found, and the nodes that did not answer and may still have one. Those of `origins`
        count until they are dead."""
        peers = self._peers
        for node_id in origins:
            peers.use(node_id)
        asked = list(peers.linked)

        def finished(found: dict[bytes, Copy], answered: set[bytes]) -> None:
            nodes = {x for x in asked if x in peers.linked and not peers.is_timed_out(x)}
            nodes |= {x for x in origins if x not in peers.dead}
            done(found, tuple(sorted(nodes - answered - {self._node_id})))

        links = {x: peer.link for x, peer in peers.linked.items() if (peer.link or peer.opening) and peers.reachable(x)}
        self._searches.start(object_ids, links, finished)

    def drop(self, object_ids: list[bytes]) -> None:
        """Drops all copies of freed objects whose locations are unknown."""
        if object_ids:
            self._store.drop_copies(object_ids)
            self._dropped += object_ids
            self._send_dropped_soon(DROP_BATCH_MS_PER_NODE * len(self._peers.alive))

    def _send_dropped(self) -> None:
        message = DropCopies(tuple(self._dropped))
        self._dropped = []
        for node_id in self._peers.alive:
            self._peers.send(node_id, message)

    def announce_primaries(self, from_node: bytes, to_node: bytes, object_ids: Iterable[bytes]) -> list[bytes]:
        """Sends `ObjectsMoved` to the owners of those objects whose primary copy is here, and returns these objects."""
        by_owner: dict[bytes, list[bytes]] = {}
        for object_id in dict.fromkeys(object_ids):
            if (owner := self._store.table.owner_of_primary(object_id)) is not None:
                by_owner.setdefault(owner, []).append(object_id)
        for owner, owned in by_owner.items():
            client = self._clients.by_id.get(owner)
            link = client.link if client is not None else ProxyLink(self._peers, self._store.home_of(owner), owner)
            link.send(ObjectsMoved(from_node, to_node, tuple(owned)))
        return [object_id for owned in by_owner.values() for object_id in owned]

    def on_find(self, link: Link, message: FindObjects) -> None:
        here = tuple(filter(self._store.has, message.object_ids))
        link.send(ObjectsFound(message.request, here, tuple(map(self._store.table.size_of, here))))

    def on_found(self, peer: Peer, message: ObjectsFound) -> None:
        self._searches.on_answer(peer.node_id, message)

    def on_keep(self, link: Link, message: PromoteCopies) -> None:
        for object_id in message.object_ids:
            self._store.promote(object_id)

    def on_connected(self, peer: Peer) -> None:
        if peer.link is not None:
            self._searches.on_connected(peer.node_id, peer.link)

    def on_unreachable(self, peer: Peer) -> None:
        self._searches.skip(peer.node_id)

    def on_node_death(self, peer: Peer) -> None:
        """Drops copies of freed objects, since the dead node may not have forwarded the frees."""
        sent = (decode(each.header) for each in peer.recent)
        freed = (each for each in sent if isinstance(each, CopiesFreed) and not each.only_primary)
        self.drop([object_id for each in freed for object_id in each.object_ids])
