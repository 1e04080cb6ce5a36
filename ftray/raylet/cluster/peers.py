"""Tracks the other nodes of the cluster, and keeps links to those that this node has business with.

Role: shell, under the reactor's lock. Requests go out on a node's own link and replies come back on it;
`peer_server.py` is the other end. Tasks, calls and references go directly between processes.

Rules
- Two nodes are *linked* while either needs the other. Each then dials the other, and monitors it. A node needs its
  neighbours by id, the nodes that `needed()` names, and for `node_link_linger_ms` any that it has used.
- Each load report says whether its sender needs the links. When neither node does, one closes both. If the other has
  just begun to need them, it sees a broken link.
- Linked nodes report their load when it changes, and periodically as a heartbeat. A peer that misses its heartbeats is
  suspect (`gcs/state/health.py`): nothing waits for its replies, and it stays linked until it recovers or dies.
- A broken link is not a death: the node reconnects, and both sides resend their state. Only the GCS declares a death.
- Events that leave no state to resend, such as a freed object, are kept for replay (`send`).

Rejected: a link from each owner to each node (thousands instead of a few, and nodes would see an owner's death at
different times); load reports through the leader (an extra hop, and none without a leader); a handshake for closing
(reconnecting already covers every race).
"""

from __future__ import annotations

import logging
import math
from bisect import bisect_left, insort
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable
from functools import partial

import msgspec

from ftray.base.dicts import put_bounded
from ftray.base.ids import short
from ftray.base.wire.domains import domain_of
from ftray.base.wire.failure_detector import pause_ms
from ftray.base.wire.handshake import ROLE_RAYLET
from ftray.base.wire.messages import Message, encode
from ftray.base.wire.node_messages import FromRemoteClient, SequencedMessage, ToRemoteClient
from ftray.base.wire.placement import is_driver_node
from ftray.base.wire.reactor import Alarm, Link, Reactor
from ftray.base.wire.resend_buffer import ResendBuffer
from ftray.base.wire.router import Router
from ftray.gcs.client import GcsClient
from ftray.gcs.state.health import Suspicion
from ftray.gcs.state.tables import Change, NodeRecord, NodeState, Table
from ftray.raylet.base.clients import Client
from ftray.raylet.base.events import Event, Periodic
from ftray.raylet.base.node_info import NodeStatus
from ftray.store.copy_placement import Domains

log = logging.getLogger("ftray.raylet")

DEAD_NODES_MAX = 10_000
EARLY_MESSAGES_MAX = 10_000
HELD_MESSAGES_MAX = 1_000
_NOTHING_SENT = ResendBuffer()


class Peer(msgspec.Struct, eq=False):
    """A live peer node. Most peers of a large cluster are not linked, and must take little memory."""

    node_id: bytes
    address: str
    incarnation: int
    of_driver: bool = False
    """The peer is a driver's private node."""
    link: Link | None = None
    """None while it is not open."""
    opening: bool = False
    """The peer has just become linked, and nothing suggests that its link will fail to open."""
    needed_ms: float = -math.inf
    """When this node last needed it."""
    needs_us: bool = False
    told_needed: bool = False
    """What this node's last report told it. If the links closed before that is withdrawn, it would redial."""
    failed_dials: int = 0
    refused: bool = False
    """The last attempt to connect proved that nothing listens at its address."""
    routine_exit: bool = False
    """Set at its death: it was drained, or had no CPUs."""
    is_spot: bool = False
    store_bytes: tuple[int, int] | None = None
    """The capacity and free space of its store. Only the load reports that were asked for have them."""
    received_ms: float = 0.0
    recent: ResendBuffer = _NOTHING_SENT


class ProxyLink:
    """A link to a client through its node. Messages are lost while a link is broken; `NodeHello` resynchronizes."""

    def __init__(self, peers: PeerNodes, node_id: bytes, worker_id: bytes) -> None:
        self._peers = peers
        self._node_id = node_id
        self._worker_id = worker_id

    def send(self, message: Message, payload: bytes | bytearray | memoryview = b"") -> None:
        self._peers.notify(self._node_id, ToRemoteClient(self._worker_id, encode(message)), payload)

    @property
    def out(self) -> bytes | bytearray:
        """The unsent bytes, for backpressure."""
        link = self._peers.inbound.get(self._node_id)
        return link.out if link is not None else b""


