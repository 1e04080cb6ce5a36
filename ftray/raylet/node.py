"""Assembles a node from its specification, and runs its main task.

Role: wiring. `Node` builds the parts in dependency order (session, arena, fork server, reactor, GCS, raylet). Its main
task joins the cluster, waits for a reason to stop, and shuts down. `operations/node/` has the process around it, and
its `Features`.

Rules: the fork server is forked before trio runs, and before there are threads or other descriptors to inherit. A stop
reaps all workers and the fork server, and removes the files.

Rejected: a separate GCS process (one more to start, monitor and lose; it needs only 2 % of a core).
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, MutableMapping
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import trio

from ftray.base import system
from ftray.base.config import Config, config_from
from ftray.base.ids import NODE_ID_BYTES, address_resources
from ftray.base.token_variables import TOKEN_FILE_VARIABLE
from ftray.base.wire.endpoints import tcp_endpoint
from ftray.base.wire.handshake import ANY_CLUSTER, PYTHON_MINOR
from ftray.base.wire.internal_errors import log_error
from ftray.base.wire.placement import LAUNCH_LABEL
from ftray.base.wire.reactor import Handler, Link, Reactor
from ftray.base.wire.resolver import NAMES
from ftray.base.wire.text import shown
from ftray.base.wire.tokens import Tokens
from ftray.exceptions import FtrayError
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import RegisterNode
from ftray.gcs.state.tables import Code, Result
from ftray.raylet.base.node_info import NodeInfo
from ftray.raylet.base.services import Services
from ftray.raylet.failure import on_internal_error
from ftray.raylet.gcs_host import GcsHost, identity_of_head, is_sole_head
from ftray.raylet.scheduling.accelerators import device_ids
from ftray.raylet.scheduling.resources import ResourceSet
from ftray.raylet.session import dir_lock
from ftray.raylet.session.gpus import Gpus
from ftray.raylet.session.machine import memory_groups, memory_readings
from ftray.raylet.session.node_storage import LocalStorage, NodeStorage
from ftray.raylet.session.own_address import LOOPBACK
from ftray.raylet.session.spec import (
    NodeSpec,
    SpecError,
    checked_tls_dir,
    endpoints_of,
    gpus_of,
    resources_of,
    store_bytes_of,
    token_of,
)
from ftray.raylet.workers.fork_client import ForkServerSpec, start_by_fork
from ftray.store.arena import Arena
from ftray.store.scoreboard import SCOREBOARD_BYTES, SCOREBOARDS_MAX

if TYPE_CHECKING:
    from ftray.base.wire.node_queries import AnnounceStop, Replicate
    from ftray.raylet.base.query_server import Query
    from ftray.raylet.base.successors import Successors
    from ftray.raylet.dashboard import DashboardSupervisor
    from ftray.raylet.raylet import Raylet

log = logging.getLogger("ftray.raylet")

RETIRED_TOKEN = "FTRAY_TOKEN was retired, so this head uses the token in its directory: see `ftray token show`"
FLUSH_TIMEOUT_MS = 1_000.0
TIDY_PERIOD_MS = 1_000
DISK_CHECK_MS = 5_000
CERTIFICATE_CHECK_MS = 3_600_000
HEAD_BEAT_SHARE = 0.4
"""The heartbeat period of a head's own node, as a fraction of `node_late_ms`."""
HEADS_BEAT_SHARE = 0.2
"""The value of `HEAD_BEAT_SHARE` while another head leads; the Raft links supplement the node's own link."""


class Features(Protocol):
    """The features that run in a node and lie above the raylet. The first two methods are those of `RayletFeatures`."""

    def successors(self, raylet: Raylet) -> Successors: ...

    def read_has_state(self, actor_id: bytes, done: Callable[[bool], None]) -> None: ...

    def attach(self, node: Node) -> None:
        """Connects the features to a node that is assembled and does not run yet."""

    async def start(self) -> None:
        """Runs when the node has joined its cluster, before it is reported as ready. Raises FtrayError."""

    def on_replicated(self, hosting: GcsHost, has_new_directory: bool) -> None:
        """This head has become one of several, with a new server."""


