"""Keeps several pinned copies of the objects for which this node's drivers and workers ask.

    owner ──KeepCopies──► this node ──TakeObjects──► other nodes ──ObjectsTaken──► this node ──CopiesKept──► owner

Role: shell around `store/replication.py`, which has the rules. Under the reactor's lock.

Rule: requests and frees reach a node in the order in which they were planned, across reconnects (`PeerNodes.send`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import astuple

from ftray.base import system
from ftray.base.ids import short
from ftray.base.wire.node_messages import CopiesFreed, TakeObjects
from ftray.base.wire.placement import is_driver_node
from ftray.base.wire.reactor import Alarm, Reactor
from ftray.base.wire.store_messages import CopiesKept, CountNodes, FreeObjects, KeepCopies, NodesCounted, RemoteLocation
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.events import Periodic
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.cluster.peers import Peer, PeerNodes
from ftray.raylet.objects.copy_search import Copy
from ftray.raylet.objects.mover import Mover
from ftray.raylet.objects.pull_manager import PullManager, check_positions
from ftray.raylet.objects.remote_copies import RemoteCopies
from ftray.raylet.objects.store_service import StoreService
from ftray.raylet.scheduling.budgets import journal_reserve_bytes, optional_copy_bytes
from ftray.store.intake import NEARLY_FULL, Intake
from ftray.store.replication import PAUSE_MS, Replication, Report, Search, Take


class Replicas:
    """A `MovePolicy`. `linked_stores()` returns the used share of the stores of the linked nodes."""

    def __init__(
        self,
        reactor: Reactor,
        info: NodeInfo,
        clients: Clients,
        peers: PeerNodes,
        store: StoreService,
        pulls: PullManager,
        mover: Mover,
        copies: RemoteCopies,
        linked_stores: Callable[[], dict[bytes, float]],
    ) -> None:
        node_id = info.node_id
        self._reactor = reactor
        self._node_id = node_id
        self._clients = clients
        self._peers = peers
        self._store = store
        self._pulls = pulls
        self._mover = mover
        self._copies = copies
        self._logic = logic = Replication(
            node_id, peers.domains, lambda: {**linked_stores(), node_id: store.used_share}, self._is_reachable
        )
        if not is_driver_node(info.labels):
            logic.on_node(node_id, draining=False)  # a node that none may join gets no record
        self._info = info
        self._intake = Intake()
        self._arriving: dict[bytes, int] = {}
        """The sizes of the copies that this node has accepted and is still fetching."""
        self._arriving_bytes = 0
        self.exposed = logic.exposed
        self._plan_soon = Alarm(reactor, self._plan).set
        self._ticks = Periodic(reactor, self._on_tick, lambda: logic.has_timers)

    # --- local owners ------------------------------------------------------------------------------------------------

    def on_count(self, client: Client, message: CountNodes) -> None:
        client.link.send(NodesCounted(message.request, len(self._logic.targets)))

    def on_keep(self, client: Client, message: KeepCopies) -> None:
        nodes = [x for x in message.nodes if x not in self._peers.dead]
        if message.drained_from:
            for node_id in nodes:
                self._logic.on_drained(message.object_id, message.drained_from, node_id)
            nodes = []
        self._logic.declare(
            client.worker_id,
            message.object_id,
            message.request,
            message.size,
            message.count,
            nodes,
            self._reactor.now_ms() + message.wait_ms,
            message.is_new,
            message.verify,
        )
        self._plan_soon()

    def free(self, client: Client, message: FreeObjects) -> None:
        """Works like `PullManager.free`, and also frees the copies that are kept."""
        if message.nodes:
            check_positions(message.nodes, message.object_ids)
        if self._logic.sets:
            by_node: dict[bytes, list[bytes]] = {}
            for position, object_id in enumerate(message.object_ids):
                for node_id in self._logic.free(object_id):
                    if node_id not in (self._node_id, message.nodes.get(position)):
                        by_node.setdefault(node_id, []).append(object_id)
            for node_id, object_ids in by_node.items():
                self._peers.send(node_id, CopiesFreed(client.worker_id, tuple(object_ids)))
        self._pulls.free(client, message)

    def on_client_gone(self, client: Client) -> None:
        self._logic.forget_owner(client.worker_id)

    # --- other nodes -------------------------------------------------------------------------------------------------

    def admit(self, value_id: bytes, size: int, may_refuse: bool) -> str:
        is_new = value_id not in self._arriving and not self._store.has(value_id)
        if (is_new or may_refuse) and (why := self._refusal(size, may_refuse)):
            return why
        if is_new:
            self._arriving[value_id] = size
            self._arriving_bytes += size
        return ""

    def on_fetched(self, from_node: bytes, value_id: bytes, error: str) -> None:
        self._arriving_bytes -= self._arriving.pop(value_id, 0)

    def _refusal(self, size: int, is_optional: bool) -> str:
        """Why a copy is refused, if it is. One that its owner needs is refused only to protect a head's journal."""
        config = self._reactor.config
        if not is_optional:
            return NEARLY_FULL if self._info.head and not self._spares_journal(size) else ""
        stats = self._store.table.stats()
        held = stats.pinned_bytes + stats.spilled_bytes
        try:
            usable = system.free_disk_bytes(self._info.session_dir) + self._store.table.file_bytes
        except OSError:
            usable = 0
        spill_bytes_max = self._store.spill_room_bytes() + self._store.table.file_bytes
        room = optional_copy_bytes(stats.capacity_bytes, usable, spill_bytes_max) - held - self._arriving_bytes
        now_ms = self._reactor.now_ms()
        return self._intake.refusal(size, held, config.protected_bytes_max, room, config.protected_bytes_per_s, now_ms)

    def _spares_journal(self, size: int) -> bool:
        stats = self._store.table.stats()
        needed = size + self._arriving_bytes
        if stats.pinned_bytes + needed <= stats.capacity_bytes * self._reactor.config.spill_threshold_percent / 100:
            return True
        try:
            free = system.free_disk_bytes(self._info.session_dir)
        except OSError:
            return True
        return needed <= free - journal_reserve_bytes(free + self._store.table.file_bytes)

    def on_answer(self, node_id: bytes, number: int, value_id: bytes, error: str) -> None:
        self._logic.on_answer(node_id, value_id, number, error and f"node {short(node_id)} took no copy: {error}")
        self._plan_soon()

    def needed_nodes(self) -> list[bytes]:
        return self._logic.asked_nodes()

    def _is_reachable(self, node_id: bytes) -> bool:
        if node_id == self._node_id:
            return True
        peer = self._peers.reachable(node_id)
        return peer is not None and (peer.link is not None or peer.opening or node_id not in self._peers.linked)

    def on_record(self, record: NodeRecord) -> None:
        known = record.node_id == self._node_id or record.node_id in self._peers.alive
        if known and record.state is NodeState.ALIVE and not is_driver_node(record.labels):
            self._logic.on_node(record.node_id, bool(record.draining))
            self._on_changed()

    def on_reachable(self, peer: Peer) -> None:
        self._logic.on_reachable(peer.node_id)
        self._on_changed()

    def on_unreachable(self, peer: Peer) -> None:
        self._logic.on_unreachable(peer.node_id, f"node {short(peer.node_id)} is unreachable")
        self._on_changed()

    def on_node_death(self, peer: Peer) -> None:
        """Reports at once: an owner that knows the remaining copies before it hears of the death loses nothing."""
        self._logic.on_dead(peer.node_id, f"node {short(peer.node_id)} has died")
        self._plan()

    # --- effects -----------------------------------------------------------------------------------------------------

    def _on_changed(self) -> None:
        if self._logic.sets:
            self._plan_soon()

    def _on_tick(self) -> None:
        self._logic.on_tick(self._reactor.now_ms())
        self._plan()

    def _plan(self) -> None:
        for effect in self._logic.plan(self._reactor.now_ms()):
            if isinstance(effect, Take):
                self._take(effect)
            elif isinstance(effect, Report):
                self._clients.send(effect.owner, CopiesKept(*astuple(effect)[1:]))
            elif self._store.has(effect.object_id):
                self._logic.on_searched(effect, self._node_id)
                self._plan_soon()
            else:
                self._copies.find((effect.object_id,), partial(self._on_found, effect))
        if self._logic.has_timers:
            self._ticks.start(PAUSE_MS.first)

    def _take(self, take: Take) -> None:
        objects = {take.object_id: RemoteLocation(take.source, take.size, take.owner, self._node_id)}
        message = TakeObjects(objects, take.value, take.may_refuse)
        if take.node_id == self._node_id:
            self._mover.take_here(self._node_id, message)
        else:
            self._peers.send(take.node_id, message)

    def _on_found(self, search: Search, found: dict[bytes, Copy], unanswered: tuple[bytes, ...]) -> None:
        copy = found.get(search.object_id)
        copies = self._logic.sets.get(search.object_id)
        same = copy is not None and copies is not None and copy.size == copies.size
        self._logic.on_searched(search, copy.node_id if copy is not None and same else None)
        self._plan_soon()
