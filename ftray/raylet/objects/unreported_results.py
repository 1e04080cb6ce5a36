"""Settles the stored results that their owners may never hear of: those of dead workers, and those of dead owners.

    this node ──ObjectsMoved──► the owner ──ObjectsMovedAck──► its node ──PromoteCopies or DropCopies──► this node

Role: shell, under the reactor's lock.

Rule: a retry may have made another value elsewhere. So a result is *in doubt* from the end of its attempt until its
owner's verdict, and meanwhile it is a copy only for a request that names this node (`StoreService.has_copy`).

| a result in doubt | then |
| --- | --- |
| its owner locates the object here | it is kept |
| its owner locates it elsewhere | it is freed, unless it was ever sent: the value there may be a copy of it |
| a fetch from another node begins | it is replaced (`pull_manager.py`) |

Rejected: naming the attempt in every location. Attempts do not order values: a backup that loses its race has the
higher number, and a generator's replayed items keep the first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from ftray.raylet.base.clients import Client
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.objects.pull_manager import PullManager
from ftray.raylet.objects.remote_copies import RemoteCopies
from ftray.raylet.objects.store_service import StoreService
from ftray.succession.logic.node import NodeSuccession
from ftray.wire.node_messages import DropCopies, PromoteCopies
from ftray.wire.store_messages import ObjectsMovedAck


class UnreportedResults:
    """`when_decided(then, node_id)` delays a call until the successors of dead nodes' owners are known."""

    def __init__(
        self,
        node_id: bytes,
        peers: PeerNodes,
        store: StoreService,
        copies: RemoteCopies,
        pulls: PullManager,
        succession: NodeSuccession,
        when_decided: Callable[[Callable[[], object], bytes], None],
    ) -> None:
        self._node_id = node_id
        self._peers = peers
        self._store = store
        self._copies = copies
        self._pulls = pulls
        self._succession = succession
        self._when_decided = when_decided

    # --- attempts that end without a reply ---------------------------------------------------------------------------

    def report(self, client: Client, object_ids: Iterable[bytes]) -> None:
        """The worker has stored these, and has died or given up. Its own objects are no results."""
        store = self._store
        results = [x for x in object_ids if store.has(x) and store.table.owner_of_primary(x) != client.worker_id]
        for object_id in self._copies.announce_primaries(b"", self._node_id, results):
            store.table.doubt(object_id, client.worker_id)

    def pass_verdict(self, message: ObjectsMovedAck) -> None:
        """From a local owner to the node that has reported them."""
        object_ids = message.object_ids
        if message.reviewed_on == self._node_id:
            self.on_verdict(object_ids, message.confirmed)
        else:
            verdict = PromoteCopies(object_ids) if message.confirmed else DropCopies(object_ids, unreported=True)
            self._peers.send(message.reviewed_on, verdict)

    def on_verdict(self, object_ids: Iterable[bytes], confirmed: bool) -> None:
        for object_id in filter(self._store.table.is_in_doubt, object_ids):
            if confirmed or self._pulls.requesters_of(object_id):
                self._store.promote(object_id)
            else:
                self._store.discard(object_id)

    # --- objects that arrive after their owner's end -----------------------------------------------------------------

    def on_taken_over(self, object_id: bytes, owner: bytes) -> None:
        """The owner may have died before the transfer, or its node before this one joined."""
        if (home := self._store.home_of(owner)) in self._peers.dead:
            self._when_decided(partial(self.free_if_ownerless, object_id), home)
        else:
            self.free_if_ownerless(object_id)

    def free_if_ownerless(self, object_id: bytes) -> None:
        """The store learns of a successor only once that is ready."""
        store = self._store
        succession = self._succession
        if succession.undecided:
            self._when_decided(partial(self.free_if_ownerless, object_id), b"")
        elif (owner := store.dead_owner_of(object_id, self._peers.dead)) is not None:
            if not succession.owners.has_moved(owner, store.home_of(owner)):
                store.owner_gone(owner)
