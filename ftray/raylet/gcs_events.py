"""A node's reactions to its standing in the cluster: fencing, changes of the heads, and the removal of its own head.

Role: shell, under the reactor's lock.

Rule: a fenced node rejoins as a new incarnation, unless it is draining or is the cluster's only head.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Protocol

from ftray.base.wire.endpoints import split_address
from ftray.base.wire.messages import GcsEndpoints, Message, NodeFenced
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.resolver import NAMES
from ftray.gcs.client import GcsClient
from ftray.gcs.state.failures import KILLED_BY_REQUEST
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.cluster.membership import Membership
from ftray.raylet.gcs_host import GcsHost, is_sole_head
from ftray.raylet.orphaning import Orphaning
from ftray.raylet.shutdown import ExitState

log = logging.getLogger("ftray.raylet")


class GcsSubscriber(Protocol):
    """The events that concern the node's workers, leases and objects."""

    def on_gcs_message(self, message: Message, payload: bytes | bytearray) -> None: ...

    def on_gcs_connected(self) -> None: ...

    def on_heads(self) -> None: ...

    def on_fenced(self, reason: str, incarnation: int) -> None: ...


class GcsEvents:
    """The callbacks of the GCS client, the membership and the hosted head. `announce` rewrites `node.json`."""

    def __init__(
        self,
        reactor: Reactor,
        info: NodeInfo,
        status: NodeStatus,
        exit_state: ExitState,
        gcs: GcsClient,
        hosting: GcsHost | None,
        membership: Membership,
        clients: Clients,
        subscriber: GcsSubscriber,
        orphaning: Orphaning,
        announce: Callable[[], None],
    ) -> None:
        self._reactor = reactor
        self._info = info
        self._status = status
        self._exit = exit_state
        self._gcs = gcs
        self._hosting = hosting
        self._membership = membership
        self._clients = clients
        self._subscriber = subscriber
        self._orphaning = orphaning
        self._announce = announce

    def on_message(self, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, NodeFenced) and message.cluster_stops:
            self._orphaning.on_cluster_stops()
        elif isinstance(message, NodeFenced):
            self.on_fenced(message.reason)
        else:
            self._subscriber.on_gcs_message(message, payload)

    def on_connected(self, connected: bool) -> None:
        self._membership.connected(connected)
        if self._membership.registered and not self._exit.reason:
            self._orphaning.on_connected(connected)
            if connected:
                self._subscriber.on_gcs_connected()

    def on_refused(self, reason: str) -> None:
        self._exit.failure = reason

    def on_fenced(self, reason: str) -> None:
        """Other nodes have taken over this one's work, for example while it was frozen."""
        if self._exit.reason:  # not a failure: this is the reply to a heartbeat sent after leaving
            return
        if self._status.draining:
            self._exit.stop(f"fenced while it was drained: {reason}")
        elif KILLED_BY_REQUEST in reason:
            self._subscriber.on_fenced(reason, self._membership.incarnation)
            self._exit.stop(reason)
        elif self._membership.registered and not is_sole_head(self._hosting):
            log.warning("this node is fenced: %s; it rejoins as a new incarnation", reason)
            self._subscriber.on_fenced(reason, self._membership.incarnation)
            self._membership.rejoin()
        else:
            self._exit.failure = f"this node is fenced: {reason}"
            self._exit.code = 1
            self._exit.stop(self._exit.failure)

    def on_heads(self, endpoints: Sequence[str]) -> None:
        for endpoint in endpoints:  # Resolved ahead: the name server may fail together with the head that is in use.
            with contextlib.suppress(ValueError):  # A unix socket.
                NAMES.resolve(split_address(endpoint)[0])
        known, self._info.gcs_endpoints = self._info.gcs_endpoints, tuple(endpoints)  # for later clients
        if self._membership.registered and set(known) != set(endpoints):
            self.announce_again()
            self._clients.broadcast(GcsEndpoints(tuple(endpoints)))
        self._subscriber.on_heads()

    def on_head_failed(self, error: Exception) -> None:
        """This node's head has left the GCS, by removal or failure."""
        from ftray.gcs.raft.errors import ReplicaRemovedError

        if isinstance(error, ReplicaRemovedError) and self._membership.registered and self._hosting is not None:
            log.warning("%s; the node keeps running", error)
            self._info.head = False
            self._hosting.removed = True
            self.announce_again()
            self._reactor.call_later(0, self._retire_head)
            return
        self._exit.failure = str(error)
        self._exit.code = 1
        if self._membership.registered:
            self._exit.stop(f"its head has stopped: {error}")

    def _retire_head(self) -> None:
        gcs = self._gcs
        gcs.own_endpoint = ""  # a future head at this address must be probed like any other
        if self._hosting is not None:
            self._hosting.retire(lambda: (gcs.served_by if gcs.connected else "", self._info.gcs_endpoints))

    def announce_again(self) -> None:
        try:
            self._announce()
        except OSError as error:
            log.error("node.json is out of date, because it could not be written: %s", error)