class Node:
    """Owns all parts of one node. Construct it before any thread starts; raises FtrayError or OSError."""

    def __init__(
        self, spec: NodeSpec, environ: MutableMapping[str, str], features: Features, storage: NodeStorage | None = None
    ) -> None:
        self.spec = spec
        self.features = features
        self.warning = ""
        """A warning for the user who starts the node."""
        self.dashboard: DashboardSupervisor | None = None
        self._cleanups: list[Callable[[], None]] = []
        """Run in reverse order."""
        self._offered: dict[str, float] | None = None
        """The registered resources, with those that name this node."""
        self._disk_check_ms = 0.0
        """When the next check is due; infinite while one runs."""
        token = token_of(spec, environ)
        self._tls_dir = checked_tls_dir(spec, environ)
        try:
            config = config_from(environ, spec.config)
            gpus = gpus_of(spec, environ)
            resources = resources_of(spec, gpus)
            store_bytes = store_bytes_of(spec)
            self._accelerators = device_ids(resources, environ)
        except ValueError as error:
            raise SpecError(str(error)) from None
        spill = {"FTRAY_SPILL_DIRECTORY": spec.spill_directory} if spec.spill_directory else {}
        self.storage = storage or LocalStorage({**environ, **spill}, config)
        self.session_dir = self.storage.open_session(spec.session_root, token)
        self._cleanups.append(self.storage.close_session)
        if spec.token:  # Workers and jobs then reach the cluster under any address, as the user who gave it does.
            environ[TOKEN_FILE_VARIABLE] = os.path.join(self.session_dir, "token")
        try:
            self._assemble(token, config, resources, gpus, store_bytes)
        except BaseException:
            self._clean_up()
            raise

    def _assemble(self, token: bytes, config: Config, resources: dict[str, float], gpus: Gpus, size: int) -> None:
        spec = self.spec
        session_dir = self.session_dir
        cleanups = self._cleanups
        arena = Arena.create(size, SCOREBOARDS_MAX * SCOREBOARD_BYTES)
        cleanups += arena.close, arena.discard_unlocked
        self.log_path = os.path.join(session_dir, "logs", "raylet.log")
        fork_server_spec = ForkServerSpec(arena.fd, self.log_path, spec.worker_entry, spec.worker_start)
        # A node that joins may get a lost node's actors at once, and then never be idle.
        fork_server = start_by_fork(fork_server_spec, imports_first=not spec.head and not spec.of_driver)
        # Imported after the fork, since the fork server does not need them.
        from ftray.raylet.cluster.membership import Membership
        from ftray.raylet.gcs_events import GcsEvents
        from ftray.raylet.joining import Joiner, bind_address, listen_tcp
        from ftray.raylet.raylet import Raylet
        from ftray.raylet.shutdown import ExitState, Shutdown
        from ftray.raylet.tokens import NodeTokens

        NAMES.share(session_dir, saves=True)
        node_id = system.urandom(NODE_ID_BYTES)
        cluster_id = ANY_CLUSTER
        tokens = Tokens(token)
        if spec.head:
            cluster_id, tokens = identity_of_head(spec, token, self.storage.files)
        self._has_retired_token = token not in tokens.accepted
        token = tokens.in_use
        reactor = self.reactor = Reactor(
            config, token, cluster_id, name="node", tls_dir=self._tls_dir, policy=self._on_internal_error
        )
        reactor.keyring.adopt(tokens)
        reactor.session_dir = session_dir
        cleanups.append(reactor.close)
        services = self.services = Services(reactor)

        endpoints = endpoints_of(spec.address) if spec.address and not spec.head else []
        bind = self.bind = bind_address(spec)
        events = GcsEvents(self)
        hosting = None
        address = tcp_endpoint(LOOPBACK, 0)  # `Joiner` chooses it, once the other members are known.
        if spec.head:
            hosting = GcsHost(
                spec,
                reactor,
                session_dir,
                self.storage.files,
                cleanups,
                events.on_head_failed,
                partial(listen_tcp, reactor, spec, bind),
                self.accept,
            )
            address = hosting.listens
            endpoints = hosting.endpoints
            if hosting.directory is not None:
                self.storage.keep(hosting.directory)  # The journal of an idle cluster is old, and needed.
        self.hosting: GcsHost | None = hosting
        gcs = self.gcs = GcsClient(
            reactor,
            endpoints,
            node_id,
            node_id,
            on_other=events.on_message,
            on_connected=events.on_connected,
            on_heads=events.on_heads,
        )
        gcs.own_endpoint = spec.head_endpoint or ""
        cleanups.append(gcs.close)
        info = self.info = NodeInfo(
            started_s=system.wall_time(),
            node_id=node_id,
            cluster_id=cluster_id,
            head=spec.head,
            resources=resources,
            labels=spec.labels or {},
            session_dir=session_dir,
            raylet_endpoint=f"unix:{session_dir}/sockets/raylet.sock",
            gcs_endpoints=tuple(endpoints),
            arena_fd=arena.fd,
            arena_bytes=arena.size_bytes,
            token=token,
            gpus=gpus,
            address=address,
            records_dir=spec.gcs_dir or f"{session_dir}/logs",
            tls_dir=self._tls_dir,
            job_files_root=self.storage.job_files_root,
            accelerators=self._accelerators,
            memory_bytes=min(each.limit_bytes for each in memory_readings(memory_groups())),
        )

        raylet = self.raylet = Raylet(
            reactor, services, self, info, gcs, arena, self.features, fork_server, fork_server_spec
        )
        cleanups += (raylet.transfers.close, raylet.handover.close, raylet.close)
        reactor.listen(info.raylet_endpoint, self.accept)

        scheduler = raylet.leases.scheduler
        membership = self.membership = Membership(
            reactor,
            gcs,
            self._registration,
            lambda: scheduler.available,
            beat_share=self._heartbeat_share,
            is_avoided=lambda: bool(raylet.quarantine.reason),
            on_registered=self._on_registered,
            on_refused=events.on_refused,
            on_fenced=events.on_fenced,
        )
        self.exit = ExitState(membership)
        self._tokens = NodeTokens(self)
        self._tokens.save()
        self._joiner = Joiner(self)
        self._shutdown = Shutdown(self)
        raylet.query_server.register_later(self._route_queries)
        self.features.attach(self)
        if spec.head and spec.include_dashboard:
            self._open_dashboard()
        raylet.dispatcher.on_dispatched.subscribe(membership.load_changed)
        services.every(TIDY_PERIOD_MS, self._tidy)

    def _open_dashboard(self) -> None:
        from ftray.raylet.dashboard import DashboardSupervisor
        from ftray.raylet.session.dashboard import DashboardPortError

        try:
            self.dashboard = DashboardSupervisor(
                self.services, self.spec, self.info, self.gcs, self.ready, self._announce
            )
        except DashboardPortError as error:
            if not self.spec.dashboard_on_demand:
                raise
            log.warning("this session has no dashboard: %s", error)
        else:
            self._cleanups.append(self.dashboard.close)

    def _tidy(self) -> None:
        self.raylet.tidy()
        self._tokens.tidy()
        if self.info.address and self.reactor.now_ms() >= self._disk_check_ms:  # Without one, no node can join.
            self._disk_check_ms = math.inf
            self.storage.check_disks(self.services.in_background, self._on_disks_checked)

    def _on_disks_checked(self, fault: str) -> None:
        self._disk_check_ms = self.reactor.now_ms() + DISK_CHECK_MS
        self.raylet.on_disks_checked(fault)

    def _route_queries(self) -> None:
        from ftray.base.wire.node_queries import AnnounceStop, Replicate, TakeTokenStep

        server = self.raylet.query_server
        server.register(TakeTokenStep, self._tokens.on_query)
        if self.hosting is not None:
            server.register(AnnounceStop, partial(self._announce_stop, self.hosting))
            server.register(Replicate, partial(self._replicate, self.hosting))

    def _announce_stop(self, hosting: GcsHost, query: Query[AnnounceStop]) -> None:
        hosting.server.announce_stop()
        query.reply({})

    def _replicate(self, hosting: GcsHost, query: Query[Replicate]) -> None:
        """A new head is about to join. Raises ValueError."""
        had_directory = hosting.directory is not None
        if is_sole_head(hosting) and (self.exit.reason or not self.membership.registered):
            raise ValueError("it is starting or stopping; try again")
        changed = hosting.replicate()
        new_directory = hosting.directory if changed and not had_directory else ""
        if changed:
            log.info("this head is replicated from now on; its state is in %s", hosting.directory)
            self.gcs.own_endpoint = hosting.listens
            self.features.on_replicated(hosting, bool(new_directory))
        if new_directory:
            self.storage.keep(new_directory)
            self._tokens.save()
            self.announce_again()
        query.reply({"cluster_id": self.info.cluster_id.hex(), "new_directory": new_directory or ""})

    # --- the main task ------------------------------------------------------------------------------------------------

    def run(self, on_ready: Callable[[], None], on_failed: Callable[[Exception], None]) -> int:
        """Joins the cluster, reports the outcome, serves until the node stops, and closes it. Returns the exit code."""
        try:
            trio.run(self._main, on_ready, on_failed, restrict_keyboard_interrupt_to_checkpoints=True)
        except BaseException:
            log.exception("the node failed")
            self.exit.code = 1
        self._clean_up()
        return self.exit.code

    async def _main(self, on_ready: Callable[[], None], on_failed: Callable[[Exception], None]) -> None:
        async with self.services.running():
            try:
                self.warning = await self._joiner.join()
                if self._has_retired_token:
                    self.warning = "; ".join(filter(None, (self.warning, RETIRED_TOKEN)))
                if self._tls_dir:
                    self._watch_certificates()
                await self.features.start()
                if self.dashboard is not None:
                    await self.dashboard.start()
                self._announce()
            except (FtrayError, OSError) as error:
                on_failed(error)
                self.exit.code = 1
            else:
                self.services.every(dir_lock.HEARTBEAT_PERIOD_S * 1_000, self.storage.touch)
                await self._shutdown.wait_for_request(on_ready)
            with self.services.locked():
                self.raylet.flush()
            await self.services.wait_until(self.raylet.is_flushed, FLUSH_TIMEOUT_MS)
            await self._shutdown.run()

    def _watch_certificates(self) -> None:
        """Warns of a near expiry: the user who starts the node, and later the log."""
        from ftray.base.wire.tls_folder import tls_folder

        folder = tls_folder(self._tls_dir)

        def check() -> None:
            if warning := folder.expiry_warning(system.wall_time()):
                log.warning("%s", warning)

        self.warning = "; ".join(filter(None, (self.warning, folder.expiry_warning(system.wall_time()))))
        self.services.every(CERTIFICATE_CHECK_MS, check)

    def _on_internal_error(self, what: str, error: BaseException) -> None:
        # A node that has stopped its tasks only has to end its workers and remove its files.
        (log_error if self.services.stopping else partial(on_internal_error, self))(what, error)

    def _clean_up(self) -> None:
        while self._cleanups:
            try:
                self._cleanups.pop()()
            except Exception:
                log.exception("a part of the node could not be closed")

    # --- this node's description --------------------------------------------------------------------------------------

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
            **({"tls_dir": info.tls_dir} if info.tls_dir else {}),
            **({"dashboard_url": self.dashboard.url} if self.dashboard is not None else {}),
        }

    def _announce(self) -> None:
        """Describes this node in its session folder, for discovery."""
        known: dict[str, Any] = {"started": self.info.started_s, "cpus": self.info.resources.get("CPU", 0.0)}
        known["head_count"] = len(self.gcs.heads) or 1  # `gcs_endpoints` also has aliases
        known["endpoint"] = self.info.address
        known["stop_drain_ms"] = self.reactor.config.stop_drain_ms
        if self.gcs.own_endpoint:
            known["head_endpoint"] = self.gcs.own_endpoint
        if self.spec.of_driver:
            known["private"] = True
        if self.raylet.status.orphaned:
            known["orphaned"] = True
        if LAUNCH_LABEL in self.info.labels:
            known["launched"] = True
        if self.hosting is not None and self.hosting.directory:
            known["gcs_dir"] = self.hosting.directory
        self.storage.announce({**self.ready(), **known})

    def announce_again(self) -> None:
        try:
            self._announce()
        except OSError as error:
            log.error("node.json is out of date, because it could not be written: %s", error)

    def _on_registered(self, first: bool) -> None:
        self.raylet.on_registered(first)
        if first and self.info.address:
            self._tokens.start()
        if self.dashboard is not None:
            self.dashboard.publish()

    def _registration(self, incarnation: int) -> RegisterNode:
        info = self.info
        endpoint = info.address or info.raylet_endpoint
        host = shown(system.hostname())
        if self._offered is None:  # A joining node knows its address only now.
            named = {} if self.spec.of_driver else address_resources(endpoint, info.head)
            new = {name: amount for name, amount in named.items() if name not in info.resources}
            self.raylet.leases.scheduler.change_total(ResourceSet.of(new).units, 1)
            self._offered = {**info.resources, **new}
        return RegisterNode(info.node_id, endpoint, self._offered, info.labels, incarnation, host, system.getpid())

    def _heartbeat_share(self) -> float:
        if not self.info.head:
            return 0.0
        return HEAD_BEAT_SHARE if is_sole_head(self.hosting) or self.gcs.is_local else HEADS_BEAT_SHARE

    # --- for the raylet (`NodeControl`) -------------------------------------------------------------------------------

    def accept(self, link: Link) -> Handler | None:
        return None if self.exit.reason else self.raylet.accept(link)

    def stop(self, reason: str) -> None:
        self.exit.stop(reason)

    def drain_obstacle(self) -> str:
        needed = self.hosting is not None and self.hosting.is_needed()
        return "it is a head that the cluster needs, which would end with it" if needed else ""

    def declare_draining(self, reason: str, done: Callable[[Result], None]) -> None:
        if self.spec.of_driver and not self.raylet.client_server.drivers():
            done(Result(Code.OK, "", 0))  # Its exit is routine, and it gets no work that the GCS would have to stop.
            return
        self.membership.drain(reason, self.hosting.voting_heads() if self.hosting is not None else (), done)