class PeerNodes:
    """Inactive, and free of cost, until `start`.

    `greeting(node_id)` returns the first messages of each new link. `take_senders()` returns the addresses from which
    object data has arrived since its last call. `needed()` returns the nodes that this one depends on now.
    """

    def __init__(
        self,
        reactor: Reactor,
        node_id: bytes,
        status: NodeStatus,
        greeting: Callable[[bytes], Iterable[Message]],
        take_senders: Callable[[], Container[str]],
        needed: Callable[[], Iterable[bytes]],
    ) -> None:
        self._reactor = reactor
        self._node_id = node_id
        self._status = status
        self._greeting = greeting
        self._take_senders = take_senders
        self._needed = needed
        self.started = False
        self.incarnation = 1
        """This node's."""
        self.alive: dict[bytes, Peer] = {}
        self.domains = Domains()
        """The failure domains of the live nodes, including this one."""
        self.linked: dict[bytes, Peer] = {}
        """The peers that this node dials and monitors, whether or not their links are open."""
        self.rejoined: dict[bytes, int] = {}
        """The incarnations of the live peers that have been fenced before."""
        self.acquainted: set[bytes] = set()
        """The live nodes that have dialled this one, and so know that it is a member."""
        self.dead: OrderedDict[bytes, str] = OrderedDict()
        """Dead nodes, with the reason."""
        self.inbound: dict[bytes, Link] = {}
        """The newest link that each node has opened to this one."""
        self.received: dict[bytes, int] = {}
        """The newest `SequencedMessage` from each node."""
        self.suspicion = Suspicion(reactor.config.node_late_ms, reactor.now_ms())
        self.router: Router[Peer] = Router("another node as a reply")
        self.on_record: Event[[NodeRecord]] = Event()
        """The GCS has sent a node's record, possibly this node's. It precedes the events that follow from it."""
        self.on_joined: Event[[NodeRecord]] = Event()
        self.on_linked: Event[[Peer]] = Event()
        self.on_unlinked: Event[[Peer]] = Event()
        """Neither node needs the other any more."""
        self.on_connected: Event[[Peer]] = Event()
        self.on_disconnected: Event[[Peer]] = Event()
        """A peer's link has closed, or has failed to open."""
        self.on_suspect: Event[[Peer]] = Event()
        self.on_recovered: Event[[Peer]] = Event()
        self.on_suspects_changed: Event[[]] = Event()
        self.on_checked: Event[[float]] = Event()
        """Emitted periodically while there are peers, with the period in ms."""
        self.on_listed_dead: Event[[bytes, str]] = Event()
        """Emitted also for a node that never was a peer."""
        self.on_node_death: Event[[Peer]] = Event()
        self._early: deque[tuple[bytes, Message]] = deque(maxlen=EARLY_MESSAGES_MAX)
        """Messages for unknown nodes. A new node may fetch objects before this one learns that it has joined."""
        self._listed = False
        """The GCS has sent this node's record, and so all others."""
        self._held: dict[bytes, list[tuple[Message, bytes]]] = {}
        """Notifications for newly linked nodes that have not dialled back yet."""
        self._ring: list[bytes] = []
        """The ids of the nodes among which this one chooses its neighbours, in order."""
        self._neighbours: list[bytes] | None = None
        """None while they are out of date."""
        self._link_neighbours_soon = Alarm(reactor, self._link_neighbours).set
        self._sequence = 0
        self._checks = Periodic(reactor, self._check, lambda: self.alive and not status.stopping)

    def start(self, gcs: GcsClient) -> None:
        """Starts working as a member of a cluster that other nodes can join, with that cluster's settings."""
        self.started = True
        self.suspicion = Suspicion(self._reactor.config.node_late_ms, self._reactor.now_ms())
        gcs.watch((Table.NODES,), None, self._on_change)

    @property
    def is_known(self) -> bool:
        """Whether this node's neighbours know of it. The other nodes are told at the same time."""
        if not self._listed or self._neighbours is None:
            return False
        return all(self.alive[x].link is not None and x in self.inbound for x in self._neighbours)

    def reachable(self, node_id: bytes) -> Peer | None:
        """The peer, unless it is suspect, dead or unknown."""
        return None if node_id in self.suspicion.suspects else self.alive.get(node_id)

    def is_timed_out(self, node_id: bytes) -> bool:
        """Whether the leader would have declared the node dead, had it received as little from it as this raylet."""
        return node_id in self.linked and self.suspicion.silent_ms(node_id) > self._reactor.config.node_timeout_max_ms

    # --- sending -----------------------------------------------------------------------------------------------------

    def send(self, node_id: bytes, message: Message) -> None:
        """Delivers a message exactly once, across reconnects, unless the node dies."""
        peer = self.use(node_id)
        if peer is not None:
            self._sequence += 1
            numbered = SequencedMessage(self._sequence, encode(message))
            peer.recent.add(numbered, self._reactor.now_ms())
            if peer.link is not None:
                peer.link.send(numbered)
        elif node_id not in self.dead and node_id != self._node_id:
            self._early.append((node_id, message))

    def forward(self, peer: Peer, client: Client, message: Message) -> None:
        """Forwards a local client's message, if the peer is connected. Otherwise resend it `on_connected`."""
        self.use(peer.node_id)
        if peer.link is not None:
            peer.link.send(FromRemoteClient(client.worker_id, client.job_id, encode(message)))

    def broadcast(self, message: Message) -> None:
        for peer in self.linked.values():
            if peer.link is not None:
                peer.link.send(message)

    def reply(self, node_id: bytes, message: Message) -> None:
        """Sends a message on the link that the node has opened, if there is one."""
        if (link := self.inbound.get(node_id)) is not None:
            link.send(message)

    def notify(self, node_id: bytes, message: Message, payload: bytes | bytearray | memoryview) -> None:
        """Works like `reply`, but links the nodes if they are not, and then holds the message until the node has
        dialled."""
        if (link := self.inbound.get(node_id)) is not None:
            link.send(message, payload)
        elif self.use(node_id) and (held := self._held.get(node_id)) is not None and len(held) < HELD_MESSAGES_MAX:
            held.append((message, bytes(payload)))

    # --- linking -----------------------------------------------------------------------------------------------------

    def use(self, node_id: bytes) -> Peer | None:
        """Links this node with a live peer, for at least `node_link_linger_ms`."""
        peer = self.alive.get(node_id)
        if peer is not None:
            peer.needed_ms = self._reactor.now_ms()
            if node_id not in self.linked:
                self._link(peer)
        return peer

    def needs(self, node_id: bytes) -> bool:
        """Whether this node needs its links with that one, as of the last check."""
        peer = self.linked.get(node_id)
        if peer is None:
            return True  # its record has not arrived yet
        since_ms = self.suspicion.checked_ms - self._reactor.config.node_link_linger_ms
        return peer.needed_ms >= since_ms or bool(peer.recent)

    def declare_need(self, node_id: bytes) -> bool:
        """Works like `needs`, for a report to that node."""
        needed = self.needs(node_id)
        if (peer := self.linked.get(node_id)) is not None:
            peer.told_needed = needed
        return needed

    def on_hello(self, link: Link, leases: object) -> None:
        """A node has dialled this one."""
        if (peer := self.alive.get(link.peer)) is not None:
            peer.needs_us = True
            if peer.node_id not in self.linked:
                self._link(peer)
        for message, payload in self._held.pop(link.peer, ()):
            link.send(message, payload)

    def _link(self, peer: Peer) -> None:
        self.linked[peer.node_id] = peer
        peer.opening, peer.recent = True, ResendBuffer()
        if peer.node_id not in self.inbound:
            self._held[peer.node_id] = []
        self.suspicion.on_heartbeat(peer.node_id, self._reactor.now_ms())
        self.on_linked.emit(peer)
        self._dial(peer)

    def _link_neighbours(self) -> None:
        if self._listed:
            self._neighbours = neighbours(self._ring, self._node_id, self._reactor.config.node_neighbours)
            for node_id in self._neighbours:
                self.use(node_id)

    def _link_needed(self) -> None:
        for node_id in sorted({*self._needed(), *(self._neighbours or ())}):
            self.use(node_id)

    def _is_unused(self, peer: Peer) -> bool:
        return not (peer.needs_us or self.needs(peer.node_id) or peer.node_id in self.suspicion.suspects)

    def _unlink(self, peer: Peer) -> None:
        del self.linked[peer.node_id]
        self.suspicion.forget(peer.node_id)
        self._held.pop(peer.node_id, None)
        for link in (peer.link, self.inbound.pop(peer.node_id, None)):
            if link is not None:
                link.close("neither node needs the link")
        peer.link = None
        peer.recent = _NOTHING_SENT
        self.on_disconnected.emit(peer)
        self.on_unlinked.emit(peer)

    # --- membership --------------------------------------------------------------------------------------------------

    def on_fenced(self, incarnation: int) -> None:
        """This incarnation's links end with it. The next one dials again."""
        self.incarnation = incarnation + 1
        reason = "this node was fenced"
        for peer in list(self.linked.values()):
            if (link := peer.link) is not None:
                link.close(reason)
                self.on_closed(link, reason)

    def _on_change(self, change: Change) -> None:
        node_id = change.key
        record = change.record if isinstance(change.record, NodeRecord) else None
        if record is not None:
            self._note_domain(record)
            self.on_record.emit(record)
        if node_id == self._node_id:
            self._listed = True
            self._link_neighbours_soon()
        elif record is not None and record.state is NodeState.ALIVE:
            if node_id in self.alive and self.alive[node_id].incarnation < record.incarnation:
                self._remove(node_id, "it was fenced and has joined again", routine=False)
            if node_id not in self.alive and record.endpoint.startswith("tcp:"):
                self._add(record)
        elif node_id not in self.dead:
            routine = record is not None and bool(record.draining or not record.resources.get("CPU"))
            self._remove(node_id, record.cause.reason if record and record.cause else "it has left", routine)

    def _note_domain(self, record: NodeRecord) -> None:
        if record.state is NodeState.ALIVE and not is_driver_node(record.labels):
            self.domains.add(record.node_id, domain_of(record.endpoint, record.labels, record.resources))

    def _add(self, record: NodeRecord) -> None:
        node_id = record.node_id
        self._note_domain(record)
        peer = self.alive[node_id] = Peer(node_id, record.endpoint, record.incarnation, is_driver_node(record.labels))
        peer.is_spot = domain_of(record.endpoint, record.labels, record.resources).is_spot
        self.dead.pop(node_id, None)
        self.on_joined.emit(record)
        if not peer.of_driver:
            insort(self._ring, node_id)
            self._on_ring_changed()
        if node_id in self.inbound:
            self.on_hello(self.inbound[node_id], ())
        for _ in range(len(self._early)):
            self.send(*self._early.popleft())  # which queues those for other unknown nodes again
        if record.incarnation > 1:
            self.rejoined[node_id] = record.incarnation
        if len(self.alive) == 1 or record.incarnation > 1:
            self.on_suspects_changed.emit()
            self._checks.start(self.suspicion.period_ms)

    def _on_ring_changed(self) -> None:
        self._neighbours = None
        self._link_neighbours_soon()

    def _remove(self, node_id: bytes, cause: str, routine: bool) -> None:
        self.suspicion.forget(node_id)
        why = f"its node is dead: {cause}"
        put_bounded(self.dead, node_id, why, DEAD_NODES_MAX)
        self.acquainted.discard(node_id)
        self.domains.remove(node_id)
        self.on_listed_dead.emit(node_id, why)
        peer = self.alive.pop(node_id, None)
        if peer is None:
            if (link := self.inbound.pop(node_id, None)) is not None:  # it may still run, and announce successors
                link.close("its node was declared dead")
            return
        for table in (self.linked, self.rejoined, self._held):
            table.pop(node_id, None)
        if not peer.of_driver:
            del self._ring[bisect_left(self._ring, node_id)]
            self._on_ring_changed()
        log.log(logging.INFO if peer.of_driver else logging.WARNING, "node %s: %s", short(node_id), why)
        link, peer.link, peer.routine_exit = peer.link, None, routine
        if link is not None:
            link.close("the node is dead")
        self.on_node_death.emit(peer)

    def _check(self) -> None:
        suspicion = self.suspicion
        now_ms = self._reactor.now_ms()
        senders = self._take_senders()
        for peer in self.linked.values():
            if peer.address in senders and peer.node_id not in suspicion.suspects:
                suspicion.on_heartbeat(peer.node_id, now_ms)  # on a slow link a transfer delays the heartbeats
            if peer.link is not None:
                peer.recent.forget(peer.received_ms - self._reactor.config.heartbeat_timeout_ms)
        found = suspicion.check(now_ms)
        if found:
            self.on_suspects_changed.emit()
        for node_id in found:
            log.warning("node %s is suspect: it gets no new work until its next heartbeat", short(node_id))
            self._stop_awaiting(self.alive[node_id])
            self.on_suspect.emit(self.alive[node_id])
        self._link_needed()
        for peer in [x for x in self.linked.values() if x.link is not None and self._is_unused(x)]:
            if peer.node_id in self.inbound and not peer.told_needed:  # else it would link them again
                self._unlink(peer)
        self.on_checked.emit(suspicion.period_ms)

    # --- links -------------------------------------------------------------------------------------------------------

    def _dial(self, peer: Peer) -> None:
        if self.alive.get(peer.node_id) is peer and not self._status.stopping:
            link = self._reactor.dial(peer.address, ROLE_RAYLET, self, partial(self._on_dial_failed, peer))
            link.tag = peer
            link.on_open = self._on_open

    def _on_dial_failed(self, peer: Peer, link: Link, reason: str, refused: bool) -> None:
        if self.alive.get(peer.node_id) is not peer:
            self._reactor.drop(link, "the node is dead")
            return
        peer.failed_dials += 1
        peer.refused = refused
        self._stop_awaiting(peer)
        self._reactor.call_later(pause_ms(peer.failed_dials), lambda: self._reactor.dial_again(link, peer.address))

    def _stop_awaiting(self, peer: Peer) -> None:
        if peer.opening:
            peer.opening = False
            self.on_disconnected.emit(peer)

    def _on_open(self, link: Link) -> None:
        """Resends all state, since either side may have lost or missed any of it."""
        peer: Peer = link.tag
        if self.alive.get(peer.node_id) is not peer:
            link.close("the node is dead")
            return
        peer.link, peer.opening, peer.failed_dials, peer.received_ms = link, False, 0, self._reactor.now_ms()
        peer.refused = False
        for message in (*self._greeting(peer.node_id), *peer.recent.resend(peer.received_ms)):
            link.send(message)
        self.on_connected.emit(peer)

    def on_closed(self, link: Link, reason: str) -> None:
        peer: Peer = link.tag
        if peer.link is link:
            if self._is_unused(peer):
                self._link_needed()
            if self._is_unused(peer):
                self._unlink(peer)
                return
            peer.link = None
            self.on_disconnected.emit(peer)
        self._reactor.call_later(pause_ms(1), partial(self._dial, peer))

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        peer: Peer = link.tag
        peer.received_ms = self._reactor.now_ms()
        if self.suspicion.on_heartbeat(peer.node_id, peer.received_ms):
            log.info("node %s is reachable again", short(peer.node_id))
            self.on_suspects_changed.emit()  # before any lease from it is passed on
            self.on_recovered.emit(peer)
        self.router.dispatch(message, payload, peer)


def neighbours(ring: list[bytes], own: bytes, each_side: int) -> list[bytes]:
    """Returns the nearest nodes on both sides of `own` in the circle of ids. A node stays linked with them while idle.

    They give it places for its first tasks, and show a joining node whether it can be reached. The relation is
    symmetric, so no node has more neighbours than it chooses. Only a driver's private node is in no other node's
    circle.
    """
    if len(ring) <= 2 * each_side:
        return list(ring)
    at = bisect_left(ring, own)
    return [ring[position % len(ring)] for position in range(at - each_side, at + each_side)]
