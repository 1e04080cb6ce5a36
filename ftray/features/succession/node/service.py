"""Feeds a node's events to its succession logic, and carries out the effects.

Role: shell around `succession/logic/node.py`, under the reactor's lock. Effects never nest: an event that arrives while
one is carried out only queues its own.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from functools import partial
from typing import Any, assert_never

from ftray.base.ids import short
from ftray.base.wire.messages import Message, SuccessorReady, TransferOwnership
from ftray.base.wire.node_messages import ClientDied, SuccessorStarted
from ftray.base.wire.owner_messages import BorrowerPollAnswer, RecordObjects
from ftray.base.wire.process_endpoints import ProcessEndpoint, format_process_endpoint, worker_socket
from ftray.features.succession.logic import effects as e
from ftray.features.succession.logic.node import REPLIES, REQUESTS, NodeSuccession
from ftray.features.succession.logic.owners import Start
from ftray.gcs.state.commands import DeathCauseRecord, WorkerDied
from ftray.gcs.state.tables import KvRecord, NodeRecord, NodeState, Record, Table, kv_key
from ftray.raylet.base.clients import Client, KillCause
from ftray.raylet.cluster.peers import Peer
from ftray.raylet.drain.draining import DrainProgress
from ftray.raylet.raylet import Raylet
from ftray.raylet.scheduling import draining as d
from ftray.raylet.scheduling.budgets import record_memory_bytes

log = logging.getLogger("ftray.raylet")


class View:
    """Implements `NodeView`."""

    def __init__(self, raylet: Raylet) -> None:
        self._raylet = raylet
        self.node_id = raylet.info.node_id

    def is_draining(self) -> bool:
        return self._raylet.status.draining

    def is_stopping(self) -> bool:
        return self._raylet.status.ending_workers or self._raylet.status.stopping

    def processes(self) -> Mapping[bytes, bytes]:
        return {x: client.job_id for x, client in self._raylet.clients.by_id.items()}

    def is_connected(self, worker_id: bytes) -> bool:
        return worker_id in self._raylet.clients.by_id

    def has_process(self, worker_id: bytes) -> bool:
        return worker_id in self._raylet.processes.by_id

    def is_left_over(self, worker_id: bytes) -> bool:
        return self._raylet.processes.is_left_over(worker_id)

    def endpoint_for(self, worker_id: bytes) -> str:
        socket = worker_socket(self._raylet.info.session_dir, worker_id, successor=True)
        return format_process_endpoint(ProcessEndpoint(socket, self._raylet.info.address, self.node_id))

    def peers(self) -> Collection[bytes]:
        return self._raylet.peers.alive

    def incarnation_of(self, node_id: bytes) -> int:
        return self._raylet.peers.alive[node_id].incarnation

    def is_linked(self, node_id: bytes) -> bool:
        return (peer := self._raylet.peers.alive.get(node_id)) is not None and peer.link is not None

    def is_suspect(self, node_id: bytes) -> bool:
        return node_id in self._raylet.peers.suspicion.suspects

    def knows_us(self, node_id: bytes) -> bool:
        return node_id in self._raylet.peers.acquainted

    def stays(self, node_id: bytes) -> bool:
        return self._raylet.demand.view.stays(node_id)

    def best_host(self, is_eligible: Callable[[bytes], bool]) -> bytes:
        usable = [
            x for x in self._raylet.peers.linked if self.is_linked(x) and not self.is_suspect(x) and self.stays(x)
        ]
        return next(
            iter(self._raylet.peers.domains.rank(filter(is_eligible, usable), (self.node_id,), self.node_id, 1)), b""
        )

    def is_exposed(self, replica: bytes) -> bool:
        return self._raylet.peers.domains.is_exposed((self.node_id, replica))

    def stable_peer(self, is_avoided: Callable[[bytes], bool]) -> bytes:
        domains = self._raylet.peers.domains
        able = (x for x in domains.stable if self._raylet.peers.reachable(x) and self.stays(x) and not is_avoided(x))
        return next(iter(domains.rank(able, (self.node_id,), self.node_id, 1)), b"")


class Succession:
    """The node's part of succession. It implements `Successors` and `Drainable`."""

    def __init__(self, raylet: Raylet) -> None:
        self._raylet = raylet
        self._node_id = raylet.info.node_id
        self.logic = NodeSuccession(View(raylet), record_memory_bytes(raylet.info.memory_bytes))
        self.owners = self.logic.owners
        self.undecided = self.logic.undecided
        self._waiting: deque[Callable[[], object]] = deque()
        self._busy = False

    def attach(self) -> None:
        """Registers for the messages and events of the raylet, which must be complete."""
        raylet = self._raylet
        peers = raylet.peers
        logic = self.logic
        handle = self.handle
        local = raylet.client_server.router
        local.register_with_payload(TransferOwnership, self._on_exit)
        local.register(RecordObjects, self._on_records)
        local.register(SuccessorReady, self._on_successor_ready)
        local.register(
            BorrowerPollAnswer, lambda client, x: handle(logic.local_polls.on_process_answer, client.worker_id, x)
        )
        for kind in REQUESTS:
            raylet.peer_server.router.register_with_payload(
                kind, lambda link, *x: handle(logic.on_message, link.peer, *x)
            )
        for reply in REPLIES:
            peers.router.register_with_payload(reply, lambda peer, *x: handle(logic.on_message, peer.node_id, *x))
        raylet.client_server.on_worker_registered.subscribe(self._on_worker_registered)
        raylet.supervisor.on_reaped.subscribe(partial(handle, self.owners.on_reaped))
        raylet.peer_server.on_owner_gone.subscribe(partial(handle, self.owners.on_reported_dead))
        raylet.on_leaders_suspects.subscribe(partial(handle, logic.records.on_leaders_suspects))
        raylet.on_fencing.subscribe(self._on_fenced)
        peers.on_joined.subscribe(lambda record: handle(logic.on_node_joined, record.node_id))
        raylet.drain.parts.append(self)
        raylet.exposures.append(self._count_exposed)
        # The raylet's own steps read the outcome of these. After a node's death, for example, they must find the fate
        # of its owners undecided, and leave their objects alone.
        raylet.peer_server.on_hello.subscribe_first(lambda link, _: handle(logic.on_hello, link.peer))
        peers.on_record.subscribe_first(self._on_node_record)
        peers.on_checked.subscribe_first(lambda period_ms: handle(logic.records.review))
        peers.on_suspect.subscribe_first(lambda peer: handle(logic.records.review))
        peers.on_connected.subscribe_first(lambda peer: handle(logic.on_connected, peer.node_id))
        peers.on_disconnected.subscribe_first(lambda peer: handle(logic.records.on_link_changed, peer.node_id))
        peers.on_node_death.subscribe_first(self._on_node_death)

    def handle[T](self, event: Callable[..., T], *args: Any) -> T:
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
        self._waiting.append(then)
        self.handle(self.logic.takeovers.ask_about, node_id)

    def lives(self, worker_id: bytes) -> bool:
        return self.logic.lives(worker_id)

    def announcements(self) -> list[Message]:
        return [self.owners.announcement(worker_id) for worker_id in self.owners.announced()]

    def needed_nodes(self) -> list[bytes]:
        return self.logic.needed_nodes()

    def _count_exposed(self, cause: str) -> tuple[int, str, str]:
        records = self.logic.records
        cause = cause or ("a stable node has too little memory for them" if records.full else "")
        return len(records.own) if records.is_exposed and cause else 0, "records of owners", cause

    # --- this node's processes ---------------------------------------------------------------------------------------

    def _on_records(self, client: Client, message: RecordObjects) -> None:
        self.handle(self.logic.records.on_record, client.worker_id, client.job_id, client.generation, message)

    def _on_exit(self, client: Client, message: TransferOwnership, payload: bytes) -> None:
        job = self._raylet.clients.jobs.get(client.job_id)
        job_ended = client.driver or (job is not None and job.ended)
        start = Start(payload, client.generation, False, False, client.job_id)
        self.handle(self.owners.on_exit, client.worker_id, start, message, job_ended)

    def on_client_gone(self, client: Client) -> tuple[bool, bool]:
        has_successor = self.handle(self.logic.on_process_gone, client.worker_id, client.kill_cause is KillCause.USER)
        start = self.owners.start_of(client.worker_id)
        return has_successor, not has_successor or (start is not None and start.crashed)

    def _on_worker_registered(self, client: Client) -> None:
        """If it is a successor, keeps it from leases and sends it the owner's state."""
        if (start := self.owners.start_of(client.worker_id)) is not None:
            client.job_id = start.job_id
            client.generation = start.generation
            self._raylet.leases.pool.keep(client.worker_id, self._raylet.reactor.now_ms(), False)
            self._raylet.jobs.with_job(start.job_id, partial(self._send_state, client, start))

    def _send_state(self, client: Client, start: Start) -> None:
        peers = self._raylet.peers
        incarnations = {x: peer.incarnation for x, peer in peers.alive.items()} | {self._node_id: peers.incarnation}
        client.link.send(start.to_message(incarnations, peers.dead.items()), start.payload)

    def _on_successor_ready(self, client: Client, message: SuccessorReady) -> None:
        log.info("a successor has taken over the objects of process %s", short(client.worker_id))
        self.handle(self.logic.on_successor_ready, client.worker_id, client.endpoint)

    # --- other nodes -------------------------------------------------------------------------------------------------

    def _on_node_record(self, record: NodeRecord) -> None:
        node_id = record.node_id
        peers = self._raylet.peers
        if node_id == self._node_id and record.state is NodeState.ALIVE:
            self.logic.records.incarnation = record.incarnation
        elif record.state is NodeState.DEAD and node_id not in peers.alive and node_id not in peers.dead:
            if node_id != self._node_id and self._has_records:
                self.handle(self.logic.on_earlier_death, node_id, record.incarnation)

    def _on_node_death(self, peer: Peer) -> None:
        self.handle(self.logic.on_node_death, peer.node_id, peer.incarnation, self._has_records)

    def _on_fenced(self, incarnation: int) -> None:
        if self._has_records:
            self.handle(self.logic.on_fenced, incarnation)

    @property
    def _has_records(self) -> bool:
        return not self._raylet.reactor.config.owner_fate_sharing

    def remaining(self, here: d.NodeContents, ending_jobs: Set[bytes]) -> d.NodeContents:
        """The owners whose records have yet to move to another replica."""
        return here._replace(records=self.logic.replica.count_needed())

    def evict(self, effects: Sequence[d.Effect], here: d.NodeContents, progress: DrainProgress) -> None:
        """Does nothing: the nodes whose records are here move them when they learn of the drain."""

    # --- effects -----------------------------------------------------------------------------------------------------

    def _carry_out(self, effect: e.Effect) -> None:
        peers = self._raylet.peers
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
            case e.ToProcess(worker_id, message):
                self._raylet.clients.send(worker_id, message)
            case e.After(delay_ms, event):
                self._raylet.reactor.call_later(delay_ms, partial(self.handle, event))
            case e.Commit(command, then):
                self._raylet.gcs.command(command, lambda result: self.handle(then, result.ok))
            case e.Read() | e.ReadIncarnation():
                self._read(effect)
            case e.Fork(worker_id):
                self._raylet.leases.pool.started(worker_id, self._raylet.reactor.now_ms())
                self._raylet.processes.fork(worker_id, successor=True)
            case e.Located(worker_id, node_id):
                self._raylet.store.owner_at(worker_id, b"" if node_id == self._node_id else node_id)
            case e.Ready(worker_id, endpoint):
                self._raylet.liveness.on_successor_ready(worker_id, endpoint)
                self._raylet.eviction.on_successor_ready(worker_id, endpoint)
            case e.Confirm():  # A load report in reply shows that a node has read earlier messages.
                self._raylet.loads.request_all(partial(self._confirm, effect), d.OWNERS_STUCK_MS)
            case e.Disown(worker_id):
                self._disown(worker_id)
            case e.GiveUp(worker_id):
                self._give_up(worker_id)
            case e.Abandoned(worker_id):
                self._raylet.liveness.on_death(worker_id)
            case e.ReportObjects(owners):
                object_ids = [object_id for object_id, _, owner in self._raylet.store.primaries() if owner in owners]
                self._raylet.copies.announce_primaries(b"", self._node_id, object_ids)
            case _:
                assert_never(effect)

    def _disown(self, worker_id: bytes) -> None:
        if worker_id not in self._raylet.clients.by_id:
            self._raylet.processes.kill(worker_id, "its node was fenced")
        self._raylet.store.owner_gone(worker_id)

    def _give_up(self, worker_id: bytes) -> None:
        """Reports an owner dead that will get no successor."""
        cause = self._raylet.exits.get(worker_id) or DeathCauseRecord(self._node_id.hex(), worker_id=worker_id.hex())
        self._raylet.gcs.command(WorkerDied(worker_id, self._node_id, cause), lambda result: None)
        self._raylet.store.owner_gone(worker_id)
        self._raylet.peers.broadcast(ClientDied(worker_id))

    def _confirm(self, confirm: e.Confirm) -> None:
        if self.owners.may_confirm(confirm):
            self._raylet.peers.reply(confirm.requester, SuccessorStarted(confirm.worker_id, confirm.moves))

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
        self._raylet.gcs.read(*where, on_read, on_error=lambda code, text: self.handle(read.on_error))
