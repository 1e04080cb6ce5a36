"""A node's reactions to its standing in the cluster: fencing, changes of the heads, and the removal of its own head.

Role: shell, under the reactor's lock.

Rule: a fenced node rejoins as a new incarnation, unless it is draining or is the cluster's only head.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from ftray.base.wire.endpoints import split_address
from ftray.base.wire.messages import GcsEndpoints, Message, NodeFenced
from ftray.base.wire.resolver import NAMES
from ftray.gcs.state.failures import KILLED_BY_REQUEST
from ftray.raylet.gcs_host import GcsHost, is_sole_head
from ftray.raylet.orphaning import Orphaning

if TYPE_CHECKING:
    from ftray.raylet.node import Node

log = logging.getLogger("ftray.raylet")


class GcsEvents:
    """The callbacks of the GCS client, the membership and the hosted head."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._orphaning = Orphaning(node)

    def on_message(self, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, NodeFenced) and message.cluster_stops:
            self._orphaning.on_cluster_stops()
        elif isinstance(message, NodeFenced):
            self.on_fenced(message.reason)
        else:
            self._node.raylet.on_gcs_message(message, payload)

    def on_connected(self, connected: bool) -> None:
        self._node.membership.connected(connected)
        if self._node.membership.registered and not self._node.exit.reason:
            self._orphaning.on_connected(connected)
            if connected:
                self._node.raylet.on_gcs_connected()

    def on_refused(self, reason: str) -> None:
        self._node.exit.failure = reason

    def on_fenced(self, reason: str) -> None:
        """Other nodes have taken over this one's work, for example while it was frozen."""
        if self._node.exit.reason:  # not a failure: this is the reply to a heartbeat sent after leaving
            return
        if self._node.raylet.status.draining:
            self._node.exit.stop(f"fenced while it was drained: {reason}")
        elif KILLED_BY_REQUEST in reason:
            self._node.raylet.on_fenced(reason, self._node.membership.incarnation)
            self._node.exit.stop(reason)
        elif self._node.membership.registered and not is_sole_head(self._node.hosting):
            log.warning("this node is fenced: %s; it rejoins as a new incarnation", reason)
            self._node.raylet.on_fenced(reason, self._node.membership.incarnation)
            self._node.membership.rejoin()
        else:
            self._node.exit.fail(f"this node is fenced: {reason}")

    def on_heads(self, endpoints: Sequence[str]) -> None:
        for endpoint in endpoints:  # Resolved ahead: the name server may fail together with the head that is in use.
            with contextlib.suppress(ValueError):  # A unix socket.
                NAMES.resolve(split_address(endpoint)[0])
        known, self._node.info.gcs_endpoints = self._node.info.gcs_endpoints, tuple(endpoints)  # for later clients
        if self._node.membership.registered and set(known) != set(endpoints):
            self._node.announce_again()
            self._node.raylet.clients.broadcast(GcsEndpoints(tuple(endpoints)))
        self._node.raylet.on_heads_changed.emit()

    def on_head_failed(self, error: Exception) -> None:
        """This node's head has left the GCS, by removal or failure."""
        from ftray.gcs.raft.errors import ReplicaRemovedError

        node = self._node
        if isinstance(error, ReplicaRemovedError) and node.membership.registered and node.hosting is not None:
            log.warning("%s; the node keeps running", error)
            node.info.head = False
            node.hosting.removed = True
            node.announce_again()
            node.reactor.call_later(0, partial(self._retire_head, node.hosting))
            return
        node.exit.failure = str(error)
        node.exit.code = 1
        if node.membership.registered:
            node.exit.stop(f"its head has stopped: {error}")

    def _retire_head(self, hosting: GcsHost) -> None:
        gcs = self._node.gcs
        gcs.own_endpoint = ""  # a future head at this address must be probed like any other
        hosting.retire(lambda: (gcs.served_by if gcs.connected else "", self._node.info.gcs_endpoints))
