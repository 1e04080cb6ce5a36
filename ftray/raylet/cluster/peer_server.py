"""Serves other nodes and their drivers and workers: the server end of `cluster.py`.

Role: shell, under the reactor's lock. A remote driver or worker with leases here is an ordinary `Client`, with a
`FarLink` as its connection, so other components need not know that it is remote.

Rules
- A connecting node lists its clients and their leases. Anything else held here for it is left over from a lost message,
  and is released. The node is told which of its leases have ended meanwhile.
- A broken link releases nothing, since the node may reconnect. Only the GCS declaring it dead does.
- A remote client's invalid message is logged, and does not affect its node.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray.exceptions import ProtocolError
from ftray.ids import NODE_ID_BYTES, short
from ftray.raylet.base.clients import Client
from ftray.raylet.cluster.peers import ProxyLink
from ftray.wire.messages import (
    AskDeathCause,
    AskLife,
    DoomedSeen,
    KillWorker,
    LeaseDemand,
    LogLines,
    Message,
    MoveSeen,
    RegisterClient,
    ReturnLeases,
    Unregister,
    decode,
)
from ftray.wire.node_messages import (
    AskLoad,
    AvoidNode,
    ClientGone,
    ClientSays,
    CopiesFreed,
    DropCopies,
    FindObjects,
    HostOwner,
    KeepCopies,
    LeasesOver,
    NodeHello,
    NodeLoad,
    Numbered,
    OwnerHere,
    TakeObjects,
)
from ftray.wire.reactor import Link
from ftray.wire.store_messages import PrefetchObjects

if TYPE_CHECKING:
    from ftray.raylet.leasing.leases import GivenLease
    from ftray.raylet.raylet import Raylet

log = logging.getLogger("ftray.raylet")

LOAD_PERIOD_MS = 300.0
LOAD_SOON_MS = 3.0
"""The delay before a load change is reported, to batch several."""
NODES_AT_ONCE = 8
"""Above this many nodes the delay grows in proportion, so each node receives reports at a constant rate."""
NAMES_AT_ONCE = 50
"""The same for the number of resource names; each placement group adds its own."""


class Visitors:
    """Handles incoming peer links, and sends this node's load reports."""

    def __init__(self, raylet: Raylet) -> None:
        self.raylet = raylet
        self.links = raylet.peers.inbound
        """The newest link of each identified node."""
        leases = raylet.leases
        self._handlers: dict[type[Message], Any] = {
            LeaseDemand: leases.demand,
            ReturnLeases: lambda client, message: leases.returned(client, message.lease_ids),
            KillWorker: raylet.handlers[KillWorker],
            AskDeathCause: raylet.handlers[AskDeathCause],
            DoomedSeen: raylet.handlers[DoomedSeen],
            MoveSeen: raylet.draining.move_seen,
            AskLife: raylet.vouching.asked,
            PrefetchObjects: lambda client, message: raylet.pulls.ahead(client, message),
            Unregister: self._goodbye,
        }
        self._heard: dict[bytes, int] = {}
        """The newest `Numbered` from each node."""
        self._telling = self._ticking = False
        self._said: NodeLoad | None = None

    # --- nodes -------------------------------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        node_id = link.peer
        if node_id is None:
            self._hello(link, message)
        elif isinstance(message, ClientSays):
            self._said_by(node_id, message)
        elif isinstance(message, Numbered):
            if message.number > self._heard.get(node_id, 0):
                self._heard[node_id] = message.number
                self.on_message(link, decode(message.header), payload)
        elif isinstance(message, DropCopies):
            self.raylet.store.drop_copies(message.object_ids)
        elif isinstance(message, KeepCopies):
            self.raylet.copies.on_keep(link, message)
        elif isinstance(message, HostOwner):
            self.raylet.heirs.host(node_id, message, bytes(payload))
        elif isinstance(message, OwnerHere):
            self.raylet.heirs.is_at(node_id, message)
        elif isinstance(message, TakeObjects):
            self.raylet.draining.receive(link, message)
        elif isinstance(message, CopiesFreed):
            self.raylet.pulls.freed(message.owner, message.object_ids, message.attempt)
        elif isinstance(message, AvoidNode):
            self.raylet.quarantine.begin(message.reason)
        elif isinstance(message, AskLoad):
            link.send(self._load(asked=True))
        elif isinstance(message, ClientGone):
            self._gone(message.worker_id, message.heir)
            if not message.heir and message.worker_id not in self.raylet.clients.by_id:
                self.raylet.store.note_dead(message.worker_id)
        elif isinstance(message, FindObjects):
            self.raylet.copies.on_find(link, message)
        else:
            raise ProtocolError(f"{type(message).__name__} is no message from node to node")

    def _hello(self, link: Link, message: Message) -> None:
        if not isinstance(message, NodeHello) or len(message.node_id) != NODE_ID_BYTES:
            raise ProtocolError("a node must say first which one it is")
        why = self.raylet.cluster.dead.get(message.node_id)
        if message.to_node not in (b"", self.raylet.node_id):
            why = "it means the node that had this address before"
        if why is not None or message.node_id == self.raylet.node_id:
            self.raylet.reactor.drop(link, why or "it says that it is this node")
            return
        link.peer = message.node_id
        former, self.links[message.node_id] = self.links.get(message.node_id), link
        if former is not None:
            former.close("the node has connected anew")
        self._clients_are(message.node_id, message.leases)
        over = tuple(x for ids in message.leases.values() for x in ids if x not in self.raylet.leases.given)
        if over:
            link.send(LeasesOver(over))
        link.send(self._load())
        if not self._ticking:
            self._ticking = True
            self.raylet.reactor.call_later(self._heartbeat_ms(), self._tick)

    def on_closed(self, link: Link, reason: str) -> None:
        if self.links.get(link.peer) is link:
            del self.links[link.peer]

    def node_died(self, node_id: bytes, why: str) -> None:
        """Releases everything that the dead node's drivers and workers held here."""
        link = self.links.pop(node_id, None)
        if link is not None:
            link.close("its node was declared dead")
        for client in [each for each in self.raylet.clients.elsewhere.values() if each.node_id == node_id]:
            self._gone(client.worker_id)
        for owner in self.raylet.store.owners_on(node_id):
            self.raylet.store.owner_gone(owner)

    def fenced(self, why: str) -> None:
        """Releases everything held for other nodes, which consider this one dead."""
        nodes = {client.node_id for client in self.raylet.clients.elsewhere.values()}
        for node_id in sorted(nodes | self.links.keys() | self.raylet.store.owner_nodes()):
            self.node_died(node_id, why)

    # --- this node's load --------------------------------------------------------------------------------------------

    def _load(self, asked: bool = False) -> NodeLoad:
        scheduler, store, avoided = self.raylet.leases.scheduler, self.raylet.store, self.raylet.quarantine.reason
        awaiting = self.raylet.cluster.dividing.awaiting_here()
        return NodeLoad(scheduler.total, scheduler.available, round(store.used_share, 2), asked, avoided, awaiting)

    def load_changed(self) -> None:
        """Schedules a load report, since free resources may have changed."""
        if self.links and not self._telling:
            self._telling = True
            names = len(self._said.total) if self._said is not None else 0
            slower = max(1.0, len(self.links) / NODES_AT_ONCE) * max(1.0, names / NAMES_AT_ONCE)
            self.raylet.reactor.call_later(min(LOAD_SOON_MS * slower, LOAD_PERIOD_MS), self.announce_load)

    def announce_load(self, again: bool = False) -> None:
        """Sends the load to all nodes if it has changed, or with `again` as a heartbeat."""
        self._telling = False
        load = self._load()
        if again or load != self._said:
            self._said = load
            for link in self.links.values():
                link.send(load)

    def _heartbeat_ms(self) -> float:
        return min(LOAD_PERIOD_MS, self.raylet.config.node_late_ms / 3)

    def _tick(self) -> None:
        self._ticking = bool(self.links) and not self.raylet.stopping
        if self._ticking:
            self.announce_load(again=True)
            self.raylet.reactor.call_later(self._heartbeat_ms(), self._tick)

    # --- their clients -----------------------------------------------------------------------------------------------

    def _said_by(self, node_id: bytes, said: ClientSays) -> None:
        client = self.raylet.clients.elsewhere.get(said.worker_id)
        if client is None:
            link = ProxyLink(self.raylet.peers, node_id, said.worker_id)
            client = Client(link, RegisterClient(said.worker_id, 0, "", driver=True), node_id)
            self.raylet.clients.elsewhere[said.worker_id] = client
        client.job_id = said.job_id
        message = decode(said.header)
        handler = self._handlers.get(type(message))
        if handler is None:
            log.warning("client %s of another node says %s", short(said.worker_id), type(message).__name__)
            return
        if type(message) is LeaseDemand:
            self.raylet.jobs.with_job(said.job_id, partial(self._handle, handler, client, message))
        else:
            self._handle(handler, client, message)

    def _handle(self, handler: Any, client: Client, message: Message) -> None:
        if client.gone:
            return
        try:
            handler(client, message)
        except ProtocolError as error:
            log.warning("client %s of another node: %s", short(client.worker_id), error)

    def _goodbye(self, client: Client, message: Unregister) -> None:
        """Sends an exiting driver its workers' output so far, then an empty message."""
        raylet = self.raylet
        workers = [process.logs for process in raylet.processes.by_id.values() if process.logs is not None]
        if not raylet.logs.goodbye(client.job_id, workers):
            client.link.send(LogLines((), 0))

    def _clients_are(self, node_id: bytes, known: dict[bytes, tuple[int, ...]]) -> None:
        leases = self.raylet.leases
        for client in [each for each in self.raylet.clients.elsewhere.values() if each.node_id == node_id]:
            if client.worker_id not in known:
                self._gone(client.worker_id)
        for lease in list(leases.given.values()):
            if lease.client_id in known and lease.client_id in self.raylet.clients.elsewhere:
                if lease.worker_id and lease.lease_id not in known[lease.client_id]:
                    leases.returned(self.raylet.clients.elsewhere[lease.client_id], (lease.lease_id,))
        for owner in self.raylet.store.owners_on(node_id):
            if owner not in known:
                self.raylet.store.owner_gone(owner)

    def _gone(self, worker_id: bytes, heir: bool = False) -> None:
        client = self.raylet.clients.elsewhere.pop(worker_id, None)
        if client is not None:
            client.gone = True
            self.raylet.pulls.client_gone(client)
            self.raylet.leases.owner_gone(client)
        if not heir and worker_id not in self.raylet.clients.by_id:  # else its successor is here
            self.raylet.heirs.ended(worker_id)
            self.raylet.store.owner_gone(worker_id)

    def lease_over(self, lease: GivenLease) -> None:
        """Notifies a remote owner's node that a lease has ended with its worker. A local owner sees that itself."""
        client = self.raylet.clients.elsewhere.get(lease.client_id)
        link = self.links.get(client.node_id) if client is not None else None
        if link is not None:
            link.send(LeasesOver((lease.lease_id,)))
