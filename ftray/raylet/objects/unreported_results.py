"""Settles the stored results that their owners may never hear of: those of dead workers, and those of dead owners.

Role: shell, under the reactor's lock. The node announces such values with `ObjectsMoved`, and their owner frees those
that none of its locations names. Until then they only take space, since no reader knows their ids.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from ftray.raylet.base.clients import Client
from ftray.raylet.base.successors import Successors
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.objects.remote_copies import RemoteCopies
from ftray.raylet.objects.store_service import StoreService


class UnreportedResults:
    def __init__(
        self, node_id: bytes, peers: PeerNodes, store: StoreService, copies: RemoteCopies, successors: Successors
    ) -> None:
        self._node_id = node_id
        self._peers = peers
        self._store = store
        self._copies = copies
        self._successors = successors

    # --- attempts that end without a reply ---------------------------------------------------------------------------

    def report(self, client: Client, object_ids: Iterable[bytes]) -> None:
        """The worker has stored these, and has died or given up. Its own objects are no results."""
        store = self._store
        results = [x for x in object_ids if store.has(x) and store.table.owner_of_primary(x) != client.worker_id]
        self._copies.announce_primaries(b"", self._node_id, results)

    # --- objects that arrive after their owner's end -----------------------------------------------------------------

    def on_taken_over(self, object_id: bytes, owner: bytes) -> None:
        """The owner may have died before the transfer, or its node before this one joined."""
        if (home := self._store.home_of(owner)) in self._peers.dead:
            self._successors.when_decided(partial(self.free_if_ownerless, object_id), home)
        else:
            self.free_if_ownerless(object_id)

    def free_if_ownerless(self, object_id: bytes) -> None:
        """The store learns of a successor only once that is ready."""
        store = self._store
        if self._successors.undecided:
            self._successors.when_decided(partial(self.free_if_ownerless, object_id))
        elif (owner := store.dead_owner_of(object_id, self._peers.dead)) is not None:
            if not self._successors.owners.has_moved(owner, store.home_of(owner)):
                store.owner_gone(owner)
