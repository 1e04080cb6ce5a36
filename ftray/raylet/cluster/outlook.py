"""Tells this node's owners how long the nodes that are not stable are expected to live.

Role: shell around `scheduling/loss_rate.py`, under the reactor's lock.
"""

from __future__ import annotations

from ftray.base.dicts import put_bounded
from ftray.base.wire.domains import domain_of
from ftray.base.wire.placement import is_driver_node
from ftray.base.wire.reactor import Reactor
from ftray.gcs.state.tables import NodeRecord, NodeState
from ftray.raylet.base.events import Event
from ftray.raylet.scheduling.loss_rate import LossRate

DEATHS_KEPT = 2_000


class Outlook:
    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._rate = LossRate()
        self._counted: dict[tuple[bytes, int], None] = {}
        """A record arrives again after a reconnect."""
        self.current = (0.0, False)
        """The fields of `PeerStates`."""
        self.on_changed: Event[[]] = Event()

    def on_record(self, record: NodeRecord) -> None:
        domain = domain_of(record.endpoint, record.labels, record.resources)
        now_ms = self._reactor.now_ms()
        if domain.is_stable or is_driver_node(record.labels):
            return
        if record.state is NodeState.ALIVE:
            self._rate.on_node(record.node_id, domain.is_spot, now_ms)
        elif (life := (record.node_id, record.incarnation)) not in self._counted:
            put_bounded(self._counted, life, None, DEATHS_KEPT)
            self._rate.on_gone(record.node_id, not record.draining, now_ms)

    def review(self, period_ms: float) -> None:
        lifetime_s = self._rate.lifetime_s(self._reactor.now_ms()) if self._reactor.config.protect_results else 0.0
        before, self.current = self.current, (lifetime_s, bool(lifetime_s) and self._rate.has_losses)
        if self.current != before:
            self.on_changed.emit()
