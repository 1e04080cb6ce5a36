"""Joins a node to its cluster: adopts the cluster's settings, opens the TCP port, registers, and waits for its peers.

Role: shell, the first step of the node's main task.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from ftray.base import system
from ftray.base.config import config_from, settings_of_cluster
from ftray.base.wire.endpoints import split_address, split_advertised, tcp_endpoint
from ftray.base.wire.handshake import ANY_CLUSTER
from ftray.base.wire.reactor import CANNOT_CONNECT, Handler, Link, Reactor
from ftray.exceptions import (
    AuthenticationError,
    ClusterNotFoundError,
    FtrayError,
    GcsUnavailableError,
    ProtocolError,
    ProtocolVersionError,
    TlsError,
)
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.namespaces import CLUSTER
from ftray.gcs.state.tables import KvRecord, NodeRecord, NodeState, Record, Table, kv_key
from ftray.raylet.cluster.admission import Admission, driver_reachability_error, reachability_warning
from ftray.raylet.encryption_switch import settle_encryption
from ftray.raylet.gcs_host import is_sole_head
from ftray.raylet.session.own_address import (
    ANYWHERE,
    LOOPBACK,
    address_for_peers,
    default_route_address,
    listen_address,
)
from ftray.raylet.session.spec import NodeSpec, SpecError

if TYPE_CHECKING:
    from ftray.raylet.node import Node

JOIN_TIMEOUT_MS = 10_000.0
"""The timeout for each answer of the GCS while the node joins."""
HEADS_TIMEOUT_MS = 50_000.0
"""The timeout in place of `JOIN_TIMEOUT_MS` for one of several heads: the others may be started by hand."""
KNOWN_MS = 500.0
"""How long a newly joined node waits for its peers to know it, before it reports ready."""
REACHED_MS = 5_000.0
"""How long the node then waits for a first connection in each direction before it warns."""

Accept = Callable[[Link], Handler | None]


def bind_address(spec: NodeSpec) -> str:
    """The numeric address of `--host`, if it is given. Raises SpecError."""
    return listen_address(spec.host) if spec.host else ""


def listen_tcp(
    reactor: Reactor,
    spec: NodeSpec,
    bind: str,
    port: int,
    accept: Accept,
    peers: dict[str, tuple[str, ...]] | None = None,
) -> str:
    """Opens the node's TCP port; returns the endpoint to advertise, if given the one towards `peers`. Raises
    OSError."""
    host = spec.host or LOOPBACK
    ipv6 = bind != "0.0.0.0"
    if peers is not None:
        host = address_for_peers(peers, ipv6)
    elif host.strip("[]") in ANYWHERE:
        host = default_route_address(ipv6)
    _, port = split_address(reactor.listen(tcp_endpoint(bind or host, port), accept))
    host, public_port = split_advertised(spec.advertise) if spec.advertise else (host, None)
    return tcp_endpoint(host, public_port or port)


class Joiner:
    """One node's attempt to join."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def join(self) -> str:
        """Returns a warning for the user who starts the node, or ''. Raises FtrayError, OSError."""
        spec = self._node.spec
        info = self._node.info
        gcs = self._node.gcs
        services = self._node.services
        alone = is_sole_head(self._node.hosting)
        if spec.head:
            value = msgspec.msgpack.encode((info.cluster_id, msgspec.structs.asdict(self._node.reactor.config)))
            with services.locked():  # With several heads, the first one's settings win.
                gcs.command(KvPut(CLUSTER, b"id", value, alone), lambda result: None)
        if not alone:
            record = await self._ask_gcs(partial(gcs.read, Table.KV, kv_key(CLUSTER, b"id"), wait=True))
            self._adopt_cluster(record)
        if info.address and (not alone or spec.gcs_dir):
            await self._admit(await self._ask_gcs(partial(gcs.read_all, Table.NODES)))
        with services.locked():
            self._node.membership.register()
            # The first workers start now that the cluster's settings are known.
            self._node.raylet.processes.forker.adopt_hash_seed(self._node.reactor.config.hash_seed)
            self._node.raylet.leases.dispatch_soon()
        await self._wait_for_gcs(lambda: self._node.membership.registered)
        peers = self._node.raylet.peers
        if not info.address or await services.wait_until(lambda: peers.is_known, KNOWN_MS):
            return ""
        await services.wait_until(lambda: peers.is_known or (peers.alive and not self._reachability()), REACHED_MS)
        if (warning := self._reachability()) and spec.of_driver:
            raise SpecError(warning)  # Its program would wait for results forever.
        return warning

    async def _ask_gcs(self, read: Callable[[Callable[[Any], None]], object]) -> Any:
        answers: list[Any] = []
        with self._node.services.locked():
            read(answers.append)
        await self._wait_for_gcs(lambda: answers)
        return answers[0]

    async def _wait_for_gcs(self, done: Callable[[], object]) -> None:
        spec = self._node.spec
        limit_ms = spec.join_timeout_ms or (JOIN_TIMEOUT_MS if spec.head_endpoint is None else HEADS_TIMEOUT_MS)

        def is_over() -> object:
            return done() or self._node.exit.failure or self._refusal() or _launcher_is_gone()

        if not await self._node.services.wait_until(is_over, limit_ms) and self._node.gcs.responsive:
            await self._node.services.wait_until(is_over, limit_ms)  # A leader answers, and is only slow.
        if _launcher_is_gone():
            raise SpecError("the program that was starting this node is gone")
        if self._node.exit.failure:
            raise SpecError(self._node.exit.failure)
        if not done():
            raise self._refusal() or (
                self._no_head(GcsUnavailableError) if spec.of_driver else self._node.gcs.unavailable()
            )

    def _refusal(self) -> Exception | None:
        """The error, if every head has refused this node for a reason that retries do not change."""
        errors = [self._node.gcs.errors.get(endpoint) for endpoint in self._node.gcs.endpoints]
        final = all(isinstance(error, AuthenticationError | ProtocolVersionError) for error in errors)
        if errors and final:
            return errors[0]
        others = [
            error
            for endpoint, error in zip(self._node.gcs.endpoints, errors)
            if endpoint != self._node.gcs.own_endpoint
        ]
        if len(others) > 1 and all(isinstance(error, TlsError | ProtocolVersionError) for error in others):
            return others[0]  # This head differs from all others.
        if not self._node.spec.of_driver or self._node.info.cluster_id != ANY_CLUSTER:
            return None
        # A program does not wait for heads to start.
        present = [self._node.gcs.errors.get(each) for each in self._node.gcs.endpoints if not self._is_absent(each)]
        if all(isinstance(error, AuthenticationError | ProtocolVersionError) for error in present):
            return present[0] if present else self._no_head(ClusterNotFoundError)
        return None

    def _is_absent(self, endpoint: str) -> bool:
        """Whether no head is at that address, rather than a slow one or one without a leader."""
        failure = self._node.gcs.failures.get(endpoint, "")
        error = self._node.gcs.errors.get(endpoint)
        return failure.startswith(CANNOT_CONNECT) or isinstance(error, ProtocolError | socket.gaierror)

    def _no_head(self, kind: type[FtrayError]) -> FtrayError:
        failures = self._node.gcs.failures
        tried = "; ".join(f"{x.removeprefix('tcp:')}: {failures.get(x, 'no answer')}" for x in self._node.gcs.endpoints)
        return kind(
            f"no leading head answers ({tried}). Check the address, that the heads run with a --host that this machine "
            "reaches, and that no firewall blocks their port"
        )

    def _adopt_cluster(self, record: Record | None) -> None:
        """Adopts the cluster's id and settings, so that all nodes agree."""
        if not isinstance(record, KvRecord):
            raise SpecError("the head does not say which cluster it is: is it another version of ftray?")
        cluster_id, settings = msgspec.msgpack.decode(record.value, type=tuple[bytes, dict[str, Any]])
        settings.pop("spill_free_percent", None)  # It suits a head's disk, and could prevent all spilling here.
        settings.setdefault("hash_seed", self._node.reactor.config.hash_seed)  # Clusters of 0.2.0 have stored none.
        with self._node.services.locked():
            settle_encryption(self._node.reactor, self._node.gcs, self._node.spec, cluster_id, settings)
            config = config_from({}, {**settings_of_cluster(settings), **self._node.spec.config})
            self._node.info.cluster_id = self._node.reactor.cluster_id = cluster_id
            self._node.reactor.config = config
            if self._node.hosting is not None:
                self._node.hosting.adopt_config(config)

    async def _admit(self, records: Mapping[bytes, NodeRecord]) -> None:
        info = self._node.info
        spec = self._node.spec
        heads = (
            []
            if is_sole_head(self._node.hosting)
            else [each for each in self._node.gcs.endpoints if each != info.address]
        )
        alive = [each.endpoint for each in records.values() if each.state is NodeState.ALIVE]
        admission = Admission(
            self._node.reactor, self._node.services, heads, [each for each in alive if each != info.address]
        )
        await admission.check_versions(spec.head)
        if not spec.head:
            peers = await admission.peers() if self._node.bind in ANYWHERE else None
            info.address = listen_tcp(
                self._node.reactor, spec, self._node.bind, spec.port or 0, self._node.accept, peers
            )
        if not (spec.advertise and split_advertised(spec.advertise)[1]):  # A tunnel may end at a loopback port.
            await admission.check_address(info.address, spec.head)

    def _reachability(self) -> str:
        alive = self._node.raylet.peers.alive
        others = [each for each in self._node.raylet.peers.linked.values() if not each.of_driver]
        reached = any(
            node_id not in alive or not alive[node_id].of_driver for node_id in self._node.raylet.peers.inbound
        )
        reaches = any(each.link is not None for each in others)
        if not others or (reached and reaches):
            return ""
        if self._node.spec.head and not (reached or reaches):
            return ""  # After a restart, all nodes on record may be gone.
        explain = driver_reachability_error if self._node.spec.of_driver else reachability_warning
        return explain(self._node.info.address, others[0].address, reached)


def _launcher_is_gone() -> bool:
    """Whether the reader of the ready line has closed its pipe."""
    output = system.poll()
    output.register(1, 0)
    return any(event & select.POLLERR for _, event in output.poll(0))
