"""Handles the GCS's placement group requests on this node.

Role: shell around `scheduling/bundles.py`, under the reactor's lock. It runs the effects: GCS commands and ending
leases.

Rules: a refused command is obsolete, so its bundles are released. A command that could not be made durable is retried.
On each connection the node reports all held bundles, so that none is kept for a group that the GCS does not know.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from ftray.base.wire.group_messages import BundlesHeld, CommitBundles, GroupMessage, PrepareBundles, ReturnBundles
from ftray.base.wire.reactor import Reactor
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import BundlesCommitted, BundlesPrepared
from ftray.gcs.state.tables import Code, Result
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.leasing.actors import Actors
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.scheduling.bundles import BundleEffect, BundleToken, EndLeases, NodeBundles, Report

RETRY_MS = 500.0
"""The retry delay for a command that could not be made durable."""
RETURN_MS = 200.0
"""The time to return a lease in a removed bundle, before its worker is killed."""


class PlacementGroups:
    """This node's bundles, and its side of their two-phase commit."""

    def __init__(
        self, reactor: Reactor, status: NodeStatus, gcs: GcsClient, clients: Clients, leases: Leases, actors: Actors
    ) -> None:
        self._reactor = reactor
        self._status = status
        self._gcs = gcs
        self._clients = clients
        self._leases = leases
        self._actors = actors
        self.bundles = NodeBundles(leases.scheduler, gcs.node_id)
        self._fenced = False
        """Until the node rejoins, requests are for its previous incarnation."""

    def on_request(self, message: GroupMessage) -> None:
        if self._fenced:
            return
        bundles = self.bundles
        match message:
            case PrepareBundles(group_id, attempt, wanted):
                effects = bundles.prepare(group_id, attempt, wanted, self._reactor.now_ms())
            case CommitBundles(group_id, attempt):
                effects = bundles.commit(group_id, attempt)
            case ReturnBundles(group_id, attempt, reason, preempted):
                effects = bundles.give_back(group_id, attempt, reason, preempted)
            case _:
                return
        self._apply(effects)
        self._leases.dispatch_soon()

    def on_gcs_connected(self) -> None:
        """Reports the held bundles and actors on each GCS connection, so that the leader stops unknown ones."""
        bundles = tuple((each.group_id, each.attempt) for each in self.bundles.held())
        self._gcs.send(BundlesHeld(bundles, self._actors.held()))

    def on_granted(self, token: BundleToken, lease_id: int) -> None:
        """The scheduler has allocated a reservation's resources."""
        self._apply(self.bundles.granted(token, lease_id))

    def on_infeasible(self, token: BundleToken, missing: str) -> None:
        """The bundles can never fit on this node."""
        self._apply(self.bundles.infeasible(token, missing))

    def return_bundles(self, group_id: bytes, attempt: int, reason: str) -> None:
        """Returns bundles of a draining node, to be placed elsewhere."""
        self._apply(self.bundles.give_back(group_id, attempt, reason))
        self._leases.dispatch_soon()

    def finish_returns(self) -> None:
        """Completes the return of bundles whose leases have ended."""
        effects = self.bundles.leases_ended()
        self._apply(effects)
        if effects:
            self._leases.dispatch_soon()  # their resources are free

    def tidy(self, now_ms: float) -> None:
        """Periodically expires reservations that have waited too long."""
        self._apply(self.bundles.expire(now_ms))

    def on_fenced(self, reason: str) -> None:
        """Drops all bundles, since the cluster has declared this node dead."""
        self._fenced = True
        self._apply(self.bundles.drop_all(reason))
        self._leases.dispatch_soon()

    def on_registered(self) -> None:
        """After rejoining, makes the GCS resend the requests that were ignored while fenced."""
        if self._fenced:
            self._fenced = False
            self.on_gcs_connected()

    def _apply(self, effects: Iterable[BundleEffect]) -> None:
        for effect in effects:
            if isinstance(effect, EndLeases):
                for lease_id in effect.lease_ids:
                    self._end_lease(lease_id, effect.reason, effect.preempted)
            else:
                self._send(effect)

    def _end_lease(self, lease_id: int, reason: str, preempted: bool) -> None:
        leases = self._leases
        lease = leases.by_id.get(lease_id)
        if lease is None:
            self._actors.revoke_lease(lease_id, reason)
            return

        def end() -> None:
            if leases.by_id.get(lease_id) is lease:
                leases.revoke(lease, reason)

        if self._clients.owner(lease.client_id) is None or not lease.worker_id:
            end()
        else:  # the worker may be idle, and own objects that its tasks returned
            leases.reclaim(lease)
            if not preempted or lease.retriable:
                self._reactor.call_later(RETURN_MS, end)

    def _send(self, command: Report) -> None:
        self._gcs.command(command, partial(self._on_result, command))

    def _on_result(self, command: Report, result: Result) -> None:
        if result.ok or self._status.stopping:
            return
        if result.code is Code.UNAVAILABLE:
            self._reactor.call_later(RETRY_MS, partial(self._send, command))
        elif isinstance(command, BundlesPrepared | BundlesCommitted):
            self._apply(self.bundles.not_wanted(command.group_id, command.attempt, result.message))
            self._leases.dispatch_soon()
