"""The time during which this node asks the cluster to avoid it.

Role: shell, under the reactor's lock. A node is avoided when an owner reports that it fails tasks which succeed
elsewhere, when its workers do not start, or when its store and disk are full. The node itself keeps this state and
sends it with its load reports and heartbeats, so all raylets and the leader agree. Work that fits no other node still
runs here.
"""

from __future__ import annotations

import logging

from ftray.base.wire.node_messages import AvoidNode
from ftray.base.wire.reactor import Reactor, Timer
from ftray.raylet.base.events import Event
from ftray.raylet.cluster.peers import PeerNodes

log = logging.getLogger("ftray.raylet")

REASON_CHARS_MAX = 300


class Quarantine:
    def __init__(self, reactor: Reactor, node_id: bytes, peers: PeerNodes) -> None:
        self._reactor = reactor
        self._node_id = node_id
        self._peers = peers
        self.reason = ""
        self.on_changed: Event[[str]] = Event()
        """Emitted with the reason when the node becomes avoided, and with '' when that ends."""
        self._timer: Timer | None = None

    def on_report(self, sender: object, message: AvoidNode) -> None:
        """Handles an owner's report, or forwards it to the node that it is about."""
        if message.node_id == self._node_id:
            self.begin(message.reason)
        elif message.node_id in self._peers.alive:
            self._peers.send(message.node_id, message)

    def begin(self, reason: str) -> None:
        """Starts or extends the period."""
        length_ms = self._reactor.config.node_avoid_ms
        if not length_ms:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._reactor.call_later(length_ms, self._end)
        if not self.reason:
            self.reason = reason[:REASON_CHARS_MAX]
            log.warning("this node is avoided for %g s: %s", length_ms / 1000, self.reason)
            self.on_changed.emit(self.reason)

    def _end(self) -> None:
        self.reason = ""
        self._timer = None
        log.info("this node is no longer avoided")
        self.on_changed.emit("")
