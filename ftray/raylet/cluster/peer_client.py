"""Connects this raylet to its peers, and relays its clients' requests to them.

Role: shell, under the reactor's lock. A node keeps a link to each node that the GCS lists as alive. Clients talk only
to their own node, which relays requests and replies (`ClientSays`, `ClientTold`). `visitors.py` is the other end, and
`dividing.py` computes each node's demand. Tasks, calls and references go directly between processes.

Rules
- Nodes report their load when it changes, and periodically as a heartbeat. A peer that misses its heartbeats is suspect
  (`gcs/state/health.py`): nothing here waits for its answers, and the drivers and workers are notified.
- A broken link is not a death: the node reconnects, and both sides resend their state. Only the GCS declares a node
  dead. All local drivers and workers are then notified (`NodeGone`).
- Events that leave no state to resend, such as a freed object, are kept for replay (`tell`).

Rejected: a link from each owner to each node (thousands instead of a few, and nodes would see an owner's death at
different times); load reports through the leader (an extra hop, and none without a leader).
"""

from __future__ import annotations

import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import asdict

from ftray.gcs.state.commands import DeathCauseRecord
from ftray.gcs.state.health import Suspicion
from ftray.gcs.state.tables import Change, NodeRecord, NodeState, Table
from ftray.ids import short
from ftray.ownership.failure_detector import Word, pause_ms
from ftray.raylet.base.clients import Client
from ftray.raylet.leasing.cluster_demand import Dividing
from ftray.raylet.objects.copy_search import Copy, CopySearches
from ftray.wire.handshake import ROLE_RAYLET
from ftray.wire.messages import (
    AskDeathCause,
    AskLife,
    DeathCauseKnown,
    DoomedSeen,
    KillWorker,
    LeaseDemand,
    LeaseEnvironmentFailed,
    LeaseGranted,
    LeaseInfeasible,
    LifeKnown,
    LogLines,
    Message,
    ReturnLeases,
    Unregister,
    decode,
    encode,
)
from ftray.wire.node_messages import (
    AskLoad,
    AvoidNode,
    ClientGone,
    ClientSays,
    ClientTold,
    CopiesFreed,
    DropCopies,
    LeasesOver,
    NodeGone,
    NodeHello,
    NodeLoad,
    Numbered,
    ObjectsFound,
    ObjectsTaken,
    OwnerHere,
    OwnerHosted,
    PeerStates,
)
from ftray.wire.process_endpoints import place_of
from ftray.wire.reactor import Link
from ftray.wire.resend_buffer import Recent
from ftray.wire.store_messages import ObjectsPrefetched, Whereabouts

if TYPE_CHECKING:
    from ftray.raylet.raylet import Raylet

log = logging.getLogger("ftray.raylet")

NOTHING: Mapping[bytes, Whereabouts] = {}
WORKERS_KNOWN = 100_000
"""How many remote workers' nodes are remembered, since a former lease holder may ask how one died."""
DEAD_KNOWN = 10_000
EARLY_MAX = 10_000
"""How many messages wait for nodes that the GCS has not listed here yet."""
ANSWER_MS = 200.0
"""The timeout for requested load reports."""
LAST_OUTPUT_MS = 2_000.0
"""The timeout for an exiting driver's last output. Longer, since a stale load is harmless but late lines are lost."""


class Other:
    """A live peer node."""

    __slots__ = (
        "address", "avoidable", "causes", "doubts", "heard_ms", "incarnation", "link", "node_id", "recent", "tries",
    )  # fmt: skip

    def __init__(self, node_id: bytes, address: str, incarnation: int) -> None:
        self.node_id = node_id
        self.incarnation = incarnation
        self.address = address
        self.link: Link | None = None
        """None while it is not open."""
        self.tries = 0
        self.avoidable = False
        """Its release knows `AvoidNode`."""
        self.heard_ms = 0.0
        self.doubts: dict[tuple[bytes, bytes], str] = {}
        """(local client, remote process) -> its endpoint, for each liveness query."""
        self.causes: dict[tuple[bytes, int], AskDeathCause] = {}
        """Unanswered death-cause queries, by local client and request."""
        self.recent = Recent()


