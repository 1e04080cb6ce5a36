"""Moves a durable actor's large result from this node's store to that of its owner.

Role: shell, under the reactor's lock. The actor waits for the answer, so a move has a time limit. Either way the value
is gone from this node afterwards, and after a failure from the other too.

Rule: the receiving node reports a result that stays to its owner. An incarnation that has been replaced sends no reply,
and its result may arrive after the owner has freed the object.
"""

from __future__ import annotations

from functools import partial

from ftray.base.wire.node_messages import CopiesFreed, TakeObjects
from ftray.base.wire.pending import PendingRequests
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.store_messages import MoveResult, RemoteLocation, ResultMoved
from ftray.raylet.base.clients import Client
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.objects.mover import Purpose
from ftray.raylet.objects.remote_copies import RemoteCopies
from ftray.raylet.objects.store_service import StoreService

WAIT_MS = 1_000.0
BYTES_PER_MS = 10_000
"""The slowest transfer that is waited for."""
REPORT_AFTER_MS = 1_000.0
"""By then the owner usually has the reply, or has freed the result."""


class ResultMoves:
    """A `MovePolicy`."""

    def __init__(
        self,
        reactor: Reactor,
        node_id: bytes,
        peers: PeerNodes,
        store: StoreService,
        copies: RemoteCopies,
    ) -> None:
        self._reactor = reactor
        self._node_id = node_id
        self._peers = peers
        self._store = store
        self._copies = copies
        self._pending: PendingRequests[bool] = PendingRequests()

    def on_move(self, client: Client, message: MoveResult) -> None:
        def on_end(moved: bool) -> None:
            timer.cancel()
            self._store.free(message.owner, (message.object_id,), only_primary=True)
            if not moved:
                self._peers.send(node_id, CopiesFreed(message.owner, (message.object_id,), only_primary=True))
            client.link.send(ResultMoved(message.request, moved))

        node_id = message.node_id
        number = self._pending.add(node_id, on_end)
        reachable = self._peers.reachable(node_id) is not None
        wait_ms = WAIT_MS + message.size / BYTES_PER_MS if reachable else 0.0
        timer = self._reactor.call_later(wait_ms, partial(self._pending.answer, node_id, number, False))
        if reachable:
            place = RemoteLocation(self._node_id, message.size, message.owner, node_id)
            self._peers.send(node_id, TakeObjects({message.object_id: place}, Purpose.RESULT.value * number))

    def admit(self, value_id: bytes, size: int, may_refuse: bool) -> str:
        return ""

    def on_fetched(self, from_node: bytes, value_id: bytes, error: str) -> None:
        if not error:
            self._reactor.call_later(REPORT_AFTER_MS, partial(self._report, value_id))

    def _report(self, value_id: bytes) -> None:
        self._copies.announce_primaries(b"", self._node_id, (value_id,))

    def on_answer(self, node_id: bytes, number: int, value_id: bytes, error: str) -> None:
        self._pending.answer(node_id, abs(number), not error)
