"""Assembles a node process from its specification, and shuts it down.

Role: shell. `Node` builds the parts in dependency order (session, arena, fork server, reactor, GCS, raylet), joins the
cluster, and later closes them. `main.py` is the process around it.

Rules: the fork server is forked before there are other descriptors to inherit. The ready line is written once the node
has joined, so its reader can connect. A stop reaps all workers and the fork server, and removes the files.

Rejected: a separate GCS process (one more to start, monitor and lose; it needs only 2 % of a core).
"""

from __future__ import annotations

import contextlib
import logging
import os
import select
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from ftray import system
from ftray.config import Config, config_from, settings_of_cluster
from ftray.exceptions import AuthenticationError, ProtocolVersionError
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import DeathCauseRecord, KvPut, RegisterNode
from ftray.gcs.state.tables import KvRecord, NodeRecord, NodeState, Record, Result, Table, kv_key
from ftray.ids import NODE_ID_BYTES
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.services import Services
from ftray.raylet.cluster.admission import Admission, reachability_warning
from ftray.raylet.cluster.membership import Membership
from ftray.raylet.gcs_host import Hosting
from ftray.raylet.workers.fork_client import TemplateSpec, fork_template
from ftray.raylet.workers.fork_server import Terminating
from ftray.session import dir_lock
from ftray.session.node_storage import LocalStorage, NodeStorage
from ftray.session.own_address import ANYWHERE, LOOPBACK, listen_address, outwards, towards
from ftray.session.spec import NodeSpec, SpecError, endpoints_of, gpus_of, resources_of, store_bytes_of, token_of
from ftray.store.arena import Arena
from ftray.wire.endpoints import split_address, split_advertised, tcp_endpoint
from ftray.wire.handshake import (
    ANY_CLUSTER,
    PYTHON_MINOR,
    cluster_id_of,
)
from ftray.wire.messages import GcsEndpoints, Message, NodeFenced
from ftray.wire.reactor import Handler, Link, Reactor
from ftray.wire.resolver import NAMES
from ftray.wire.termination import SIGTERM_SPREAD_S
from ftray.wire.text import shown

log = logging.getLogger("ftray.raylet")

JOIN_TIMEOUT_MS = 10_000.0
"""For each answer of the GCS while the node joins."""
HEADS_TIMEOUT_MS = 50_000.0
"""The same for one of several heads: the others may be started by hand."""
ACQUAINT_MS = 500.0
"""How long a newly joined node waits for its peers to know it, before it reports ready."""
REACHED_MS = 5_000.0
"""How long it then waits for a first connection in each direction before it warns."""
LEAVE_TIMEOUT_MS = 100.0
GRACE_MS = 300
"""How long workers may take to exit by themselves when the node stops."""
TIDY_PERIOD_MS = 1_000
SIGN_PERIOD_MS = dir_lock.SIGN_PERIOD_S * 1_000
HEAD_BEAT_SHARE = 0.4
"""The heartbeat period of a head's own node, as a fraction of `node_late_ms`."""
HEADS_BEAT_SHARE = 0.2
"""The same while another head leads; the Raft links supplement its own link."""
TASKS_SHARE = 0.5
"""The fraction of a stopping node's drain time that running tasks may use."""
CLUSTER_NAMESPACE = "ftray.cluster"


def _is_deserted() -> bool:
    """Whether the reader of the ready line has gone."""
    answer = system.poll()
    answer.register(1, 0)
    return any(event & select.POLLERR for _, event in answer.poll(0))


