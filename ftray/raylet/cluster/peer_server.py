"""Serves other nodes and their drivers and workers: the server end of `peers.py` and `relay.py`.

Role: shell, under the reactor's lock. A remote driver or worker with leases here is an ordinary `Client`, with a
`ProxyLink` as its connection, so other components need not know that it is remote.

Rules
- A connecting node lists its clients and their leases. Anything else held here for it is left over from a lost message,
  and is released.
- A node that stores an owner's objects stays linked with the owner's node, to hear of its death. It asks about an owner
  that `NodeHello` did not list, which has either died while the nodes were not linked, or started since.
- A broken link releases nothing, since the node may reconnect. Only the GCS declaring it dead does.
- A link joins two incarnations. It is refused if either node knows another incarnation of its peer than the present
  one, since it would take that one's messages for those of the other.
- A remote client's invalid message is logged, and does not affect its node.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Protocol

from ftray.base.ids import NODE_ID_BYTES, short
from ftray.base.wire.messages import LeaseDemand, Message, RegisterClient, decode
from ftray.base.wire.node_messages import CheckOwners, ClientDied, FromRemoteClient, NodeHello, SequencedMessage
from ftray.base.wire.reactor import Link, Reactor
from ftray.base.wire.router import Router, decode_payload
from ftray.exceptions import ProtocolError
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.events import Event
from ftray.raylet.base.successors import Successors
from ftray.raylet.cluster.jobs import Jobs
from ftray.raylet.cluster.peers import Peer, PeerNodes, ProxyLink

log = logging.getLogger("ftray.raylet")


class ObjectOwners(Protocol):
    """The owners of the objects in this node's store."""

    def owner_nodes(self) -> set[bytes]: ...
    def owners_on(self, node_id: bytes) -> list[bytes]: ...
    def owner_gone(self, owner: bytes) -> None: ...
    def note_dead(self, owner: bytes) -> None: ...


