"""A node's cluster membership: registration, heartbeats and fencing.

Role: shell, under the reactor's lock. Runs on real and simulated nodes, since the reactor provides time and links.

Rules
- Each new GCS connection registers again, so a head that has lost its state relearns this node.
- A heartbeat carries the free resources. A head's own node is alive if the head is, so it sends fewer heartbeats, plus
  one soon after its free resources change.
- A fenced node rejoins as its next incarnation.

Rejected: a service task for the heartbeats (the GCS's simulator runs this class on a bare reactor).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial

from ftray.base.wire.messages import GcsHeartbeat
from ftray.base.wire.reactor import Reactor, Timer
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import DeathCauseRecord, DrainNode, MarkNodeDead, RegisterNode
from ftray.gcs.state.tables import Code, Result

log = logging.getLogger("ftray.raylet")


class Membership:
    """Registers the node and sends its heartbeats.

    `about` builds an incarnation's registration, and `available` returns the free resources. `beat_share` is the
    allowed heartbeat delay, as a fraction of `node_late_ms`. `on_registered` gets whether it is the first time, and
    `on_refused` and `on_fenced` the reason.
    """

    def __init__(
        self,
        reactor: Reactor,
        gcs: GcsClient,
        about: Callable[[int], RegisterNode],
        available: Callable[[], Mapping[str, float]],
        *,
        beat_share: Callable[[], float],
        is_avoided: Callable[[], bool],
        on_registered: Callable[[bool], None],
        on_refused: Callable[[str], None],
        on_fenced: Callable[[str], None],
        incarnation: int = 1,
    ) -> None:
        self.registered = False
        """The node has registered at least once."""
        self.incarnation = incarnation
        """A node draws a new id at each start, so only `rejoin` increments this."""
        self._on_registered = on_registered
        self._on_refused = on_refused
        self._on_fenced = on_fenced
        self._reactor = reactor
        self._gcs = gcs
        self._about = about
        self._available = available
        self._beat_share = beat_share
        self._is_avoided = is_avoided
        self._registering = self._lost = self._stopping = False
        self._accepted = -1
        """The incarnation that the GCS has accepted."""
        self._reported: dict[str, float] = {}
        self._beat: Timer | None = None
        self._beat_due_ms = 0.0

    def register(self) -> None:
        if not self._registering:
            self._registering = True
            self._gcs.command(self._about(self.incarnation), partial(self._on_result, self.incarnation))

    def _on_result(self, incarnation: int, result: Result) -> None:
        self._registering = False
        if incarnation != self.incarnation:  # fenced meanwhile
            self.register()
        elif result.ok:
            self._accepted = incarnation
            if self._lost:
                self._lost = False
                log.info("connected to the GCS again")
            first = not self.registered
            self.registered = True
            self._on_registered(first)
            if first:
                self._beat = self._reactor.call_later(0, self._beat_now)
        elif result.code == Code.FENCED:
            self._on_fenced(result.message)
        elif result.code is Code.UNAVAILABLE and self.registered and not self._stopping:
            self.register()  # The leader's disk is full, and this node's work goes on.
        elif not self._stopping:
            refused = f"the GCS refused this node: {result.message or result.code}"
            log.error("%s", refused)
            self._on_refused(refused)

    def connected(self, connected: bool) -> None:
        """The GCS connection was established or lost."""
        if not self.registered or self._stopping:
            return
        if connected:
            self.register()
            self._send_heartbeat()
        elif not self._lost:
            self._lost = True
            log.warning("the connection to the GCS is lost; tasks and actors on this node keep running")

    def rejoin(self) -> None:
        """Rejoins as a new incarnation, since other nodes have taken over its work."""
        self.incarnation += 1
        self.register()

    def drain(self, reason: str, heads: tuple[str, ...], done: Callable[[Result], None]) -> None:
        """Tells the GCS that this node is draining. `heads` lists all heads, if it hosts one of several."""
        self._gcs.command(DrainNode(self._gcs.node_id, self.incarnation, reason, heads), done)

    # --- heartbeats --------------------------------------------------------------------------------------------------

    def _send_heartbeat(self) -> None:
        self._reported = dict(self._available())
        if self._accepted == self.incarnation:
            self._gcs.send(GcsHeartbeat(self._gcs.node_id, self._reported, self._is_avoided()))

    def _beat_now(self) -> None:
        config = self._reactor.config
        self._send_heartbeat()
        self._schedule_beat(max(float(config.heartbeat_period_ms), config.node_late_ms * self._beat_share()))

    def _schedule_beat(self, period_ms: float) -> None:
        self._beat_due_ms = self._reactor.now_ms() + period_ms
        self._beat = self._reactor.call_later(period_ms, self._beat_now)

    def load_changed(self) -> None:
        """Sends the next heartbeat early if the free resources have changed."""
        soon_ms = self._reactor.config.heartbeat_period_ms
        if self._beat is None or self._beat_due_ms <= self._reactor.now_ms() + soon_ms:
            return
        if self._available() != self._reported:
            self._beat.cancel()
            self._schedule_beat(soon_ms)

    # --- shutdown ----------------------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Ignores further GCS replies, since the node is stopping."""
        self._stopping = True

    def leave(self, cause: DeathCauseRecord, left: Callable[[Result], None]) -> None:
        """Reports the node's exit, which the cluster would otherwise detect later."""
        self._gcs.command(MarkNodeDead(self._gcs.node_id, self.incarnation, cause), left)
