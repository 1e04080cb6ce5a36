"""Handles the GCS's placement group requests on this node.

Role: shell around `scheduling/bundles.py`, under the reactor's lock. It runs the effects: GCS commands and ending
leases.

Rules: a refused command is obsolete, so its bundles are released. A command that could not be made durable is retried.
On each connection the node reports all held bundles, so that none is kept for a group that the GCS does not know.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING

from ftray.gcs.state.commands import BundlesCommitted, BundlesPrepared
from ftray.gcs.state.tables import Code, Result
from ftray.scheduling.bundles import BundleEffect, BundleToken, EndLeases, NodeBundles, Said
from ftray.wire.group_messages import BundlesHeld, CommitBundles, GroupMessage, PrepareBundles, ReturnBundles
from ftray.wire.messages import LeaseReclaim

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet

REPEAT_MS = 500.0
"""The retry delay for a command that could not be made durable."""
RETURN_MS = 200.0
"""The time to return a lease in a removed bundle, before its worker is killed."""


class PlacementGroups:
    """This node's bundles, and its side of their two-phase commit."""

    def __init__(self, raylet: Raylet) -> None:
        self.raylet = raylet
        self.bundles = NodeBundles(raylet.leases.scheduler, raylet.node_id)
        self._fenced = False
        """Until the node rejoins, requests are for its previous incarnation."""

    def from_gcs(self, message: GroupMessage) -> None:
        """Handles a GCS request."""
        if self._fenced:
            return
        bundles = self.bundles
        match message:
            case PrepareBundles(group_id, attempt, wanted):
                effects = bundles.prepare(group_id, attempt, wanted, self.raylet.reactor.now_ms())
            case CommitBundles(group_id, attempt):
                effects = bundles.commit(group_id, attempt)
            case ReturnBundles(group_id, attempt, reason, preempted):
                effects = bundles.give_back(group_id, attempt, reason, preempted)
            case _:
                return
        self._carry_out(effects)
        self.raylet.leases.settle_soon()

    def gcs_connected(self) -> None:
        """Reports the held bundles on each GCS connection."""
        self.raylet.gcs.send(BundlesHeld(tuple((each.group_id, each.attempt) for each in self.bundles.held())))

    def granted(self, token: BundleToken, lease_id: int) -> None:
        """The scheduler has allocated a reservation's resources."""
        self._carry_out(self.bundles.granted(token, lease_id))

    def infeasible(self, token: BundleToken, missing: str) -> None:
        """The bundles can never fit on this node."""
        self._carry_out(self.bundles.infeasible(token, missing))

    def give_back(self, group_id: bytes, attempt: int, reason: str) -> None:
        """Returns bundles of a draining node, to be placed elsewhere."""
        self._carry_out(self.bundles.give_back(group_id, attempt, reason))
        self.raylet.leases.settle_soon()

    def settled(self) -> None:
        """Completes the return of bundles whose leases have ended."""
        effects = self.bundles.leases_ended()
        self._carry_out(effects)
        if effects:
            self.raylet.leases.settle_soon()  # their resources are free

    def tidy(self, now_ms: float) -> None:
        """Periodically expires reservations that have waited too long."""
        self._carry_out(self.bundles.expire(now_ms))

    def fenced(self, reason: str) -> None:
        """Drops all bundles, since the cluster has declared this node dead."""
        self._fenced = True
        self._carry_out(self.bundles.drop_all(reason))
        self.raylet.leases.settle_soon()

    def registered(self) -> None:
        """After rejoining, makes the GCS resend the requests that were ignored while fenced."""
        if self._fenced:
            self._fenced = False
            self.gcs_connected()

    def _carry_out(self, effects: Iterable[BundleEffect]) -> None:
        for effect in effects:
            if isinstance(effect, EndLeases):
                for lease_id in effect.lease_ids:
                    self._end_lease(lease_id, effect.reason, effect.preempted)
            else:
                self._tell(effect)

    def _end_lease(self, lease_id: int, reason: str, preempted: bool) -> None:
        leases = self.raylet.leases
        lease = leases.given.get(lease_id)
        if lease is None:
            self.raylet.actors.end_lease(lease_id, reason)
            return

        def end() -> None:
            if leases.given.get(lease_id) is lease:
                leases.end(lease, reason)

        holder = self.raylet.clients.link_of(lease.client_id)
        if holder is None or not lease.worker_id:
            end()
        else:  # the worker may be idle, and own objects that its tasks returned
            holder.send(LeaseReclaim(lease_id))
            if not preempted or lease.retriable:
                self.raylet.reactor.call_later(RETURN_MS, end)

    def _tell(self, said: Said) -> None:
        self.raylet.gcs.command(said, partial(self._told, said))

    def _told(self, said: Said, result: Result) -> None:
        if result.ok or self.raylet.stopping:
            return
        if result.code is Code.UNAVAILABLE:
            self.raylet.reactor.call_later(REPEAT_MS, partial(self._tell, said))
        elif isinstance(said, BundlesPrepared | BundlesCommitted):
            self._carry_out(self.bundles.not_wanted(said.group_id, said.attempt, result.message))
            self.raylet.leases.settle_soon()
