"""A node's membership of its cluster: it registers, gives signs of life, and may be fenced.

Role: shell, under the reactor's lock; on real nodes and on simulated ones, since time and links are the reactor's. What
the node does about it stays with the node (`on_registered`, `on_refused`, `on_fenced`).

Rules
- A new connection to the control service registers anew: a head that has lost its memory learns of this node again.
- A sign of life says what is free here. A head's own node is alive if the head is: it speaks less often, and soon after
  what is free has changed.
- A fenced node that joins again does so as its next incarnation.

Rejected: a trio task for it (it would take a third of a session's start to import, see `wire/loop.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial

from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import DeathCauseRecord, DrainNode, MarkNodeDead, RegisterNode
from ftray.gcs.state.tables import Code, Result
from ftray.wire.messages import GcsHeartbeat
from ftray.wire.reactor import Reactor, Timer

log = logging.getLogger("ftray.raylet")


class Membership:
    """See the module. `about` makes the registration of an incarnation, `available` says what is free, `beat_share` how
    long a sign of life may be put off, as a share of the time after which the node is late."""

    def __init__(
        self,
        reactor: Reactor,
        gcs: GcsClient,
        about: Callable[[int], RegisterNode],
        available: Callable[[], Mapping[str, float]],
        beat_share: Callable[[], float] = lambda: 0.0,
        incarnation: int = 1,
    ) -> None:
        self.registered = False
        """It has been a member."""
        self.incarnation = incarnation
        """A node draws its id when it starts, so each id lives once; but for `begin_anew`."""
        self.on_registered: Callable[[bool], None] = lambda first: None
        self.on_refused: Callable[[str], None] = lambda reason: None
        self.on_fenced: Callable[[str], None] = lambda reason: None
        self.is_avoided: Callable[[], bool] = lambda: False
        self._reactor = reactor
        self._gcs = gcs
        self._about = about
        self._available = available
        self._beat_share = beat_share
        self._asking = self._lost = self._over = False
        self._accepted = -1
        """The incarnation that the GCS has accepted."""
        self._said: dict[str, float] = {}
        self._beat: Timer | None = None
        self._beat_due_ms = 0.0

    def register(self) -> None:
        if not self._asking:
            self._asking = True
            self._gcs.command(self._about(self.incarnation), partial(self._answered, self.incarnation))

    def _answered(self, incarnation: int, result: Result) -> None:
        self._asking = False
        if incarnation != self.incarnation:  # fenced meanwhile
            self.register()
        elif result.ok:
            self._accepted = incarnation
            if self._lost:
                self._lost = False
                log.info("connected to the GCS again")
            first, self.registered = not self.registered, True
            self.on_registered(first)
            if first:
                self._beat = self._reactor.call_later(0, self._give_sign)
        elif result.code == Code.FENCED:
            self.on_fenced(result.message)
        elif not self._over:
            refused = f"the GCS refuses this node: {result.message or result.code}"
            log.error("%s", refused)
            self.on_refused(refused)

    def connected(self, connected: bool) -> None:
        """The connection to the control service is there, or is not."""
        if not self.registered or self._over:
            return
        if connected:
            self.register()
            self._send_heartbeat()
        elif not self._lost:
            self._lost = True
            log.warning("the connection to the GCS is lost; what runs here goes on")

    def begin_anew(self) -> None:
        """Others do this node's work by now: it joins as one that has just been started."""
        self.incarnation += 1
        self.register()

    def drain(self, reason: str, heads: tuple[str, ...], told: Callable[[Result], None]) -> None:
        """Says that this node is to end: it gets nothing new. `heads`: all, if one of several ends with it."""
        self._gcs.command(DrainNode(self._gcs.node_id, self.incarnation, reason, heads), told)

    # --- signs of life -----------------------------------------------------------------------------------------------

    def _send_heartbeat(self) -> None:
        self._said = dict(self._available())
        if self._accepted == self.incarnation:
            self._gcs.send(GcsHeartbeat(self._gcs.node_id, self._said, self.is_avoided()))

    def _give_sign(self) -> None:
        config = self._reactor.config
        self._send_heartbeat()
        self._again_in(max(float(config.heartbeat_period_ms), config.node_late_ms * self._beat_share()))

    def _again_in(self, period_ms: float) -> None:
        self._beat_due_ms = self._reactor.now_ms() + period_ms
        self._beat = self._reactor.call_later(period_ms, self._give_sign)

    def load_changed(self) -> None:
        """What is free may have changed."""
        soon_ms = self._reactor.config.heartbeat_period_ms
        if self._beat is None or self._beat_due_ms <= self._reactor.now_ms() + soon_ms:
            return
        if self._available() != self._said:
            self._beat.cancel()
            self._again_in(soon_ms)

    # --- the end -----------------------------------------------------------------------------------------------------

    def stop(self) -> None:
        """The node stops: what the control service says now changes nothing."""
        self._over = True

    def leave(self, cause: DeathCauseRecord, left: Callable[[Result], None]) -> None:
        """Tells the cluster, which would find out by itself, later."""
        self._gcs.command(MarkNodeDead(self._gcs.node_id, self.incarnation, cause), left)
