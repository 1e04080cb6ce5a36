"""Forwards local clients' prefetch requests to other nodes.

Role: shell, under the reactor's lock. Each node fetches for itself (`PullManager.prefetch`); this module sends the
requests and tracks the unanswered ones.

Rules
- A client gets exactly one reply per node, even if the node or its link fails. Unanswered requests are resent after a
  reconnect, so a node may reply twice.
- A request for a node that the GCS lists as alive, but that is not known here yet, waits until it is.

Rejected: replying directly to the client (a connection per pair, for rare messages).
"""

from __future__ import annotations

from collections.abc import Callable

from ftray.base.dicts import drop_group
from ftray.base.wire.store_messages import ObjectsPrefetched, PrefetchObjects
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.cluster.peers import PeerNodes


class Prefetches:
    """The pending prefetch requests to other nodes. `prefetch` handles a request for this node."""

    def __init__(
        self, node_id: bytes, clients: Clients, peers: PeerNodes, prefetch: Callable[[Client, PrefetchObjects], None]
    ) -> None:
        self._node_id = node_id
        self._clients = clients
        self._peers = peers
        self._prefetch = prefetch
        self._open: dict[bytes, dict[tuple[bytes, int], PrefetchObjects]] = {}
        """Unanswered requests, by node, then by local client and request number."""

    def on_request(self, client: Client, message: PrefetchObjects) -> None:
        node_id = message.node_id
        peers = self._peers
        if node_id == self._node_id:
            self._prefetch(client, message)
        elif node_id in peers.dead:
            client.link.send(ObjectsPrefetched(message.request, gone=peers.dead[node_id]))
        else:
            self._open.setdefault(node_id, {})[client.worker_id, message.request] = message
            peer = peers.alive.get(node_id)
            if peer is not None:
                peers.forward(peer, client, message)

    def needed_nodes(self) -> list[bytes]:
        return [node_id for node_id, waiting in self._open.items() if waiting]

    def on_connected(self, node_id: bytes) -> None:
        """Resends pending requests on a new connection to a node."""
        peer = self._peers.alive[node_id]
        for (worker_id, _), message in self._open.get(node_id, {}).items():
            self._peers.forward(peer, self._clients.by_id[worker_id], message)

    def on_reply(self, node_id: bytes, client: Client, message: ObjectsPrefetched) -> None:
        """Passes a node's success or failure on to the client."""
        if self._open.get(node_id, {}).pop((client.worker_id, message.request), None) is not None:
            client.link.send(message)

    def on_node_death(self, node_id: bytes, why: str) -> None:
        for worker_id, request in self._open.pop(node_id, {}):
            self._clients.by_id[worker_id].link.send(ObjectsPrefetched(request, gone=why))

    def on_client_gone(self, client: Client) -> None:
        """Drops a dead client's requests. Other nodes drop theirs when they learn of the death."""
        for waiting in self._open.values():
            drop_group(waiting, client.worker_id)