class Node:
    """Owns all parts of one node. Construct it before any thread starts; raises FtrayError or OSError."""

    def __init__(self, spec: NodeSpec, environ: Mapping[str, str], storage: NodeStorage | None = None) -> None:
        self.spec = spec
        self.exit_code = 0
        self.stopping = ""
        """Why the node stops, once it does."""
        self._parts: list[Callable[[], None]] = []
        """Cleanup callbacks, run in reverse order."""
        token = token_of(spec, environ)
        try:
            config = config_from(environ, spec.config)
        except ValueError as error:
            raise SpecError(str(error)) from None
        self._gpus = gpus_of(spec, environ)
        resources = resources_of(spec, self._gpus)
        store_bytes = store_bytes_of(spec)
        self._storage = storage or LocalStorage(environ)
        self.session_dir = self._storage.open_session(spec.session_root, token)
        self._parts.append(self._storage.close_session)
        try:
            self._make(token, config, resources, store_bytes)
        except BaseException:
            self._undo()
            raise

    def _make(self, token: bytes, config: Config, resources: dict[str, float], store_bytes: int) -> None:
        session_dir = self.session_dir
        arena = Arena.create(store_bytes)
        self._parts.append(arena.close)
        self.log_path = os.path.join(session_dir, "logs", "raylet.log")
        template_spec = TemplateSpec(arena.fd, self.log_path, self.spec.worker_entry, self.spec.worker_start)
        template = fork_template(template_spec)
        # Imported after the fork, since the fork server does not need them.
        from ftray.raylet.objects.store_service import StoreService
        from ftray.raylet.objects.transfers import Transfers
        from ftray.raylet.raylet import Raylet

        NAMES.share(session_dir, saves=True)
        node_id = system.urandom(NODE_ID_BYTES)
        cluster_id = ANY_CLUSTER
        if self.spec.head:
            # An id that a journal keeps, or that several heads share, is derived from the token.
            shared = self.spec.head_endpoint is not None or self.spec.gcs_dir is not None
            cluster_id = cluster_id_of(token) if shared else system.urandom(len(ANY_CLUSTER))
        self.reactor = Reactor(config, token, cluster_id, name="node")
        self._parts.append(self.reactor.close)
        self.services = Services(self.reactor)
        self.hosting: Hosting | None = None
        self._started = system.wall_time()
        self._failure = ""
        heads = endpoints_of(self.spec.address) if self.spec.address and not self.spec.head else []
        self.warning = ""
        """For the user who starts the node."""
        self._bind = listen_address(self.spec.host) if self.spec.host else ""
        if self.spec.head:
            self.hosting = Hosting(
                self.spec, self.reactor, session_dir, self._storage.files, self._parts, self._head_failed, self._listen,
                self._accept,
            )  # fmt: skip
            address = self.hosting.listens
            if self.spec.gcs_dir is not None:
                self._storage.keep(self.spec.gcs_dir)  # the journal of an idle cluster is old, and needed
        else:
            address = tcp_endpoint(LOOPBACK, 0)  # `_admit` chooses it, once the other members are known.
        endpoints = heads if self.hosting is None else self.hosting.endpoints
        self.several = self.hosting is not None and self.hosting.host is not None
        """This is one of several heads."""
        self.gcs = GcsClient(
            self.reactor, endpoints, node_id, node_id, on_other=self._from_gcs, on_connected=self._gcs_connected
        )
        self.gcs.on_heads = self._gcs_heads
        self.gcs.own_endpoint = self.spec.head_endpoint or ""
        self._parts.append(self.gcs.close)
        self.info = NodeInfo(
            node_id=node_id, cluster_id=cluster_id, head=self.spec.head, resources=resources,
            labels=self.spec.labels or {}, session_dir=session_dir,
            raylet_endpoint=f"unix:{session_dir}/sockets/raylet.sock", gcs_endpoints=tuple(endpoints),
            arena_fd=arena.fd, arena_bytes=arena.size_bytes, token=token, gpus=self._gpus,
            address=address,
        )  # fmt: skip
        store = StoreService(self.reactor, self.services, arena, node_id, os.path.join(session_dir, "spill"))
        transfers = Transfers(self.reactor, self.services, arena, node_id)
        self._parts.append(transfers.close)
        self.raylet = Raylet(
            self.reactor, self.services, self, self.info, self.gcs, store, transfers, template, template_spec
        )
        self._parts.append(self.raylet.handover.close)
        self._parts.append(self.raylet.processes.forker.close)
        self.reactor.listen(self.info.raylet_endpoint, self._accept)
        scheduler = self.raylet.leases.scheduler
        self.membership = Membership(self.reactor, self.gcs, self._about, lambda: scheduler.available, self._beat_share)
        self.membership.on_registered = self.raylet.on_registered
        self.membership.on_refused = self._refused
        self.membership.on_fenced = self._fenced
        self.membership.is_avoided = lambda: bool(self.raylet.quarantine.reason)
        self.raylet.dispatcher.on_dispatched.subscribe(self.membership.load_changed)
        self._leaving_since_ms: float | None = None

    def _listen(
        self, port: int, accept: Callable[[Link], Handler | None], peers: dict[str, tuple[str, ...]] | None = None
    ) -> str:
        """Opens the node's TCP port; returns the endpoint to advertise. Raises OSError."""
        host, ipv6 = self.spec.host or LOOPBACK, self._bind != "0.0.0.0"
        if peers is not None:
            host = towards(peers, ipv6)
        elif host.strip("[]") in ANYWHERE:
            host = outwards(ipv6)
        _, port = split_address(self.reactor.listen(tcp_endpoint(self._bind or host, port), accept))
        host, public_port = split_advertised(self.spec.advertise) if self.spec.advertise else (host, None)
        return tcp_endpoint(host, public_port or port)

    def _accept(self, link: Link) -> Handler | None:
        return None if self.stopping else self.raylet.accept(link)

    # --- joining ------------------------------------------------------------------------------------------------------

    async def join(self) -> None:
        """Joins the cluster. Raises FtrayError, OSError."""
        alone = self.spec.head and not self.several
        self.services.every(TIDY_PERIOD_MS, self.raylet.tidy)
        if self.spec.head:
            value = msgspec.msgpack.encode((self.info.cluster_id, msgspec.structs.asdict(self.reactor.config)))
            with self.services.locked():  # With several heads, the first one's settings win.
                self.gcs.command(KvPut(CLUSTER_NAMESPACE, b"id", value, alone), lambda result: None)
        if not alone:
            record = await self._ask_gcs(partial(self.gcs.read, Table.KV, kv_key(CLUSTER_NAMESPACE, b"id"), wait=True))
            with self.services.locked():
                self._adopt_cluster(record)
        if self.info.address and (not alone or self.spec.gcs_dir):
            await self._admit(await self._ask_gcs(partial(self.gcs.read_all, Table.NODES)))
        with self.services.locked():
            self.membership.register()
            self.raylet.leases.dispatch_soon()
        await self._wait_for_gcs(lambda: self.membership.registered)
        self.services.every(SIGN_PERIOD_MS, self._storage.touch)
        if self.info.address and not await self.services.wait_until(lambda: self.raylet.peers.is_known, ACQUAINT_MS):
            await self.services.wait_until(lambda: self.raylet.peers.is_known or self._is_linked(), REACHED_MS)
            self.warning = self._reachability()
        self._announce()

    async def _ask_gcs(self, read: Callable[[Callable[[Any], None]], object]) -> Any:
        answers: list[Any] = []
        with self.services.locked():
            read(answers.append)
        await self._wait_for_gcs(lambda: bool(answers))
        return answers[0]

    async def _wait_for_gcs(self, done: Callable[[], bool]) -> None:
        limit_ms = self.spec.join_timeout_ms or (HEADS_TIMEOUT_MS if self.several else JOIN_TIMEOUT_MS)

        def is_over() -> bool:
            return done() or bool(self._failure or self._refusal()) or _is_deserted()

        if not await self.services.wait_until(is_over, limit_ms) and self.gcs.responsive:
            await self.services.wait_until(is_over, limit_ms)  # A leader answers, and is only slow.
        if _is_deserted():
            raise SpecError("the program that was starting this node is gone")
        if self._failure:
            raise SpecError(self._failure)
        if not done():
            raise self._refusal() or self.gcs.unavailable()

    async def _admit(self, records: Mapping[bytes, NodeRecord]) -> None:
        info, spec = self.info, self.spec
        heads = [] if spec.head and not self.several else [each for each in self.gcs.endpoints if each != info.address]
        alive = [each.endpoint for each in records.values() if each.state is NodeState.ALIVE]
        admission = Admission(self.reactor, self.services, heads, [each for each in alive if each != info.address])
        await admission.check_python(spec.head)
        if not spec.head:
            peers = await admission.peers() if self._bind in ANYWHERE else None
            info.address = self._listen(spec.port or 0, self._accept, peers)
        if not (spec.advertise and split_advertised(spec.advertise)[1]):  # A tunnel may end at a loopback port.
            await admission.check_address(info.address, spec.head)

    def _is_linked(self) -> bool:
        return bool(self.raylet.peers.alive) and not self._reachability()

    def _reachability(self) -> str:
        others = self.raylet.peers.alive.values()
        reached, reaches = bool(self.raylet.peers.inbound), any(each.link is not None for each in others)
        if self.spec.head and not (reached or reaches):
            return ""  # After a restart, all nodes on record may be gone.
        return reachability_warning(self.info.address, [each.address for each in others], reached, reaches)

    def _announce(self) -> None:
        """Describes this node in its session folder, for discovery."""
        known = {"started": self._started, "cpus": self.info.resources.get("CPU", 0.0)}
        known["head_count"] = len(self.gcs.heads) or 1  # `gcs_endpoints` also has aliases
        self._storage.announce({**self.ready(), **known})

    def _announce_again(self) -> None:
        try:
            self._announce()
        except OSError as error:
            log.error("node.json could not be written, so that it is not up to date: %s", error)

    def _refusal(self) -> Exception | None:
        """The error, if every head has refused this node for a reason that retries do not change."""
        errors = [self.gcs.errors.get(endpoint) for endpoint in self.gcs.endpoints]
        final = all(isinstance(error, AuthenticationError | ProtocolVersionError) for error in errors)
        return errors[0] if errors and final else None

    def ready(self) -> dict[str, Any]:
        """The contents of the ready line and of the session's `node.json`, without the token."""
        info = self.info
        return {
            "pid": system.getpid(),
            "node_id": info.node_id.hex(),
            "cluster_id": info.cluster_id.hex(),
            "raylet_endpoint": info.raylet_endpoint,
            "gcs_endpoints": list(info.gcs_endpoints),
            "session_dir": info.session_dir,
            "head": info.head,
            "python_minor": PYTHON_MINOR,
        }

    def _adopt_cluster(self, record: Record | None) -> None:
        """Adopts the cluster's id and settings, so that all nodes agree."""
        if not isinstance(record, KvRecord):
            raise SpecError("the head does not say which cluster it is: is it another version of ftray?")
        cluster_id, settings = msgspec.msgpack.decode(record.value, type=tuple[bytes, dict[str, Any]])
        self.info.cluster_id = self.reactor.cluster_id = cluster_id
        own = {**settings_of_cluster(settings), **self.spec.config}
        config = config_from({}, own)
        self.reactor.config = config
        if self.hosting is not None:
            self.hosting.adopt_config(config)

    def _about(self, incarnation: int) -> RegisterNode:
        info = self.info
        endpoint, host = info.address or info.raylet_endpoint, shown(system.hostname())
        return RegisterNode(info.node_id, endpoint, info.resources, info.labels, incarnation, host, system.getpid())

    def _refused(self, reason: str) -> None:
        self._failure = reason

    # --- the GCS ------------------------------------------------------------------------------------------------------

    def _from_gcs(self, message: Message, payload: bytes | bytearray) -> None:
        if isinstance(message, NodeFenced):
            self._fenced(message.reason)
        else:
            self.raylet.on_gcs_message(message, payload)

    def _gcs_connected(self, connected: bool) -> None:
        self.membership.connected(connected)
        if connected and self.membership.registered and not self.stopping:
            self.raylet.on_gcs_connected()

    def _gcs_heads(self, endpoints: Sequence[str]) -> None:
        self._resolve_ahead(endpoints)
        known, self.info.gcs_endpoints = self.info.gcs_endpoints, tuple(endpoints)  # for later clients
        if self.membership.registered and set(known) != set(endpoints):
            self._announce_again()
            self.raylet.clients.broadcast(GcsEndpoints(tuple(endpoints)))

    def _resolve_ahead(self, endpoints: Sequence[str]) -> None:
        """The name server may fail together with the head that is in use."""
        for endpoint in endpoints:
            with contextlib.suppress(ValueError):  # A unix socket.
                NAMES.resolve(split_address(endpoint)[0])

    def _head_failed(self, error: Exception) -> None:
        """This head has left the GCS, by removal or failure."""
        from ftray.gcs.raft.errors import ReplicaRemovedError

        if isinstance(error, ReplicaRemovedError) and self.membership.registered and self.hosting is not None:
            log.warning("%s; the node goes on", error)
            self.info.head = self.several = False
            self._announce_again()
            self.reactor.call_later(0, self._retire_head)
            return
        self._failure = str(error)
        self.exit_code = 1
        if self.membership.registered:
            self.stop(f"its head has stopped: {error}")

    def _retire_head(self) -> None:
        gcs = self.gcs
        gcs.own_endpoint = ""  # a future head at this address must be probed like any other
        if self.hosting is not None:
            self.hosting.retire(lambda: (gcs.served_by if gcs.connected else "", self.info.gcs_endpoints))

    def _begin_anew(self, reason: str) -> None:
        """Disconnects all clients and rejoins as a new incarnation. Other nodes have taken over this one's work, for
        example while it was frozen."""
        log.warning("this node is fenced: %s; it begins anew", reason)
        self.raylet.on_fenced(reason)
        self.membership.begin_anew()

    def _fenced(self, reason: str) -> None:
        if self.stopping:  # not a failure: this is the reply to a heartbeat sent after leaving
            return
        if self.raylet.status.draining:
            self.stop(f"fenced while it was drained: {reason}")
            return
        if (self.several or not self.info.head) and self.membership.registered:
            self._begin_anew(reason)
            return
        self._failure = f"this node is fenced: {reason}"
        self.exit_code = 1
        self.stop(self._failure)

    def _beat_share(self) -> float:
        if not self.info.head:
            return 0.0
        return HEADS_BEAT_SHARE if self.several and not self.gcs.at_home else HEAD_BEAT_SHARE

    # --- shutdown -----------------------------------------------------------------------------------------------------

    def stop(self, reason: str) -> None:
        """Asks the node to stop; the main loop then calls `close`. Idempotent."""
        if not self.stopping:
            self.stopping = reason
            self.membership.stop()
            log.info("stopping: %s", reason)

    def leave(self, reason: str) -> None:
        """Drains what programs on other nodes need, then stops. A second request stops the node at once, unless it is
        a duplicate: a supervisor may signal both this process and a parent that forwards the signal."""
        now_ms = self.reactor.now_ms()
        if self._leaving_since_ms is None:
            self._leaving_since_ms = now_ms
            self.reactor.call_later(0, partial(self._hand_on, reason))
        elif now_ms - self._leaving_since_ms > SIGTERM_SPREAD_S * 1000:
            self.stop(reason)

    def drain_obstacle(self) -> str:
        if self.hosting is None or not self.info.head:
            return ""
        host = self.hosting.host
        if host is not None:
            connected = host.replica.status()["connected"]
            voters = [each for each in host.replica.members if each.voter]
            if 2 * sum(each.replica_id.hex() in connected for each in voters) > len(voters):
                return ""
        return "it is a head that the cluster needs, which would end with it"

    def declare_draining(self, reason: str, done: Callable[[Result], None]) -> None:
        self.membership.drain(reason, self._all_heads(), done)

    def _all_heads(self) -> tuple[str, ...]:
        """All voting heads if this node hosts one of several; else empty."""
        host = self.hosting.host if self.hosting is not None and self.info.head else None
        return () if host is None else tuple(each.endpoint for each in host.replica.members if each.voter)

    def _hand_on(self, reason: str) -> None:
        self.raylet.processes.forker.send(Terminating())
        draining, limit_ms = self.raylet.draining, float(self.reactor.config.stop_drain_ms)
        can = limit_ms and self.membership.registered and not self.drain_obstacle()
        if not (can and draining.is_needed()):
            self.stop(reason)
            return
        log.info("leaving: %s", reason)
        self.reactor.call_later(limit_ms, partial(self.stop, reason))
        draining.begin(
            reason, limit_ms * TASKS_SHARE, limit_ms, lambda error: self.stop(reason) if error else None, programs=False
        )

    async def shut_down(self) -> None:
        """Notifies clients and the cluster that the node stops."""
        raylet = self.raylet
        with self.services.locked():
            raylet.client_server.notify_drivers(self.stopping)
        if not self.spec.lifeline and self.exit_code == 0:
            await self._let_workers_go()
        raylet.status.stopping = True
        if self.hosting is not None and self.exit_code == 0:
            await self.hosting.resign(self.services)
        if (self.several or not self.info.head) and self.membership.registered and self.exit_code == 0:
            await self._leave()

    def close(self) -> None:
        """Ends all workers and closes all parts, once the reactor is no longer driven."""
        self.raylet.close()
        self._undo()

    async def _let_workers_go(self) -> None:
        with self.services.locked():
            self.raylet.client_server.end_workers("the node stops")
        await self.services.wait_until(lambda: not self.raylet.processes.by_id, GRACE_MS)

    async def _leave(self) -> None:
        """Reports the node's exit, which the cluster would otherwise detect later."""
        info = self.info
        cause = DeathCauseRecord(info.node_id.hex(), system.getpid(), what="node", reason=self.stopping)
        left: list[Result] = []
        with self.services.locked():
            self.membership.leave(cause, left.append)
        await self.services.wait_until(lambda: left, LEAVE_TIMEOUT_MS)

    def _undo(self) -> None:
        while self._parts:
            part = self._parts.pop()
            try:
                part()
            except Exception:
                log.exception("a part of the node could not be ended")
