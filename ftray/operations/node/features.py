"""Attaches succession, durable actors, the client gateway and the autoscaler to a node.

Role: wiring. This is the only place where a node meets them: `ftray/raylet/` imports none.

Rules: a feature is imported after the fork server is forked, which does not need it. The gateway is imported for its
first client. In a local session and on a driver's private node, so are the replicas of durable actors.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING

from ftray.base.wire.handshake import ROLE_FORWARD, ROLE_GATEWAY, ROLE_STATE_REPLICA

if TYPE_CHECKING:
    from ftray.base.wire.reactor import Handler, Link
    from ftray.features.durable.node.replica import HeadDirectory, StateReplica
    from ftray.features.succession.node.service import Succession
    from ftray.operations.client.node.forwarding import Forwarder
    from ftray.operations.client.node.gateway import Gateway
    from ftray.operations.node.autoscaler_host import AutoscalerHost
    from ftray.raylet.gcs_host import GcsHost
    from ftray.raylet.node import Node
    from ftray.raylet.raylet import Raylet


class NodeFeatures:
    """The features of one node. It implements `Features` of `raylet/node.py`."""

    _node: Node
    succession: Succession
    autoscaler: AutoscalerHost | None = None
    state_replica: StateReplica | None = None

    def successors(self, raylet: Raylet) -> Succession:
        from ftray.features.succession.node.service import Succession

        self.succession = Succession(raylet)
        return self.succession

    def read_has_state(self, actor_id: bytes, done: Callable[[bool], None]) -> None:
        try:
            from ftray.features.durable.replication.directory import Directory
        except OSError:  # No descriptor is left. This answer never gives a state up.
            done(True)
        else:
            Directory(self._node.gcs, actor_id, "").read_has_state(done)

    def attach(self, node: Node) -> None:
        self._node = node
        raylet = node.raylet
        if (node.info.address and not node.spec.of_driver) or (node.hosting is not None and node.hosting.directory):
            self._start_state_replica()
        self.succession.attach()
        raylet.acceptors[ROLE_STATE_REPLICA] = self._accept_state_link
        raylet.acceptors[ROLE_GATEWAY] = lambda link: self._gateway.accept(link)
        raylet.acceptors[ROLE_FORWARD] = self._accept_forward
        raylet.query_server.register_later(self._route_queries)
        if node.hosting is not None:
            from ftray.operations.node.autoscaler_host import AutoscalerHost

            self.autoscaler = AutoscalerHost(
                node.hosting.server, raylet.services, node.info, raylet.history, node.spec.autoscaling is not None
            )

    async def start(self) -> None:
        if self.autoscaler is not None and self._node.spec.autoscaling is not None:
            await self.autoscaler.store(self._node.gcs, self._node.spec.autoscaling)

    def on_replicated(self, hosting: GcsHost, has_new_directory: bool) -> None:
        if self.autoscaler is not None:
            self.autoscaler.attach(hosting.server)
        if has_new_directory and self.state_replica is not None and (directory := self._directory()) is not None:
            self.state_replica.gain_directory(directory)

    def _route_queries(self) -> None:
        from ftray.base.wire.node_queries import GetAutoscalerStatus, ListActorStates

        server = self._node.raylet.query_server
        server.register(
            ListActorStates,
            lambda query: query.reply({"actor_states": self.state_replica.rows() if self.state_replica else []}),
        )
        if self.autoscaler is not None:
            server.register(GetAutoscalerStatus, self.autoscaler.on_query)

    def _accept_state_link(self, link: Link) -> Handler | None:
        try:
            return (self.state_replica or self._start_state_replica()).accept(link)
        except OSError:  # No descriptor is left for the import. The peer connects again.
            return None

    def _start_state_replica(self) -> StateReplica:
        from ftray.features.durable.node.maintenance import attach_state_replica

        self.state_replica = attach_state_replica(self._node.raylet, self._directory())
        return self.state_replica

    def _directory(self) -> HeadDirectory | None:
        from ftray.features.durable.node.replica import HeadDirectory

        hosting = self._node.hosting
        if hosting is None or hosting.directory is None:
            return None
        return HeadDirectory(self._node.storage.files, hosting.directory, hosting.fsync)

    def _accept_forward(self, link: Link) -> Handler | None:
        try:
            return self._forwarder.accept(link)
        except OSError:  # No descriptor is left for the import.
            return None

    def _members(self) -> set[str]:
        """A head knows the other heads also while they have no leader, and so no live nodes."""
        node = self._node
        members = {*node.gcs.heads, *(peer.address for peer in node.raylet.peers.alive.values())}
        if node.hosting is not None and (host := node.hosting.host) is not None:
            members.update(host.endpoints(), (endpoint for _, endpoint in host.replica.guests))
        return members

    @cached_property
    def _forwarder(self) -> Forwarder:
        from ftray.operations.client.node.forwarding import Forwarder

        node = self._node

        def dashboard() -> str:
            return node.dashboard.local_address if node.dashboard is not None else ""

        return Forwarder(node.reactor, node.raylet.services, node.info.address, self._members, dashboard)

    @cached_property
    def _gateway(self) -> Gateway:
        from ftray.operations.client.node.gateway import Gateway

        node = self._node
        return Gateway(node.reactor, node.raylet.services, node.info, node.gcs, node.ready)
