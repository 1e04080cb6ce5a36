"""The raylet: routes messages from drivers, workers and the GCS to this node's components.

Role: shell, the hub of the package. It knows the client on each link, and dispatches to `leases`, `actors`,
`store_service` and `deaths`. Everything runs under the reactor's lock.

Rules: a process is dead when its link closes or the fork server reaps it, whichever is first; `client_gone` runs once.
A client that sends a message not allowed for its role loses its link and all that it held. No client message raises
beyond its link.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from ftray import system
from ftray.config import Config
from ftray.exceptions import ProtocolError
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import DeathCauseRecord, WorkerDied
from ftray.gcs.state.tables import Result
from ftray.ids import WORKER_ID_BYTES, lease_base, short
from ftray.raylet.admin.worker_queries import Asking
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.logs import LogHub
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.base.services import Services
from ftray.raylet.base.traces import Traces
from ftray.raylet.cluster.jobs import Jobs
from ftray.raylet.cluster.peer_client import Cluster
from ftray.raylet.cluster.peer_server import Visitors
from ftray.raylet.cluster.peers import PeerNodes
from ftray.raylet.cluster.quarantine import Quarantine
from ftray.raylet.drain.draining import Draining
from ftray.raylet.drain.successors import Heirs
from ftray.raylet.leasing.actors import Actors
from ftray.raylet.leasing.leases import Leases
from ftray.raylet.leasing.memory_monitor import MemoryMonitor
from ftray.raylet.leasing.placement_groups import PlacementGroups
from ftray.raylet.leasing.worker_setup import Setups
from ftray.raylet.objects.prefetches import Prefetches
from ftray.raylet.objects.pull_manager import Pulls
from ftray.raylet.objects.remote_copies import RemoteCopies
from ftray.raylet.objects.store_service import StoreService
from ftray.raylet.objects.transfers import Transfers
from ftray.raylet.runtime_envs.environments import Environments
from ftray.raylet.workers.exit_records import Deaths, how
from ftray.raylet.workers.fork_client import TemplateProcess, TemplateSpec
from ftray.raylet.workers.liveness import Vouching
from ftray.raylet.workers.pool import WorkerPool
from ftray.raylet.workers.processes import Process, Processes
from ftray.scheduling.leases import LeaseScheduler
from ftray.wire import messages as m
from ftray.wire.descriptors import give_memory
from ftray.wire.group_messages import GroupMessage
from ftray.wire.handover import Handover
from ftray.wire.messages import Message
from ftray.wire.node_messages import AvoidNode
from ftray.wire.process_endpoints import Place, endpoint_at, place_of
from ftray.wire.reactor import Link, Reactor
from ftray.wire.store_messages import PrefetchObjects, SpareCopies

log = logging.getLogger("ftray.raylet")

ASK_CAUSE_MS = 500
"""The longest that `AskDeathCause` waits for an answer."""
LINGER_MS = 50
"""A process whose link has closed, but which is still there after this time, is killed."""
DRAIN_READS = 16


class Raylet:
    """Creates the node's components, and handles its clients' links."""

    def __init__(
        self,
        reactor: Reactor,
        services: Services,
        info: NodeInfo,
        gcs: GcsClient,
        store: StoreService,
        transfers: Transfers,
        template: TemplateProcess,
        template_spec: TemplateSpec,
    ) -> None:
        config = reactor.config
        self.reactor = reactor
        self.services = services
        self.config: Config = config
        self.info = info
        self.node_id = info.node_id
        self.gcs = gcs
        self.store = store
        self.status = NodeStatus()
        self.clients = Clients()
        self.logs = LogHub(reactor, os.path.join(info.session_dir, "logs"), config)
        self.traces = Traces(info.node_id)
        self.deaths = Deaths(reactor, info.node_id)
        self.vouching = Vouching(self)
        self.heirs = Heirs(self)
        scheduler = LeaseScheduler(info.resources, lease_base(info.node_id) if info.address else 0)
        pool = WorkerPool(info.resources.get("CPU", 0.0), config.idle_workers_extra, config.idle_worker_kill_ms)
        self.leases = Leases(self, scheduler, pool)
        self.actors = Actors(self)
        self.groups = PlacementGroups(self)
        self.environments = Environments(reactor, services, gcs, info.session_dir)
        self.setups = Setups(self)
        self.processes = Processes(
            reactor, services, template, template_spec, self.logs, self._worker_start, self._process_exited,
            self.fork_failed, self.leases.settle_soon, self,
        )  # fmt: skip
        self._registered_payload = msgspec.msgpack.encode(config)
        self.handlers: dict[type[Message], Callable[[Client, Any], None]] = {
            m.LeaseDemand: self._demand,
            m.ReturnLeases: lambda client, message: self.leases.returned(client, message.lease_ids),
            m.WorkerBlocked: lambda client, message: self.leases.block(client, True),
            m.WorkerUnblocked: lambda client, message: self.leases.block(client, False),
            m.WorkerOwns: self.leases.owns,
            m.WorkerKeeps: self.leases.keeps,
            m.WorkerFree: self.leases.free,
            m.CreateObject: store.create,
            m.SealObject: self._sealed,
            m.AbortObject: store.abort,
            m.PinObjects: lambda client, message: self.pulls.pin(client, message),
            m.ReleaseObjects: store.release,
            m.FileDamaged: lambda client, message: store.damaged(message.object_id, message.why),
            m.FreeObjects: lambda client, message: self.pulls.free(client, message),
            m.FindCopies: lambda client, message: self.pulls.find(client, message),
            m.MoveSeen: self._move_seen,
            m.Inherited: lambda client, message: self.heirs.inherited(client),
            PrefetchObjects: lambda client, message: self.prefetches.wanted(client, message),
            SpareCopies: lambda client, message: self.pulls.spare(client, message),
            AvoidNode: lambda client, message: self.cluster.avoid(client, message),
            m.AskDeathCause: self._ask_death_cause,
            m.AskLife: self.vouching.asked,
            m.TraceEvents: self.traces.from_worker,
            m.EnvironmentReady: self.setups.ready,
            m.KillWorker: self._kill_worker,
            m.Unregister: self._unregister,
        }
        self.asking = Asking(reactor)
        self.draining = Draining(self)
        self.memory = MemoryMonitor(self)
        self.handlers[m.DoomedSeen] = self.memory.seen
        self.handover = Handover(reactor, self._socket_of, lambda worker_id: self.heirs.is_coming(worker_id))
        self.peers: PeerNodes = PeerNodes(
            reactor, info.node_id, self.status, lambda node_id: self.cluster.greeting(node_id), transfers.take_progress
        )
        self.copies = RemoteCopies(reactor, info.node_id, self.clients, self.peers, store)
        self.cluster: Cluster = Cluster(self)
        self.visitors = Visitors(self)
        self.pulls = Pulls(
            reactor, info.node_id, self.status, self.traces, self.peers, store, self.copies, transfers,
            lambda client, message: self.leases.demand(client, message),
        )  # fmt: skip
        self.prefetches = Prefetches(info.node_id, self.clients, self.peers, self.pulls.ahead)
        self.jobs = Jobs(self)
        self.quarantine = Quarantine(reactor, self._on_quarantine)
        store.on_full = self.quarantine.begin

    @property
    def stopping(self) -> bool:
        return self.status.stopping

    @stopping.setter
    def stopping(self, stopping: bool) -> None:
        self.status.stopping = stopping

    def _on_quarantine(self, reason: str) -> None:
        self.cluster.dividing.set_avoided(self.node_id, reason)
        self.visitors.announce_load()  # first: owners must not ask this node to replace the leases that they return
        if reason and self.cluster.others:
            self.leases.reclaim_all()

    def adopt_config(self, config: Config) -> None:
        """Adopts the cluster's settings on joining, before there are clients."""
        self.config = config
        self._registered_payload = msgspec.msgpack.encode(config)

    # --- links --------------------------------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        client: Client | None = link.peer
        if client is None:
            if type(message) is m.OpenStore:
                give_memory(link, self.info.arena_fd)
                return
            if type(message) is not m.RegisterClient:
                raise ProtocolError(f"the first message must be RegisterClient, not {type(message).__name__}")
            self._register(link, message)
            return
        handler = self.handlers.get(type(message))
        if handler is not None:
            handler(client, message)
        elif type(message) is m.ActorReady:
            self.actors.ready(client, message, payload)
        elif type(message) is m.Bequeath:
            self.heirs.left(client, message, bytes(payload))
        elif type(message) is m.ClientAnswer:
            self.asking.answered(client, message, payload)
        else:
            raise ProtocolError(f"a raylet takes no {type(message).__name__} from a client")

    def on_closed(self, link: Link, reason: str) -> None:
        client: Client | None = link.peer
        if isinstance(client, Client) and not self.stopping:
            self.client_gone(client, reason)
            self._remove_socket(client)

    def _remove_socket(self, client: Client) -> None:
        """Removes a dead client's socket file, which a killed process cannot do itself."""
        path = place_of(client.endpoint).socket.removeprefix("unix:")
        if os.path.dirname(path) == os.path.join(self.info.session_dir, "sockets"):
            try:
                system.unlink(path)
            except OSError:
                pass

    def _register(self, link: Link, hello: m.RegisterClient) -> None:
        if len(hello.worker_id) != WORKER_ID_BYTES or hello.worker_id in self.clients.by_id:
            raise ProtocolError(f"a client registers as {hello.worker_id.hex() or 'nobody'}, which is not possible")
        client = Client(link, hello)
        client.endpoint = endpoint_at(Place(hello.endpoint, self.info.address, self.node_id))
        if hello.driver:
            link.peer = client
            self.clients.by_id[client.worker_id] = client
            self.jobs.add(client, hello)
            return
        process = self.processes.by_id.get(client.worker_id)
        if process is None or process.pid not in (0, client.pid):
            raise ProtocolError(f"pid {client.pid} registers as a worker that this node has not started")
        self.processes.born(process, client.pid)
        link.peer = client
        self.clients.by_id[client.worker_id] = client
        if not self.leases.worker_ready(client):
            raise ProtocolError(f"worker {short(client.worker_id)} registers again")
        self.answer(client, "")
        self.heirs.registered(client)

    def answer(self, client: Client, error: str, namespace: str = "", gcs_away: bool = False) -> None:
        info = self.info
        client.link.send(
            m.Registered(
                info.node_id, client.job_id, info.cluster_id, info.arena_bytes, info.gcs_endpoints,
                info.session_dir, info.resources, namespace, error, gcs_away, client.endpoint,
            ),
            self._registered_payload,
        )  # fmt: skip
        self.cluster.send_states(client)

    def _socket_of(self, worker_id: bytes) -> str:
        client = self.clients.by_id.get(worker_id)
        return place_of(client.endpoint).socket if client is not None else ""

    def _move_seen(self, client: Client, message: m.MoveSeen) -> None:
        other = self.cluster.others.get(message.from_node)
        if other is not None:
            self.cluster.pass_on(other, client, message)

    # --- small messages -----------------------------------------------------------------------------------------------

    def _ask_death_cause(self, client: Client, message: m.AskDeathCause) -> None:
        def known(record: DeathCauseRecord | None) -> None:
            cause = msgspec.structs.asdict(record) if record is not None else None
            client.link.send(m.DeathCauseKnown(message.request, cause, node_lost=self.heirs.over))

        self.deaths.ask(message.worker_id, ASK_CAUSE_MS, known)

    def _demand(self, client: Client, message: m.LeaseDemand) -> None:
        """Handles demand on a single node. Demand with placement constraints takes the cluster path."""
        dividing = self.cluster.dividing
        if message.where is not None or dividing.knows(client, message.class_id):
            dividing.demand(client, message)
        else:
            self.leases.demand(client, message)

    def _sealed(self, client: Client, message: m.SealObject) -> None:
        self.store.seal(client, message)
        client.sealed.append(message.object_id)
        self.store.free_if_ownerless(message.object_id, self.cluster.dead)
        if self.traces.jobs:
            self.traces.holds(client.job_id, message.object_id)

    def _kill_worker(self, client: Client, message: m.KillWorker) -> None:
        worker = self.clients.by_id.get(message.worker_id)
        if worker is None:
            return
        if worker is not client and self.leases.holder_of(worker) != client.worker_id:
            log.warning("client %s wants a worker killed that it has not leased", short(client.worker_id))
            return
        self.processes.kill(message.worker_id, message.reason or "its owner wanted it killed")

    def _unregister(self, client: Client, message: m.Unregister) -> None:
        client.exit_code = message.code
        client.goodbye = message.reason or ("its program ended" if client.driver else "it left")
        if not client.driver:
            self.leases.pool.retire(client.worker_id)
        elif client.log_to_driver or client.job_id in self.traces.jobs:
            workers = [process.logs for process in self.processes.by_id.values() if process.logs is not None]

            def all_said() -> None:
                if not self.logs.goodbye(client.job_id, workers):
                    client.link.send(m.LogLines((), 0))

            self.cluster.last_output(client, all_said)

    # --- deaths -------------------------------------------------------------------------------------------------------

    def what_it_runs(self, client: Client) -> str:
        """For errors and status: the actor's class, or the task's name if known."""
        if client.driver:
            return "driver"
        actor = self.actors.in_worker(client.worker_id)
        if actor is not None:
            return actor.class_name
        process = self.processes.by_id.get(client.worker_id)
        return (
            client.running
            or (process.running() if process is not None and client.lease_id else "")
            or self.leases.task_name(client)
        )

    def client_gone(self, client: Client, reason: str) -> None:
        if client.gone:
            return
        client.gone = True
        worker_id = client.worker_id
        if self.clients.by_id.get(worker_id) is client:
            del self.clients.by_id[worker_id]
        what = self.what_it_runs(client)
        self.asking.gone(client, what)
        heir = self.heirs.client_gone(client)
        if not heir:
            self.deaths.link_closed(client, what, reason)
            self.vouching.gone(client)
        self.handover.gone(worker_id)
        self.cluster.client_gone(client, heir)
        if client.driver:
            self.traces.end(client.job_id)
        if client.driver:
            job = self.clients.jobs.get(client.job_id)
            if job is not None:
                self.jobs.finish(client, job, self.deaths.known(worker_id) if client.goodbye is None else None)
        else:
            wait_ms = self.actors.worker_gone(client)
            self.leases.worker_gone(worker_id, client)
            if not heir:
                self._report_worker(client, what, wait_ms)
            process = self.processes.by_id.get(worker_id)
            self.reactor.call_later(LINGER_MS, lambda: self._linger(client, process))
        self.leases.owner_gone(client)
        self.pulls.client_gone(client)
        self.prefetches.client_gone(client)
        self.store.client_gone(client, heir)
        self.copies.on_client_gone(client)

    def _linger(self, client: Client, process: Process | None) -> None:
        same = process is not None and self.processes.by_id.get(client.worker_id) is process
        if same and not self.stopping:  # a worker that announced its exit may just be slow: keep its reason
            self.processes.kill(client.worker_id, client.goodbye or "its connection to the node was closed")

    def _report_worker(self, client: Client, what: str, wait_ms: int) -> None:
        """Reports the death to the GCS if the worker served a job, since it may own actors and objects. For an actor,
        `Actors` reports first."""
        if not client.job_id:
            return

        def known(record: DeathCauseRecord | None) -> None:
            cause = record or DeathCauseRecord(self.node_id.hex(), client.pid, client.worker_id.hex(), what=what)
            self.gcs.command(WorkerDied(client.worker_id, self.node_id, cause), _ignored)

        self.deaths.ask(client.worker_id, wait_ms, known)

    def _process_exited(self, process: Process) -> None:
        """The fork server has reaped a worker. Its link may or may not have closed yet."""
        client = self.clients.by_id.get(process.worker_id)
        what = ""
        if client is not None:
            self.read_rest(client.link)
            what = self.what_it_runs(client)
            if not process.kill_reason and process.status == 0:
                process.kill_reason = client.goodbye or ""
        self.deaths.reaped(process, what)
        record = self.deaths.known(process.worker_id)
        if record is not None:
            doing = f" while running {record.what}" if record.what else ""
            why = f": {record.reason}" if record.reason else ""
            log.info("worker pid %d %s%s%s", process.pid, how(record), doing, why)
        if client is not None:
            self.reactor.drop(client.link, "its process has ended")
        elif self.leases.worker_gone(process.worker_id, None):
            self.leases.start_failed(process, how(record) if record is not None else "it died")
        self.heirs.reaped(process.worker_id)

    def read_rest(self, link: Link) -> None:
        """Reads a dead process's last messages. A child that it left behind may hold the link open."""
        for _ in range(DRAIN_READS):
            if link.closed:
                return
            self.reactor._receive(link)

    def fork_failed(self, worker_id: bytes, error: str) -> None:
        """Handles a worker that could not be forked."""
        log.error("cannot start a worker: %s", error)
        if self.leases.worker_gone(worker_id, None):
            self.leases.start_failed(None, error)
        self.heirs.reaped(worker_id)

    # --- from the GCS -------------------------------------------------------------------------------------------------

    def gcs_connected(self) -> None:
        """Resynchronizes after each GCS connection, since messages may have been lost."""
        self.groups.gcs_connected()
        self.jobs.gcs_connected()

    def from_gcs(self, message: Message, payload: bytes | bytearray) -> None:
        """Handles unsolicited messages from the GCS."""
        if self.stopping:
            return
        if isinstance(message, m.StartActor):
            self.jobs.with_job(message.job_id, partial(self.actors.start, message, bytes(payload)))
        elif isinstance(message, m.StopActor):
            self.actors.stop(message)
        elif isinstance(message, m.JobEnded):
            self.jobs.ended(message.job_id)
        elif isinstance(message, GroupMessage):
            self.groups.from_gcs(message)
        else:
            log.warning("the GCS sent an unexpected %s", type(message).__name__)

    # --- workers ------------------------------------------------------------------------------------------------------

    def _worker_start(self, worker_id: bytes) -> bytes:
        info = self.info
        return msgspec.msgpack.encode(
            {
                "worker_id": worker_id,
                "raylet_endpoint": info.raylet_endpoint,
                "token": info.token,
                "cluster_id": info.cluster_id,
                "node_id": info.node_id,
                "arena_fd": info.arena_fd,
                "arena_bytes": info.arena_bytes,
                "session_dir": info.session_dir,
                "config": self.config,
                "heir": self.heirs.is_coming(worker_id),
            }
        )

    def tell_drivers(self, reason: str) -> None:
        """Tells connected drivers why the node stops, before their links close."""
        for client in self.clients.by_id.values():
            if client.driver:
                client.link.send(m.ExitWorker(reason))

    def stop_reading(self) -> None:
        """The node is about to wait for its workers to exit: they must not wait for it to read their last messages."""
        for client in self.clients.by_id.values():
            if not client.link.closed:
                client.link.stop_reading()

    def tell_workers_to_exit(self, reason: str) -> None:
        """Asks workers to exit at node shutdown. They get a moment to finish their work."""
        self.heirs.over = True
        for client in self.clients.by_id.values():
            if not client.driver:
                client.link.send(m.ExitWorker(reason))


def _ignored(result: Result) -> None:
    """A refusal means that the GCS knows it already."""