class PeerServer:
    """Handles the links that other nodes open. A link's `peer` is the node's id."""

    def __init__(
        self,
        reactor: Reactor,
        node_id: bytes,
        clients: Clients,
        peers: PeerNodes,
        jobs: Jobs,
        owners: ObjectOwners,
        successors: Successors,
    ) -> None:
        self._reactor = reactor
        self._node_id = node_id
        self._clients = clients
        self._peers = peers
        self._jobs = jobs
        self._owners = owners
        self._lives = successors.lives
        self._has_moved = successors.owners.has_moved
        self._when_decided = successors.when_decided
        self.router: Router[Link] = Router("another node")
        self.client_router: Router[Client] = Router("a client of another node")
        self.on_hello: Event[[Link, dict[bytes, tuple[int, ...]]]] = Event()
        """A node has connected, with the leases that each of its clients holds here."""
        self.on_client_gone: Event[[Client]] = Event()
        self.on_owner_gone: Event[[bytes]] = Event()
        """A remote process is dead, and has no successor."""
        self._followed: dict[bytes, set[bytes]] = {}
        """By node: the processes whose deaths it will report on its current link."""
        self.router.register_with_payload(SequencedMessage, self._on_numbered)
        self.router.register(FromRemoteClient, self._on_client_message)
        self.router.register(ClientDied, self._on_client_died)

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if link.peer is None:
            self._on_hello(link, message)
        else:
            self.router.dispatch(message, payload, link)

    def on_closed(self, link: Link, reason: str) -> None:
        if self._peers.inbound.get(link.peer) is link:
            del self._peers.inbound[link.peer]

    def _on_hello(self, link: Link, message: Message) -> None:
        if not isinstance(message, NodeHello) or len(message.node_id) != NODE_ID_BYTES:
            raise ProtocolError("a node's first message must be NodeHello with its id")
        node_id = message.node_id
        links = self._peers.inbound
        why = self._peers.dead.get(node_id)
        peer = self._peers.alive.get(node_id)
        if message.to_node != self._node_id:
            why = "it expects the node that had this address before"
        elif message.to_incarnation < self._peers.incarnation:
            why = "it expects an incarnation that was fenced"
        elif peer is not None and message.incarnation != peer.incarnation:
            why = "this node knows another incarnation of it"
        if why is not None or node_id == self._node_id:
            self._reactor.drop(link, why or "it uses this node's id")
            return
        link.peer = node_id
        self._peers.acquainted.add(node_id)
        former = links.get(node_id)
        links[node_id] = link
        if former is not None:
            former.close("the node has reconnected")
        self._release_clients(node_id, keep=message.leases)
        unlisted = [owner for owner in self._owners.owners_on(node_id) if owner not in message.leases]
        self._followed[node_id] = {*message.leases, *unlisted}
        if unlisted:
            link.send(CheckOwners(tuple(unlisted)))
        self.on_hello.emit(link, message.leases)

    def _on_numbered(self, link: Link, message: SequencedMessage, payload: bytes) -> None:
        if message.number > self._peers.received.get(link.peer, 0):
            self._peers.received[link.peer] = message.number
            self.router.dispatch(decode_payload(decode, message, message.header), payload, link)

    def release_node(self, node_id: bytes) -> None:
        """Releases everything that a dead node's drivers and workers held here."""
        link = self._peers.inbound.pop(node_id, None)
        if link is not None:
            link.close("its node was declared dead")
        self._followed.pop(node_id, None)
        self._release_clients(node_id, keep={})
        for owner in self._owners.owners_on(node_id):
            self._when_decided(partial(self._release_objects, owner, node_id))

    def _release_objects(self, owner: bytes, node_id: bytes) -> None:
        if not self._has_moved(owner, node_id):
            self._owners.owner_gone(owner)

    def on_unlinked(self, peer: Peer) -> None:
        """Forgets the node's clients, whose deaths will go unreported. They hold and want nothing here."""
        self._followed.pop(peer.node_id, None)
        for worker_id in self._clients.on_node(peer.node_id):
            self._forget_client(worker_id)

    def on_fenced(self) -> None:
        """Releases everything held for other nodes, which consider this one dead."""
        nodes = {client.node_id for client in self._clients.remote.values()}
        for node_id in sorted(nodes | self._peers.inbound.keys() | self._owners.owner_nodes()):
            for worker_id in self._clients.on_node(node_id):  # they are not dead
                self._forget_client(worker_id)
            for owner in self._owners.owners_on(node_id):
                self._owners.owner_gone(owner)
            self.release_node(node_id)

    # --- owners of objects --------------------------------------------------------------------------------------------

    def follow_owner(self, owner: bytes, node_id: bytes) -> None:
        """An object of a remote owner is being stored here."""
        self._peers.use(node_id)
        followed = self._followed.get(node_id)
        if followed is not None and owner not in followed:
            followed.add(owner)
            self._peers.reply(node_id, CheckOwners((owner,)))

    def on_check_owners(self, peer: Peer, message: CheckOwners) -> None:
        for worker_id in message.worker_ids:
            if peer.link is not None and not self._lives(worker_id):
                peer.link.send(ClientDied(worker_id))

    # --- their clients -----------------------------------------------------------------------------------------------

    def _on_client_message(self, link: Link, relayed: FromRemoteClient) -> None:
        worker_id = relayed.worker_id
        client = self._clients.remote.get(worker_id)
        if client is None or client.node_id != link.peer:
            self._forget_client(worker_id)  # a successor may overtake the news of its former node's death
            proxy = ProxyLink(self._peers, link.peer, worker_id)
            client = Client(proxy, RegisterClient(worker_id, 0, "", driver=True), link.peer)
            self._clients.remote[worker_id] = client
        client.job_id = relayed.job_id
        message = decode_payload(decode, relayed, relayed.header)
        if type(message) is LeaseDemand:
            self._jobs.with_job(relayed.job_id, partial(self._dispatch, client, message))
        else:
            self._dispatch(client, message)

    def _dispatch(self, client: Client, message: Message) -> None:
        try:
            if not client.gone:
                self.client_router.dispatch(message, b"", client)
        except ProtocolError as error:
            log.warning("client %s of another node: %s", short(client.worker_id), error)

    def _on_client_died(self, link: Link, message: ClientDied) -> None:
        self._followed.get(link.peer, set()).discard(message.worker_id)
        self._forget_client(message.worker_id)
        if not message.has_successor:
            self._when_decided(partial(self._release_owner, message.worker_id, link.peer, reported=True))

    def _release_clients(self, node_id: bytes, keep: dict[bytes, tuple[int, ...]]) -> None:
        for worker_id in self._clients.on_node(node_id):
            if worker_id not in keep:
                self._forget_client(worker_id)
                self._when_decided(partial(self._release_owner, worker_id, node_id))

    def _forget_client(self, worker_id: bytes) -> None:
        client = self._clients.remote.pop(worker_id, None)
        if client is not None:
            client.gone = True
            self.on_client_gone.emit(client)

    def _release_owner(self, worker_id: bytes, node_id: bytes, reported: bool = False) -> None:
        if worker_id not in self._clients.by_id and not self._has_moved(worker_id, node_id):
            self.on_owner_gone.emit(worker_id)
            self._owners.owner_gone(worker_id)
            if reported:
                self._owners.note_dead(worker_id)