class Cluster:
    """The peer nodes and the links to them. Inactive, and free of cost, until `begin`."""

    def __init__(self, raylet: Raylet) -> None:
        self.raylet = raylet
        self.node_id = raylet.node_id
        self.others: dict[bytes, Other] = {}
        self.dead: OrderedDict[bytes, str] = OrderedDict()
        """Dead nodes, with the reason."""
        self.on_death: list[Callable[[bytes, str], None]] = []
        """Callbacks for a node's death."""
        self.dividing = Dividing(self)
        self.suspicion = Suspicion(raylet.config.node_late_ms, raylet.reactor.now_ms())
        self._checking = False
        self._workers: OrderedDict[bytes, bytes] = OrderedDict()
        """Remote worker that a local client has or had leased -> its node."""
        self._early: deque[tuple[bytes, Message]] = deque(maxlen=EARLY_MAX)
        """Messages for unknown nodes. A new node may fetch objects before this one hears that it has joined."""
        self._listed = False
        """The GCS has sent this node's record, and so all others."""
        self._searches = CopySearches(raylet.reactor)
        self._requests = 0
        self._load_questions: list[_Question] = []
        self._output_questions: list[_Question] = []

    def begin(self) -> None:
        """Starts working as a member of a cluster that other nodes can join."""
        raylet = self.raylet
        handlers = raylet.handlers
        self.suspicion = Suspicion(raylet.config.node_late_ms, raylet.reactor.now_ms())  # with the cluster's settings
        self.dividing.report_own()
        handlers[LeaseDemand] = self.dividing.demand
        handlers[ReturnLeases] = self.dividing.returned
        for kind in (KillWorker, AskDeathCause, DoomedSeen):
            handlers[kind] = partial(self._about_worker, handlers[kind])
        handlers[AskLife] = self._ask_life
        raylet.gcs.watch((Table.NODES,), None, self._changed)

    @property
    def is_known(self) -> bool:
        """Whether all nodes know of this one, so that they can use it."""
        links = self.raylet.visitors.links
        return self._listed and all(each.link is not None and each.node_id in links for each in self.others.values())

    # --- membership --------------------------------------------------------------------------------------------------

    def _changed(self, change: Change) -> None:
        record, node_id = change.record, change.key
        if isinstance(record, NodeRecord) and record.draining:
            self.dividing.leaves(node_id)
        if node_id == self.node_id:
            self._listed = True
            return
        if isinstance(record, NodeRecord) and record.state is NodeState.ALIVE:
            if node_id in self.others and self.others[node_id].incarnation < record.incarnation:
                self._died(node_id, "its node is dead: it was fenced and has joined again", routine=False)
            if node_id not in self.others and record.endpoint.startswith("tcp:"):
                other = self.others[node_id] = Other(node_id, record.endpoint, record.incarnation)
                self.dead.pop(node_id, None)
                self.dividing.view.label(node_id, record.labels)
                self.dividing.view.report(node_id, record.resources, {})
                self.dividing.lost(node_id, dead=False)  # until its link is open
                self.dividing.report_own()
                self._dial(other)
                self._tell_early(node_id)
                self.suspicion.on_heartbeat(node_id, self.raylet.reactor.now_ms())
                if not self._checking:
                    self._publish_states()
                    self._check_peers()
                self.raylet.pulls.transfers.prepare()
        elif node_id not in self.dead:
            cause, routine = None, False
            if isinstance(record, NodeRecord):
                cause, routine = record.cause, bool(record.draining or not record.resources.get("CPU"))
                self.dividing.lost_resources.on_node(record)
                self.dividing.soon()
            self._died(node_id, f"its node is dead: {cause.reason if cause is not None else 'it has left'}", routine)

    def _died(self, node_id: bytes, why: str, routine: bool) -> None:
        self.suspicion.forget(node_id)
        self.dead[node_id] = why
        if len(self.dead) > DEAD_KNOWN:
            self.dead.popitem(last=False)
        self.raylet.prefetches.node_died(node_id, why)
        other = self.others.pop(node_id, None)
        if other is None:
            return
        log.warning("node %s: %s", short(node_id), why)
        self.raylet.pulls.transfers.node_died(other.address)
        if other.link is not None:
            link, other.link = other.link, None
            link.close("the node is dead")
        self.dividing.lost(node_id, dead=True)
        self._causes_unknown(other)  # before `NodeGone`, whose summary counts these tasks
        self._free_in_place_of(other)
        for client in self.raylet.clients.by_id.values():
            client.link.send(NodeGone(node_id, why, self.raylet.heirs.endpoints, routine))
        for told in self.on_death:
            told(node_id, why)
        self._stop_waiting_for(other)

    def _free_in_place_of(self, dead: Other) -> None:
        """Drops copies of freed objects, since the dead node may not have forwarded the frees."""
        told = (decode(each.header) for each in dead.recent)
        freed = (each for each in told if isinstance(each, CopiesFreed) and each.attempt < 0)
        self.drop_copies([object_id for each in freed for object_id in each.object_ids])

    def drop_copies(self, object_ids: list[bytes]) -> None:
        """Drops all copies of freed objects whose locations are unknown."""
        if object_ids:
            self.raylet.store.drop_copies(object_ids)
            for node_id in self.others:
                self.tell(node_id, DropCopies(tuple(object_ids)))

    # --- links -------------------------------------------------------------------------------------------------------

    def tell(self, node_id: bytes, message: Message) -> None:
        """Delivers a message exactly once, across reconnects, unless the node dies."""
        other = self.others.get(node_id)
        if other is not None:
            self._requests += 1
            numbered = Numbered(self._requests, encode(message))
            other.recent.add(numbered, self.raylet.reactor.now_ms())
            if other.link is not None:
                other.link.send(numbered)
        elif node_id not in self.dead and node_id != self.node_id:
            self._early.append((node_id, message))

    def _tell_early(self, node_id: bytes) -> None:
        for _ in range(len(self._early)):
            receiver, message = self._early.popleft()
            if receiver == node_id:
                self.tell(node_id, message)
            else:
                self._early.append((receiver, message))

    def _dial(self, other: Other) -> None:
        if self.others.get(other.node_id) is other and not self.raylet.stopping:
            link = self.raylet.reactor.dial(other.address, ROLE_RAYLET, self, partial(self._failed, other))
            link.tag = other
            link.on_open = self._opened

    def _failed(self, other: Other, link: Link, reason: str, refused: bool) -> None:
        if self.others.get(other.node_id) is not other:
            self.raylet.reactor.drop(link, "the node is dead")
            return
        other.tries += 1
        self.raylet.reactor.call_later(
            pause_ms(other.tries), lambda: self.raylet.reactor.dial_again(link, other.address)
        )

    def _opened(self, link: Link) -> None:
        """Resends all state, since either side may have lost or missed any of it."""
        other: Other = link.tag
        node_id = other.node_id
        if self.others.get(node_id) is not other:
            link.close("the node is dead")
            return
        other.link, other.tries = link, 0
        other.heard_ms = self.raylet.reactor.now_ms()
        coming = dict.fromkeys(sorted(self.raylet.heirs.coming()), ())
        link.send(NodeHello(self.node_id, {**coming, **self.dividing.leases_at(node_id)}, node_id))
        for worker_id, endpoint in self.raylet.heirs.here().items():
            link.send(OwnerHere(worker_id, endpoint))
        for message in other.recent.again(other.heard_ms):
            link.send(message)
        self.dividing.linked(node_id)
        self.raylet.prefetches.linked(node_id)
        for (asker, worker_id), endpoint in other.doubts.items():
            client = self.raylet.clients.by_id.get(asker)
            if client is not None:
                self.pass_on(other, client, AskLife(worker_id, endpoint))

    def on_closed(self, link: Link, reason: str) -> None:
        other: Other = link.tag
        if other.link is link:
            other.link = None
            self.dividing.lost(other.node_id, dead=False)
            self.raylet.draining.link_lost(other.node_id)
            self._stop_waiting_for(other)
        self.raylet.reactor.call_later(pause_ms(1), partial(self._dial, other))

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        """Handles a peer's reply or report."""
        other: Other = link.tag
        other.heard_ms = self.raylet.reactor.now_ms()
        if self.suspicion.on_heartbeat(other.node_id, other.heard_ms):
            log.info("node %s is reachable again", short(other.node_id))
            self._publish_states()  # before any lease from it is passed on
            self.raylet.leases.on_peer_state(other.node_id, suspect=False)
        if isinstance(message, NodeLoad):
            other.avoidable = message.avoided is not None
            self.dividing.load(other.node_id, message)
            if message.asked:
                self._answered(other.node_id, self._load_questions)
        elif isinstance(message, ClientTold):
            self._told(other, message, payload)
        elif isinstance(message, LeasesOver):
            self.dividing.ended(message.lease_ids)
        elif isinstance(message, ObjectsTaken):
            self.raylet.draining.taken(other.node_id, message)
        elif isinstance(message, OwnerHosted):
            self.raylet.heirs.hosted(message)
        elif isinstance(message, ObjectsFound):
            self._searches.on_answer(other.node_id, message)
        else:
            self.raylet.reactor.drop(link, f"a node answered with an unexpected {type(message).__name__}")

    # --- suspect peers -----------------------------------------------------------------------------------------------

    def _check_peers(self) -> None:
        raylet, suspicion = self.raylet, self.suspicion
        self._checking = bool(self.others) and not raylet.stopping
        if not self._checking:
            return
        raylet.reactor.call_later(suspicion.period_ms, self._check_peers)
        now_ms = raylet.reactor.now_ms()
        sending = raylet.pulls.transfers.take_progress()
        for other in self.others.values():
            if other.address in sending and other.node_id not in suspicion.suspects:
                suspicion.on_heartbeat(other.node_id, now_ms)  # on a slow link a transfer delays the heartbeats
            if other.link is not None:
                other.recent.forget(other.heard_ms - raylet.config.heartbeat_timeout_ms)
            elif self._is_given_up(other.node_id):
                self.dividing.give_up(other.node_id)
        found = suspicion.check(now_ms)
        if found:
            self._publish_states()
        for node_id in found:
            log.warning("node %s is suspect: it gets no new work until its next heartbeat", short(node_id))
            raylet.leases.on_peer_state(node_id, suspect=True)
            self.dividing.view.silence(node_id)
            self.dividing.soon()
            raylet.pulls.transfers.node_died(self.others[node_id].address)
            self._causes_unknown(self.others[node_id])
            self._searches.skip(node_id)
        self.dividing.age(suspicion.period_ms)

    def _is_given_up(self, node_id: bytes) -> bool:
        """Whether the leader would have declared the node dead, had it heard as little of it as this raylet."""
        return self.suspicion.silent_ms(node_id) > self.raylet.config.node_timeout_max_ms

    def reachable(self, node_id: bytes) -> Other | None:
        """The peer, unless it is suspect, dead or unknown."""
        return None if node_id in self.suspicion.suspects else self.others.get(node_id)

    def _publish_states(self) -> None:
        for client in self.raylet.clients.by_id.values():
            self.send_states(client)

    def send_states(self, client: Client) -> None:
        if self.others and client.wants_peer_states:
            client.link.send(PeerStates(tuple(self.suspicion.suspects)))

    def _stop_waiting_for(self, other: Other) -> None:
        """The requests to this peer were lost with its link."""
        self._causes_unknown(other)
        self._no_answers(other.node_id)
        self._searches.skip(other.node_id)

    # --- requests of local clients -----------------------------------------------------------------------------------

    def pass_on(self, other: Other, client: Client, message: Message) -> None:
        """Forwards a local client's message to a peer."""
        if other.link is not None:
            other.link.send(ClientSays(client.worker_id, client.job_id, encode(message)))

    def avoid(self, client: Client, message: AvoidNode) -> None:
        """Forwards an owner's report to the node that it is about."""
        if message.node_id == self.node_id:
            self.raylet.quarantine.begin(message.reason)
        elif message.node_id in self.others and self.others[message.node_id].avoidable:
            self.tell(message.node_id, message)

    def _told(self, other: Other, told: ClientTold, payload: bytes | bytearray) -> None:
        client = self.raylet.clients.by_id.get(told.worker_id)
        message = decode(told.header)
        if type(message) is LogLines and not message.lines and not message.dropped:
            self._answered(other.node_id, self._output_questions)
            return
        if client is None or isinstance(message, LeaseInfeasible):  # demand stays within that node's resources
            return
        if isinstance(message, ObjectsPrefetched):
            self.raylet.prefetches.answered(other.node_id, client, message)
            return
        if isinstance(message, LeaseEnvironmentFailed):
            self.dividing.environment_failed(other.node_id, client, message)
            return
        if isinstance(message, LeaseGranted):
            if not self.dividing.granted(other.node_id, client, message):
                # An unreachable node missed that the class was dropped, and would grant again.
                self.pass_on(other, client, LeaseDemand(message.class_id, 0, last=True))
                self.pass_on(other, client, ReturnLeases((message.lease_id,)))
                return
            self._workers[message.worker_id] = other.node_id
            if len(self._workers) > WORKERS_KNOWN:
                self._workers.popitem(last=False)
        elif type(message) is LogLines:
            host = other.address.rpartition(":")[0]
            if host != self.raylet.info.address.rpartition(":")[0]:
                message.host = host.removeprefix("tcp:")
        elif isinstance(message, DeathCauseKnown):
            other.causes.pop((told.worker_id, message.request), None)
        elif isinstance(message, LifeKnown) and message.word != Word.HERE:
            other.doubts.pop((told.worker_id, message.worker_id), None)
        client.link.send(message, payload)

    def _about_worker(self, here: Callable[[Client, Any], None], client: Client, message: Any) -> None:
        """Routes a request about a worker to the node that runs or ran it."""
        node_id = self._workers.get(message.worker_id)
        other = self.reachable(node_id) if node_id is not None else None
        if node_id is None:
            here(client, message)
        elif not isinstance(message, AskDeathCause):
            self.tell(node_id, ClientSays(client.worker_id, client.job_id, encode(message)))
        elif other is not None and other.link is not None:
            other.causes[client.worker_id, message.request] = message
            self.pass_on(other, client, message)
        else:
            self._cause_unknown(node_id, client, message)

    def _causes_unknown(self, other: Other) -> None:
        """Answers the peer's pending death-cause queries, since tasks wait for them before they fail."""
        while other.causes:
            (worker_id, _), message = other.causes.popitem()
            if worker_id in self.raylet.clients.by_id:
                self._cause_unknown(other.node_id, self.raylet.clients.by_id[worker_id], message)

    def _cause_unknown(self, node_id: bytes, client: Client, message: AskDeathCause) -> None:
        self.dividing.write_off(client.worker_id, message.lease_id)
        why = self.dead.get(node_id, "its node can't be reached")
        cause = DeathCauseRecord(node_id.hex(), worker_id=message.worker_id.hex(), reason=why)
        client.link.send(DeathCauseKnown(message.request, asdict(cause), node_lost=True))

    def _ask_life(self, client: Client, message: AskLife) -> None:
        message.endpoint = self.raylet.heirs.endpoints.get(message.worker_id, message.endpoint)
        node_id = place_of(message.endpoint).node_id or self._workers.get(message.worker_id, b"")
        other = self.others.get(node_id)
        if node_id in self.dead:
            client.link.send(LifeKnown(message.worker_id, Word.GONE, self.dead[node_id]))
        elif other is None:
            self.raylet.vouching.asked(client, message)
        else:
            other.doubts[client.worker_id, message.worker_id] = message.endpoint
            if other.link is not None:
                self.pass_on(other, client, message)
            else:  # its node is not known to be dead
                client.link.send(LifeKnown(message.worker_id, Word.HERE))

    def client_gone(self, client: Client, heir: bool) -> None:
        """A driver or worker of this node is dead."""
        worker_id = client.worker_id
        self.dividing.client_gone(worker_id)
        for other in self.others.values():
            for doubt in [doubt for doubt in other.doubts if doubt[0] == worker_id]:
                del other.doubts[doubt]
            if other.link is not None:
                other.link.send(ClientGone(worker_id, heir))

    # --- queries to all peers ----------------------------------------------------------------------------------------

    def ask_loads(self, done: Callable[[], object], limit_ms: float = ANSWER_MS) -> None:
        """Calls `done` when all peers have processed earlier messages and reported their load, or after `limit_ms`."""
        self._ask_all(self._load_questions, lambda other: other.link.send(AskLoad()), done, limit_ms)

    def last_output(self, driver: Client, done: Callable[[], object]) -> None:
        """Calls `done` when all nodes have sent the output of the driver's workers."""
        leaves = Unregister("the driver leaves")
        self._ask_all(self._output_questions, lambda other: self.pass_on(other, driver, leaves), done, LAST_OUTPUT_MS)

    def _ask_all(
        self, questions: list[_Question], ask: Callable[[Any], None], done: Callable[[], object], limit_ms: float
    ) -> None:
        asked = [other for other in self.others.values() if other.link is not None]
        if not asked:
            done()
            return
        question = _Question({other.node_id for other in asked}, done)
        questions.append(question)
        for other in asked:
            ask(other)

        def late() -> None:
            if question in questions:
                question.done = lambda: None
                if questions is not self._load_questions:  # loads are always answered; keep it to match late replies
                    questions.remove(question)
                done()

        self.raylet.reactor.call_later(limit_ms, late)

    def _no_answers(self, node_id: bytes) -> None:
        """Stops waiting for replies that were lost with the node's link."""
        for questions in (self._load_questions, self._output_questions):
            for _ in range(len(questions)):
                self._answered(node_id, questions)

    @staticmethod
    def _answered(node_id: bytes, questions: list[_Question]) -> None:
        """Matches a reply to the node's oldest unanswered query."""
        for question in questions:
            if node_id in question.waits:
                question.waits.discard(node_id)
                if not question.waits:
                    questions.remove(question)
                    question.done()
                return

    # --- objects -----------------------------------------------------------------------------------------------------

    def find(
        self, object_ids: tuple[bytes, ...], done: Callable[[dict[bytes, Copy], tuple[bytes, ...]], None],
        origins: tuple[bytes, ...] = (),
    ) -> None:  # fmt: skip
        """Looks for copies on all reachable nodes. `done` gets a copy of each object that was found, and the nodes
        that did not answer and may still have one. Those of `origins` count until they are dead."""

        def finished(found: dict[bytes, Copy], answered: set[bytes]) -> None:
            nodes = {x for x in self.others if not self._is_given_up(x)} | {x for x in origins if x not in self.dead}
            done(found, tuple(sorted(nodes - answered - {self.node_id})))

        links = {x: other.link for x, other in self.others.items() if other.link is not None and self.reachable(x)}
        self._searches.start(object_ids, links, finished)


class _Question:
    """A query to all peers."""

    __slots__ = ("done", "waits")

    def __init__(self, waits: set[bytes], done: Callable[[], object]) -> None:
        self.waits = waits
        self.done = done
