"""Feeds a node's events to its succession logic, and carries out the effects.

Role: shell around `succession/logic/node.py`, under the reactor's lock. Effects never nest: an event that arrives while
one is carried out only queues its own.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from functools import partial
from typing import Any, TypeVar, assert_never

from ftray.base.ids import short
from ftray.base.wire.messages import Message, SuccessorReady, TransferOwnership
from ftray.base.wire.node_messages import ClientDied, SuccessorStarted
from ftray.base.wire.owner_messages import RecordObjects, RollCallAnswer
from ftray.base.wire.process_endpoints import ProcessEndpoint, format_process_endpoint, worker_socket
from ftray.base.wire.reactor import Reactor
from ftray.features.succession.logic import effects as e
from ftray.features.succession.logic.node import NodeSuccession
from ftray.features.succession.logic.owners import Start
from ftray.gcs.client import GcsClient
from ftray.gcs.state.commands import DeathCauseRecord, WorkerDied
from ftray.gcs.state.tables import KvRecord, NodeRecord, NodeState, Record, Table, kv_key
from ftray.raylet.base.clients import Client, Clients, KillCause
from ftray.raylet.base.events import Event
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.cluster.jobs import Jobs
from ftray.raylet.cluster.load_reports import LoadReports
from ftray.raylet.cluster.peers import Peer, PeerNodes
from ftray.raylet.drain.draining import DrainProgress
from ftray.raylet.objects.remote_copies import RemoteCopies
from ftray.raylet.objects.store_service import StoreService
from ftray.raylet.scheduling import draining as d
from ftray.raylet.scheduling.budgets import record_memory_bytes
from ftray.raylet.scheduling.cluster import ClusterView
from ftray.raylet.workers.exit_records import ExitRecords
from ftray.raylet.workers.pool import WorkerPool
from ftray.raylet.workers.processes import Processes

log = logging.getLogger("ftray.raylet")

T = TypeVar("T")


class View:
    """Implements `NodeView`."""

    def __init__(
        self,
        info: NodeInfo,
        status: NodeStatus,
        clients: Clients,
        processes: Processes,
        peers: PeerNodes,
        cluster: ClusterView,
    ) -> None:
        self._info = info
        self._status = status
        self._clients = clients
        self._processes = processes
        self._peers = peers
        self.node_id = info.node_id
        self._cluster = cluster
        self.memory_bytes = info.memory_bytes

    def is_draining(self) -> bool:
        return self._status.draining

    def is_stopping(self) -> bool:
        return self._status.ending_workers or self._status.stopping

    def processes(self) -> Mapping[bytes, bytes]:
        return {x: client.job_id for x, client in self._clients.by_id.items()}

    def is_connected(self, worker_id: bytes) -> bool:
        return worker_id in self._clients.by_id

    def has_process(self, worker_id: bytes) -> bool:
        return worker_id in self._processes.by_id

    def is_left_over(self, worker_id: bytes) -> bool:
        return self._processes.is_left_over(worker_id)

    def endpoint_for(self, worker_id: bytes) -> str:
        socket = worker_socket(self._info.session_dir, worker_id, successor=True)
        return format_process_endpoint(ProcessEndpoint(socket, self._info.address, self.node_id))

    def peers(self) -> Collection[bytes]:
        return self._peers.alive

    def incarnation_of(self, node_id: bytes) -> int:
        return self._peers.alive[node_id].incarnation

    def is_linked(self, node_id: bytes) -> bool:
        return (peer := self._peers.alive.get(node_id)) is not None and peer.link is not None

    def is_suspect(self, node_id: bytes) -> bool:
        return node_id in self._peers.suspicion.suspects

    def knows_us(self, node_id: bytes) -> bool:
        return node_id in self._peers.acquainted

    def stays(self, node_id: bytes) -> bool:
        return self._cluster.stays(node_id)

    def best_host(self, is_eligible: Callable[[bytes], bool]) -> bytes:
        usable = [x for x in self._peers.linked if self.is_linked(x) and not self.is_suspect(x) and self.stays(x)]
        return next(iter(self._peers.domains.rank(filter(is_eligible, usable), (self.node_id,), self.node_id, 1)), b"")

    def is_exposed(self, replica: bytes) -> bool:
        return self._peers.domains.is_exposed((self.node_id, replica))

    def stable_peer(self, is_avoided: Callable[[bytes], bool]) -> bytes:
        domains = self._peers.domains
        able = (x for x in domains.stable if self._peers.reachable(x) and self.stays(x) and not is_avoided(x))
        return next(iter(domains.rank(able, (self.node_id,), self.node_id, 1)), b"")


class Succession:
    """A `Drainable`."""

    def __init__(
        self,
        reactor: Reactor,
        view: View,
        gcs: GcsClient,
        clients: Clients,
        processes: Processes,
        pool: WorkerPool,
        exits: ExitRecords,
        peers: PeerNodes,
        loads: LoadReports,
        jobs: Jobs,
        store: StoreService,
        copies: RemoteCopies,
    ) -> None:
        self._reactor = reactor
        self._node_id = view.node_id
        self._gcs = gcs
        self._clients = clients
        self._processes = processes
        self._pool = pool
        self._exits = exits
        self._peers = peers
        self._loads = loads
        self._jobs = jobs
        self._store = store
        self._copies = copies
        self.logic = NodeSuccession(view, record_memory_bytes(view.memory_bytes))
        self.owners = self.logic.owners
        self.undecided = self.logic.undecided
        self.on_ready: Event[[bytes, str]] = Event()
        """A successor, on any node, is ready at this endpoint."""
        self.on_abandoned: Event[[bytes]] = Event()
        """A pending successor will never start."""
        self._waiting: deque[Callable[[], object]] = deque()
        self._busy = False

    def handle(self, event: Callable[..., T], *args: Any) -> T:
        """Calls a method of the logic, and carries out its effects."""
        result = event(*args)
        if not self._busy:
            self._busy = True
            try:
                while (effect := self.logic.take_effect()) is not None or (self._waiting and not self.undecided):
                    if effect is not None:
                        self._carry_out(effect)
                    else:
                        self._waiting.popleft()()
            finally:
                self._busy = False
        return result

    def when_decided(self, then: Callable[[], object], node_id: bytes = b"") -> None:
        """Calls `then`, perhaps at once, when the successors of all dead nodes' owners are known, also of this one."""
        self._waiting.append(then)
        self.handle(self.logic.takeovers.ask_about, node_id)

    # --- this node's processes ---------------------------------------------------------------------------------------

    def on_records(self, client: Client, message: RecordObjects) -> None:
        self.handle(self.logic.records.on_record, client.worker_id, client.job_id, client.generation, message)

    def on_exit(self, client: Client, message: TransferOwnership, payload: bytes) -> None:
        job = self._clients.jobs.get(client.job_id)
        job_ended = client.driver or (job is not None and job.ended)
        start = Start(payload, client.generation, False, False, client.job_id)
        self.handle(self.owners.on_exit, client.worker_id, start, message, job_ended)

    def on_client_gone(self, client: Client) -> bool:
        """Returns whether it gets a successor."""
        return self.handle(self.logic.on_process_gone, client.worker_id, client.kill_cause is KillCause.USER)

    def on_worker_registered(self, client: Client) -> None:
        """If it is a successor, keeps it from leases and sends it the owner's state."""
        if (start := self.owners.start_of(client.worker_id)) is not None:
            client.job_id = start.job_id
            client.generation = start.generation
            self._pool.keep(client.worker_id, self._reactor.now_ms(), False)
            self._jobs.with_job(start.job_id, partial(self._send_state, client, start))

    def _send_state(self, client: Client, start: Start) -> None:
        peers = self._peers
        incarnations = {x: peer.incarnation for x, peer in peers.alive.items()} | {self._node_id: peers.incarnation}
        client.link.send(start.to_message(incarnations, peers.dead.items()), start.payload)

    def on_successor_ready(self, client: Client, message: SuccessorReady) -> None:
        log.info("a successor has taken over the objects of process %s", short(client.worker_id))
        self.handle(self.logic.on_successor_ready, client.worker_id, client.endpoint)

    def on_roll_call_answer(self, client: Client, message: RollCallAnswer) -> None:
        self.handle(self.logic.local_calls.on_process_answer, client.worker_id, message)

    # --- other nodes -------------------------------------------------------------------------------------------------

    def on_message(self, node_id: bytes, message: Message, payload: bytes) -> None:
        self.handle(self.logic.on_message, node_id, message, payload)

    def on_node_record(self, record: NodeRecord) -> None:
        node_id = record.node_id
        peers = self._peers
        if node_id == self._node_id and record.state is NodeState.ALIVE:
            self.logic.records.incarnation = record.incarnation
        elif record.state is NodeState.DEAD and node_id not in peers.alive and node_id not in peers.dead:
            if node_id != self._node_id and self._has_records:
                self.handle(self.logic.on_earlier_death, node_id, record.incarnation)

    def on_node_death(self, peer: Peer) -> None:
        self.handle(self.logic.on_node_death, peer.node_id, peer.incarnation, self._has_records)

    def on_fenced(self, incarnation: int) -> None:
        if self._has_records:
            self.handle(self.logic.on_fenced, incarnation)

    @property
    def _has_records(self) -> bool:
        return not self._reactor.config.owner_fate_sharing

    def remaining(self, here: d.NodeContents, ending_jobs: Set[bytes]) -> d.NodeContents:
        """The owners whose records have yet to move to another replica."""
        return here._replace(records=self.logic.replica.count_needed())

    def evict(self, effects: Sequence[d.Effect], here: d.NodeContents, progress: DrainProgress) -> None:
        """Does nothing: the nodes whose records are here move them when they learn of the drain."""

    # --- effects -----------------------------------------------------------------------------------------------------

    def _carry_out(self, effect: e.Effect) -> None:
        match effect:
            case e.Send() | e.Reply() | e.Connect() | e.Deliver() | e.Broadcast():
                self._send_to_nodes(effect)
            case e.ToProcess(worker_id, message):
                self._clients.send(worker_id, message)
            case e.After(delay_ms, event):
                self._reactor.call_later(delay_ms, partial(self.handle, event))
            case e.Commit(command, then):
                self._gcs.command(command, lambda result: self.handle(then, result.ok))
            case e.Read() | e.ReadIncarnation():
                self._read(effect)
            case e.Fork(worker_id):
                self._pool.started(worker_id, self._reactor.now_ms())
                self._processes.fork(worker_id, successor=True)
            case e.Located(worker_id, node_id):
                self._store.owner_at(worker_id, b"" if node_id == self._node_id else node_id)
            case e.Ready(worker_id, endpoint):
                self.on_ready.emit(worker_id, endpoint)
            case e.Confirm():  # A load report in reply shows that a node has read earlier messages.
                self._loads.request_all(partial(self._confirm, effect), d.OWNERS_STUCK_MS)
            case e.Disown(worker_id):
                self._disown(worker_id)
            case e.GiveUp(worker_id):
                self._give_up(worker_id)
            case e.Abandoned(worker_id):
                self.on_abandoned.emit(worker_id)
            case e.ReportObjects(owners):
                object_ids = [object_id for object_id, _, owner in self._store.primaries() if owner in owners]
                self._copies.announce_primaries(b"", self._node_id, object_ids)
            case _:
                assert_never(effect)

    def _send_to_nodes(self, effect: e.Send | e.Reply | e.Connect | e.Deliver | e.Broadcast) -> None:
        peers = self._peers
        match effect:
            case e.Send(node_id, message, payload):
                if (peer := peers.alive.get(node_id)) is not None and peer.link is not None:
                    peer.link.send(message, payload)
            case e.Reply(node_id, message):
                peers.reply(node_id, message)
            case e.Connect(node_id):
                peers.use(node_id)
            case e.Deliver(node_id, message):
                peers.send(node_id, message)
            case e.Broadcast(message):
                peers.broadcast(message)
            case _:
                assert_never(effect)

    def _disown(self, worker_id: bytes) -> None:
        if worker_id not in self._clients.by_id:
            self._processes.kill(worker_id, "its node was fenced")
        self._store.owner_gone(worker_id)

    def _give_up(self, worker_id: bytes) -> None:
        """Reports an owner dead that will get no successor."""
        cause = self._exits.get(worker_id) or DeathCauseRecord(self._node_id.hex(), worker_id=worker_id.hex())
        self._gcs.command(WorkerDied(worker_id, self._node_id, cause), lambda result: None)
        self._store.owner_gone(worker_id)
        self._peers.broadcast(ClientDied(worker_id))

    def _confirm(self, confirm: e.Confirm) -> None:
        if self.owners.may_confirm(confirm):
            self._peers.reply(confirm.requester, SuccessorStarted(confirm.worker_id, confirm.moves))

    def _read(self, read: e.Read | e.ReadIncarnation) -> None:
        def on_read(record: Record | None) -> None:
            if isinstance(read, e.Read):
                self.handle(read.then, record.value if isinstance(record, KvRecord) else None)
            elif isinstance(record, NodeRecord) and record.state is NodeState.ALIVE:
                self.handle(read.then, record.incarnation)
            else:
                self.handle(read.then, 0)

        where = Table.NODES, self._node_id
        if isinstance(read, e.Read):
            where = Table.KV, kv_key(read.namespace, read.key)
        self._gcs.read(*where, on_read, on_error=lambda code, text: self.handle(read.on_error))
