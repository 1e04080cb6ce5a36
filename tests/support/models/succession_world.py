"""A cluster of real `NodeSuccession` objects, with models of their links, timers, processes and GCS.

Every queue is a channel of its own, and a random scheduler takes the next event from any that is not held back. Each
owner has one object, in a real `ReferenceTable`. Nodes are judged against `Identity`, the truth about an owner.

The model assumes what the logic alone does not ensure; docs/internals/succession.md lists these as limits:
- `Confirm` waits for every live peer, also for one whose link is broken.
- A node that was declared dead does not replace its named replica.
- A node starts owners, and after a fencing also successors, only once all others know that it has joined.
- A node is asked only about owners that started after it had joined.
- A draining node's host does not die between that node's death and its own claim.
"""

from __future__ import annotations

import itertools
import random
from collections import defaultdict, deque
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import msgspec

from ftray.base.ids import PUT_INDEX
from ftray.base.wire.messages import BecomeSuccessor, SuccessorReady, TransferOwnership, decode, encode
from ftray.base.wire.node_messages import ClientDied, SuccessorStarted
from ftray.base.wire.owner_messages import BorrowerPoll, BorrowerPollAnswer, BorrowersKnown, RecordObjects, RecordsHeld
from ftray.features.succession.logic import effects as e
from ftray.features.succession.logic.node import NodeSuccession
from ftray.features.succession.logic.owners import STARTS_MAX, Start
from ftray.features.succession.logic.phases import DELEGATED, HERE, REMOTE, SERVING, STARTING
from ftray.features.succession.logic.rebuilding import AWAITING_VALUES, REBUILT, Rebuilding
from ftray.features.succession.logic.record_format import (
    ObjectRecord,
    final_record,
    read_records,
    release_own_references,
    repair,
    restore_objects,
)
from ftray.features.succession.logic.records import after_takeover, incarnation_key
from ftray.features.succession.logic.replication import LATE, NONE
from ftray.features.succession.logic.takeover import KEEP_MS, Claim
from ftray.gcs.state.commands import KvDelete, KvPut
from ftray.gcs.state.namespaces import CLAIMS, RECORD_REPLICAS
from ftray.owner.references.objects import INLINE, ObjectTable
from ftray.owner.references.table import ReferenceTable
from property_tests.validators.succession import check_succession

JOBS = (b"job1", b"job2")
NODES_MAX = 4
OWNERS_MAX = 4
EVENTS_MAX = 30_000
"""After so many events without a fault, the cluster counts as never coming to rest."""
ALIVE = "alive"
DRAINING = "draining"
DEAD = "dead"
HELLO = "hello"
CLOSED = "closed"


def name(some_id):
    return some_id.rstrip(b".").decode()


@dataclass(eq=False)
class Identity:
    """One owner id, across its processes."""

    worker_id: bytes
    job_id: bytes
    origin: Node
    witnesses: dict[bytes, int]
    """The members when it started, and their incarnations."""
    home: Node | None
    """The node that answers for it. None from that node's death until another has taken over."""
    guards: set[bytes] = field(default_factory=set)
    """The nodes that may be named as its record replica. Empty while its records are not known to be held."""
    holds: set[bytes] = field(default_factory=set)
    """The owners whose objects it borrows."""
    out_of_contact: set[Node] = field(default_factory=set)
    lost_home: Node | None = None
    claimant: tuple[bytes, int] | None = None
    """The node that has won a claim to take it over, with its incarnation, until it has begun to."""
    is_shared: bool = False
    has_served: bool = True
    """It has had a ready process on its home."""
    job_ended: bool = False
    failures: int = 0
    may_end: bool = False
    """The documented rules allow its loss. It still never has two successors."""

    @property
    def object_id(self):
        return self.worker_id + PUT_INDEX


class Process:
    def __init__(self, node, identity, original):
        self.node = node
        self.identity = identity
        self.worker_id = identity.worker_id
        self.original = original
        self.table = ReferenceTable(self.worker_id)
        self.states = ObjectTable(self.table.entries)
        self.rebuilding = Rebuilding(self.table, self.states, False, False)
        self.inbox = deque()
        self.outbox = deque()
        self.generation = self.version = 0
        self.connected = self.ready = original
        self.stopped = self.ended = self.killed = False

    def __repr__(self):
        return f"{name(self.worker_id)} on {self.node}"

    @property
    def runs(self):
        return self.ready and not self.ended and not self.stopped

    def record(self):
        self.version += 1
        record = msgspec.msgpack.encode(ObjectRecord(INLINE.value, b"%d" % self.version))
        self.outbox.append(RecordObjects(self.version, {self.identity.object_id: record}, 1, reset=self.version == 1))

    def restore(self, message, payload):
        records = read_records(payload)
        if message.crashed:
            repair(records, self.worker_id, False, 0)
        restore_objects(self.table, self.states, records)
        self.rebuilding = Rebuilding(self.table, self.states, message.crashed, message.killed)
        self.generation = message.generation
        self.ready = True
        self.record()
        self.outbox.append(SuccessorReady())

    def exit(self, job_ended):
        if self.rebuilding.phase is REBUILT:  # else its records serve the next successor
            release_own_references(self.table, {})
            if borrowers := tuple(sorted(self.table.borrowers())):
                records = {x: msgspec.msgpack.encode(final_record(entry)) for x, entry in self.table.entries.items()}
                payload = msgspec.msgpack.encode(records)
                self.outbox.append((TransferOwnership(borrowers), payload, job_ended))
            else:
                self.outbox.append(RecordObjects(0, {}, 0, reset=True))
        self.end()

    def end(self):
        self.ended = True
        self.inbox.clear()
        if self.connected:
            self.outbox.append(CLOSED)


class Link:
    """The successive connections that one node opens to another."""

    def __init__(self, source, target):
        self.source = source
        self.target = target
        self.number = 0
        """That of the connection which the source believes to be open."""
        self.broken = False
        self.out = deque()
        self.back = deque()
        self.undelivered = []

    @property
    def is_welcome(self):
        source = self.source
        target = self.target
        is_current = source.alive.get(target.node_id) == target.incarnation
        return is_current and target.running and target.accepts(source.node_id, source.incarnation, target.incarnation)

    def send(self, message, payload=b""):
        if self.number and not self.broken:
            self.out.append((self.number, message, payload))

    def cut(self, surviving=0):
        """So many messages that are on their way still arrive."""
        self.broken = bool(self.number)
        self.back.clear()
        while len(self.out) > surviving:
            self.out.pop()


@dataclass(eq=False)
class Barrier:
    """The load query with which the shell carries out `Confirm`."""

    confirm: e.Confirm
    waiting: set[bytes]


class Once(NamedTuple):
    number: int
    message: object


class Node:
    """Implements `NodeView`, and does the work of `succession/node/service.py`."""

    def __init__(self, world, node_id):
        self.world = world
        self.node_id = node_id
        self.logic = NodeSuccession(self)
        self.owners = self.logic.owners
        self.incarnation = 1
        self.running = True
        self.draining = False
        self.seen = 0
        """How much of the GCS's log of nodes it has read."""
        self.alive = {}
        self.dead = set()
        self.leaving = set()
        self.suspects = set()
        self.acquainted = set()
        self.links = {}
        self.inbound = {}
        self.procs = {}
        self.requests = deque()
        self.replies = deque()
        self.when_decided = deque()
        self.timers = []
        self.expiries = []
        self.probe_timers = deque()
        self.barriers = []

    def __repr__(self):
        return name(self.node_id)

    @property
    def is_listed(self):
        return self.world.listed.get(self.node_id) == self.incarnation

    def delegate_of(self, worker_id):
        return owner.delegate if (owner := self.owners.by_id.get(worker_id)) is not None else b""

    # --- NodeView ---

    def is_draining(self):
        return self.draining

    def is_stopping(self):
        return False

    def processes(self):
        return {x: each.identity.job_id for x, each in self.procs.items() if each.connected}

    def is_connected(self, worker_id):
        return worker_id in self.procs and self.procs[worker_id].connected

    def has_process(self, worker_id):
        return worker_id in self.procs

    def is_left_over(self, worker_id):
        return False

    def endpoint_for(self, worker_id):
        return f"{self}/{name(worker_id)}"

    def peers(self):
        return self.alive

    def incarnation_of(self, node_id):
        return self.alive[node_id]

    def is_linked(self, node_id):
        return node_id in self.alive and self.links[node_id].number > 0

    def is_suspect(self, node_id):
        return node_id in self.suspects

    def knows_us(self, node_id):
        return node_id in self.acquainted

    def stays(self, node_id):
        return node_id not in self.leaving

    def best_host(self, is_eligible):
        usable = (x for x in self.alive if self.is_linked(x) and not self.is_suspect(x) and self.stays(x))
        return min(filter(is_eligible, usable), key=lambda x: (self.is_exposed(x), x < self.node_id, x), default=b"")

    def is_exposed(self, replica):
        return self.stable not in (None, self.node_id, replica)

    def stable_peer(self, is_avoided):
        stable = self.stable
        return stable if stable in self.alive and not self.is_suspect(stable) and not is_avoided(stable) else b""

    @property
    def stable(self):
        return self.world.stable

    # --- effects ---

    def handle(self, event, *args):
        result = event(*args)
        while (effect := self.logic.take_effect()) is not None or (self.when_decided and not self.logic.undecided):
            if effect is None:
                self.when_decided.popleft()()
            else:
                self.world.trace.append((self, effect))
                self.carry_out(effect)
        check_succession(self.logic)
        return result

    def carry_out(self, effect):
        match effect:
            case e.After(_, partial(func=method) as event) if method == self.owners.probes._on_late:
                self.probe_timers.append(event)
            case e.After(delay_ms, event):
                (self.expiries if delay_ms == KEEP_MS else self.timers).append(event)
            case e.Send(node_id, message, payload) if node_id in self.alive:
                self.links[node_id].send(encode(message), payload)
            case e.Deliver(node_id, message) if node_id in self.alive:
                self.links[node_id].undelivered.append(once := Once(next(self.world.numbers), encode(message)))
                self.links[node_id].send(once)
            case e.Reply(node_id, message):
                self.reply(node_id, encode(message))
            case e.Broadcast(message):
                self.broadcast(message)
            case e.ToProcess(worker_id, message) if self.is_connected(worker_id):
                process = self.procs[worker_id]
                self.world.judge_message(process, message)
                if not process.ended:
                    process.inbox.append(message)
            case e.Commit() | e.Read() | e.ReadIncarnation():
                self.requests.append(effect)
            case e.Fork(worker_id):
                assert worker_id not in self.procs
                self.procs[worker_id] = Process(self, self.world.identities[worker_id], original=False)
            case e.Confirm():
                self.barriers.append(barrier := Barrier(effect, set(self.alive)))
                for node_id in self.alive:
                    self.links[node_id].send(barrier)
                self.confirm()
            case e.Disown(worker_id) if worker_id in self.procs and not self.is_connected(worker_id):
                self.procs[worker_id].end()
            case e.GiveUp(worker_id):
                self.declare_dead(worker_id)

    def reply(self, node_id, message):
        link = self.world.nodes[node_id].links.get(self.node_id)
        if link is not None and not link.broken and self.inbound.get(node_id) == link.number:
            link.back.append(message)

    def broadcast(self, message):
        for node_id in self.alive:
            self.links[node_id].send(encode(message))

    def confirm(self):
        for barrier in [x for x in self.barriers if not x.waiting]:
            self.barriers.remove(barrier)
            if self.owners.may_confirm(barrier.confirm):
                self.reply(
                    barrier.confirm.requester,
                    encode(SuccessorStarted(barrier.confirm.worker_id, barrier.confirm.moves)),
                )

    def declare_dead(self, worker_id):
        self.world.judge_death(self, worker_id)
        self.broadcast(ClientDied(worker_id))

    # --- links ---

    def open(self, link):
        link.number = next(self.world.numbers)
        greeting = [encode(self.owners.announcement(x)) for x in self.owners.announced()]
        barriers = [x for x in self.barriers if link.target.node_id in x.waiting]
        link.send(HELLO, (self.incarnation, self.alive[link.target.node_id]))
        for message in (*greeting, *link.undelivered, *barriers):
            link.send(message)
        self.handle(self.logic.on_connected, link.target.node_id)

    def notice_break(self, link):
        link.number = 0
        link.broken = False
        self.handle(self.logic.records.on_link_changed, link.target.node_id)

    def close_inbound(self, node_id):
        link = self.world.nodes[node_id].links.get(self.node_id)
        if link is not None and self.inbound.pop(node_id, None) == link.number:
            link.cut()

    def accepts(self, sender, incarnation, expected):
        """As `PeerServer._on_hello`."""
        is_known = self.alive.get(sender, incarnation) == incarnation
        return is_known and sender not in self.dead and expected >= self.incarnation

    def receive(self, link):
        (number, message, payload), sender = link.out.popleft(), link.source.node_id
        if message is HELLO and not self.accepts(sender, *payload):
            link.broken = link.broken or link.number == number
        elif message is HELLO:
            self.acquainted.add(sender)
            self.inbound[sender] = number
            self.handle(self.logic.on_hello, sender)
        elif self.inbound.get(sender) != number:
            return
        elif isinstance(message, Barrier):
            self.reply(sender, message)
        elif not isinstance(message, Once):
            self.on_message(sender, decode(message), payload)
        elif message in link.undelivered:
            link.undelivered.remove(message)
            self.on_message(sender, decode(message.message), b"")

    def receive_reply(self, link):
        message = link.back.popleft()
        if isinstance(message, Barrier):
            message.waiting.discard(link.target.node_id)
            self.confirm()
        else:
            self.on_message(link.target.node_id, decode(message), b"")

    def on_message(self, sender, message, payload):
        self.world.trace.append((self, f"from {name(sender)}", message))
        if isinstance(message, ClientDied):
            self.handle(self.when_decided.append, partial(self.release_owner, message.worker_id, sender))
        else:
            self.handle(self.logic.on_message, sender, message, payload)

    def release_owner(self, worker_id, sender):
        if not self.is_connected(worker_id) and not self.owners.has_moved(worker_id, sender):
            self.world.judge_report(self, worker_id)
            self.owners.on_reported_dead(worker_id)

    # --- the GCS ---

    def learn(self):
        node_id, incarnation, state = self.world.log[self.seen]
        self.seen += 1
        self.world.trace.append((self, "learns", name(node_id), incarnation, state))
        if state is DRAINING:
            self.leaving.add(node_id)
        if node_id == self.node_id:
            if state is ALIVE:
                self.logic.records.incarnation = incarnation
            elif state is DEAD:
                self.on_fenced()
        elif state is ALIVE:
            self.alive[node_id] = incarnation
            self.dead.discard(node_id)
            self.links.setdefault(node_id, Link(self, self.world.nodes[node_id]))
            self.handle(self.logic.on_node_joined, node_id)
        elif state is DEAD:
            self.on_node_death(node_id, incarnation)
        self.handle(self.logic.records.review)

    def on_node_death(self, node_id, incarnation):
        self.dead.add(node_id)
        self.acquainted.discard(node_id)
        self.suspects.discard(node_id)
        self.close_inbound(node_id)
        if self.alive.pop(node_id, None) is None:
            self.handle(self.logic.on_earlier_death, node_id, incarnation)
            return
        link = self.links[node_id]
        link.number = 0
        link.broken = False
        link.undelivered = []
        link.back.clear()
        self.handle(self.logic.on_node_death, node_id, incarnation)
        for barrier in self.barriers:
            barrier.waiting.discard(node_id)
        self.confirm()

    def on_fenced(self):
        if self.draining:
            self.world.stop(self)
            return
        self.handle(self.logic.on_fenced, self.incarnation)
        for process in self.procs.values():
            process.end()
            process.outbox.clear()
            if process.connected:
                self.on_closed(process)
        for node_id in list(self.inbound):
            self.close_inbound(node_id)
        self.incarnation += 1
        for link in [x for x in self.links.values() if x.number]:
            link.cut(len(link.out))
            self.notice_break(link)
        self.requests.append(ALIVE)

    def ask_gcs(self, refused=False):
        request = self.requests.popleft()
        table = self.world.kv
        if request is ALIVE:
            self.world.list_node(self)
        elif isinstance(request, e.Read):
            value = table.get((request.namespace, request.key))
            self.replies.append(request.on_error if refused else partial(request.then, value))
        elif isinstance(request, e.ReadIncarnation):
            listed = self.incarnation if self.is_listed else 0
            self.replies.append(request.on_error if refused else partial(request.then, listed))
        else:
            self.replies.append(partial(request.then, not refused and self.world.apply(request.command)))

    # --- its processes ---

    def read_from(self, process):
        worker_id = process.worker_id
        job_id = process.identity.job_id
        message = process.outbox.popleft()
        self.world.trace.append((process, "sends", message))
        match message:
            case RecordObjects():
                self.handle(self.logic.records.on_record, worker_id, job_id, process.generation, message)
            case SuccessorReady():
                process.identity.failures = 0
                self.handle(self.logic.on_successor_ready, worker_id, self.endpoint_for(worker_id))
            case BorrowerPollAnswer():
                self.handle(self.logic.local_polls.on_process_answer, worker_id, message)
            case (transfer, payload, job_ended):
                start = Start(payload, process.generation, False, False, job_id)
                self.handle(self.owners.on_exit, worker_id, start, transfer, job_ended)
            case _:
                self.on_closed(process)

    def on_registered(self, process):
        process.connected = True
        start = self.owners.start_of(process.worker_id)
        process.inbox.append((BecomeSuccessor(start.generation, start.crashed, start.killed), start.payload))

    def on_closed(self, process):
        process.connected = False
        process.identity.failures += self.owners.phase_of(process.worker_id) is STARTING
        if not self.handle(self.logic.on_process_gone, process.worker_id, process.killed):
            self.declare_dead(process.worker_id)

    def reap(self, process):
        del self.procs[process.worker_id]
        process.identity.failures += self.owners.phase_of(process.worker_id) is STARTING
        self.handle(self.owners.on_reaped, process.worker_id)

    def fire(self):
        self.handle(self.timers.pop(self.world.random.randrange(len(self.timers))))


class World:
    def __init__(self, nodes, seed=0):
        self.random = random.Random(seed)
        self.numbers = itertools.count(1)
        self.nodes = {}
        self.identities = {}
        self.listed = {}
        self.kv = {}
        self.log = []
        self.held = set()
        """The channels that are held back."""
        self.speeds = defaultdict(lambda: self.random.choice((1, 1, 1, 0.1, 0.01)))
        self.trace = deque(maxlen=400)
        for _ in range(nodes):
            self.join()
        self.run()

    # --- the GCS ---

    def list_node(self, node):
        self.listed[node.node_id] = node.incarnation
        self.log.append((node.node_id, node.incarnation, ALIVE))

    def declare_dead(self, node):
        self.trace.append((node, "is declared dead"))
        self.log.append((node.node_id, self.listed.pop(node.node_id), DEAD))
        self.on_loss(node)

    def apply(self, command):
        if isinstance(command, KvPut):
            key = command.namespace, command.key
            if key in self.kv and not command.overwrite:
                return False
            self.kv[key] = command.value
            if command.namespace == CLAIMS:
                claim = msgspec.msgpack.decode(command.value, type=Claim)
                for worker_id, moves in claim.moves.items():
                    if moves == after_takeover(moves - 1):
                        self.identities[worker_id].claimant = claim.node_id, claim.incarnation
        elif isinstance(command, KvDelete):
            self.kv.pop((command.namespace, command.key), None)
        return True

    # --- what users and faults do ---

    stable = None
    """The node to which the others move their records, if any."""

    def members(self):
        return [x for x in self.nodes.values() if x.running and x.is_listed]

    def processes(self):
        return [x for node in self.nodes.values() if node.running for x in node.procs.values() if not x.ended]

    def join(self):
        """The new node reads the present table, not its history."""
        node_id = (b"%c%d" % (self.random.choice(b"abcdef"), len(self.nodes))).ljust(16, b".")
        node = self.nodes[node_id] = Node(self, node_id)
        self.list_node(node)
        latest = {x: position for position, (x, _, state) in enumerate(self.log) if state is not DRAINING}
        for position, (x, _, state) in enumerate(self.log):
            if position == latest[x] or state is DRAINING:
                node.seen = position
                node.learn()
        return node

    def is_known(self, node):
        return all(x is node or x.alive.get(node.node_id) == node.incarnation for x in self.members())

    def start(self, node, job_id=JOBS[0]):
        worker_id = (b"w%d" % len(self.identities)).ljust(16, b".")
        identity = self.identities[worker_id] = Identity(worker_id, job_id, node, dict(self.listed), node)
        process = node.procs[worker_id] = Process(node, identity, original=True)
        process.states.resolve(identity.object_id, process.table.add_owned(identity.object_id), b"value")
        return process

    def serving(self, worker_id):
        """The process that others reach under this id."""
        found = (node.procs.get(worker_id) for node in self.members())
        return next((x for x in found if x is not None and x.ready and not x.ended), None)

    def holders(self, worker_id):
        return [x for x in self.identities.values() if worker_id in x.holds and not x.may_end]

    def borrow(self, borrower, owner):
        """The reference comes from the original owner, or from a borrower, which holds it until this is done."""
        if owner.identity.is_shared and (owner.original or self.holders(owner.worker_id)):
            if owner.table.borrower_added(owner.identity.object_id, borrower.worker_id):
                borrower.identity.holds.add(owner.worker_id)

    def release(self, borrower, owner):
        borrower.identity.holds.discard(owner.worker_id)
        owner.table.borrower_removed(owner.identity.object_id, borrower.worker_id)

    def exit(self, process, job_ended=False):
        process.identity.job_ended = job_ended
        process.exit(job_ended)
        if process.rebuilding.phase is REBUILT and not process.table.borrowers():
            self.judge_release(process)
            process.identity.may_end = True

    def crash(self, process, killed=False):
        process.killed = killed
        process.identity.may_end |= killed or (process.original and not process.version)
        process.end()

    def drain(self, node):
        node.draining = True
        self.log.append((node.node_id, node.incarnation, DRAINING))

    def stop(self, node):
        self.trace.append((node, "stops"))
        node.running = False
        for link in node.links.values():
            link.cut(self.random.randint(0, len(link.out)))
        for other in self.nodes.values():
            if node.node_id in other.links:
                other.links[node.node_id].cut()
        self.on_loss(node)

    def suspect(self, node, node_id, suspect=True):
        (node.suspects.add if suspect else node.suspects.discard)(node_id)
        node.handle(node.logic.records.review)

    # --- the scheduler ---

    def events(self):
        """What can happen next, by channel."""
        for node in self.nodes.values():
            own = node.node_id
            for other, link in node.links.items():
                if link.out and link.target.running:
                    yield ("link", own, other), link.target.receive, link
                if not node.running:
                    continue
                if link.back:
                    yield ("link", own, other), node.receive_reply, link
                elif link.broken:
                    yield ("link", own, other), node.notice_break, link
                elif not link.number and link.is_welcome:
                    yield ("link", own, other), node.open, link
            if node.running:
                yield from self.events_of(node)
            elif own in self.listed:
                yield ("timeout", own), self.declare_dead, node

    def events_of(self, node):
        own = node.node_id
        if node.seen < len(self.log):
            yield ("watch", own), Node.learn, node
        if node.requests:
            yield ("gcs", own), Node.ask_gcs, node
        if node.replies:
            yield ("gcs", own), lambda node: node.handle(node.replies.popleft()), node
        if node.timers:
            yield ("timers", own), Node.fire, node
        if node.probe_timers:
            yield ("probes", own), lambda node: node.handle(node.probe_timers.popleft()), node
        for process in node.procs.values():
            if process.outbox:
                yield None, node.read_from, process
            elif process.ended:
                yield ("workers", own), node.reap, process
            if process.ended or process.stopped:
                continue
            if not process.connected:
                if node.incarnation == 1 or self.is_known(node):
                    yield ("workers", own), node.on_registered, process
            elif process.inbox and not self.is_blocked(process):
                yield None, self.read_inbox, process
            if node.draining and process.ready and any(map(node.stays, node.alive)):
                yield ("drain", own), self.exit, process
        if node.draining and not (node.procs or node.owners.pending() or node.logic.replica.count_needed()):
            yield ("drain", own), self.stop, node

    def run(self, count=None, until=lambda: False):
        """Runs so many events, or all."""
        for number in range(EVENTS_MAX if count is None else count):
            events = [x for x in self.events() if x[0] not in self.held]
            if not events or number % 64 == 63:
                for node in (x for x in self.nodes.values() if x.running):
                    node.handle(node.logic.records.review)  # as at each check of its peers
                events = [x for x in self.events() if x[0] not in self.held]
            if not events or until():
                return
            _, event, argument = self.random.choices(events, [self.speeds[x[0]] if x[0] else 1 for x in events])[0]
            event(argument)
            self.judge()
        assert count is not None, "the cluster does not come to rest"

    def is_blocked(self, process):
        """Whether its next message is a borrower poll that has to wait for an owner's acknowledgement."""
        if not isinstance(process.inbox[0], BorrowerPoll):
            return False
        awaited = (x for x in process.inbox[0].owners if x in process.identity.holds and not self.identities[x].may_end)
        return any((owner := self.serving(x)) is None or owner.stopped for x in awaited)

    def read_inbox(self, process):
        match process.inbox.popleft():
            case RecordsHeld():
                process.identity.is_shared = True
            case BorrowerPoll(number, owners):
                for worker_id in owners:
                    if worker_id in process.identity.holds and (owner := self.serving(worker_id)) is not None:
                        owner.table.borrower_added(owner.identity.object_id, process.worker_id)
                process.outbox.append(BorrowerPollAnswer(number))
            case BorrowersKnown(only_in_job):
                process.rebuilding.on_answers(only_in_job)
                if process.rebuilding.finish(lambda: None) and process.identity.object_id not in process.table.entries:
                    self.judge_release(process)
                    self.exit(process)
            case (message, payload):
                process.restore(message, payload)

    # --- the properties ---

    def on_loss(self, node):
        """Allows the loss in docs/reference/recovery.md: an owner's node dies while no other has its records."""
        for each in self.identities.values():
            if node.node_id in each.guards:
                each.guards = set()
            if each.home is node:
                requesters = (x for x in self.members() if x.delegate_of(each.worker_id) == node.node_id)
                each.home = None if each.has_served else next(requesters, None)
                each.lost_home = node
            each.may_end |= each.home is None and not each.guards
            for other in self.nodes.values():  # a requester and its replica both die, before the replica's claim
                if other.delegate_of(each.worker_id) == node.node_id and not other.is_listed:
                    each.may_end |= (CLAIMS, incarnation_key(other.node_id, other.incarnation)) not in self.kv

    def note_lost_contact(self, identity):
        """Also allowed: a draining node loses contact with the node that it has asked, and then dies."""
        for node in self.nodes.values():
            if identity.worker_id in node.owners.by_id and (delegate := node.delegate_of(identity.worker_id)):
                if not node.is_linked(delegate) or node.is_suspect(delegate):
                    identity.out_of_contact.add(node)
                identity.may_end |= node in identity.out_of_contact and not (node.running and node.is_listed)

    def judge(self):
        members = self.members()
        knowing_of_deaths = [x for x in members if x.dead]
        for worker_id, each in self.identities.items():
            involved = [x for x in members if worker_id in x.owners.by_id or worker_id in x.procs]
            hosts = [x for x in involved if x.owners.phase_of(worker_id) in HERE or x.is_connected(worker_id)]
            running = [x for x in hosts if x.owners.phase_of(worker_id) in (STARTING, SERVING)]
            assert len(running) <= 1, f"{name(worker_id)} has two successors: on {running}"
            if each.may_end:
                continue
            if each.claimant is not None and any(x.node_id == each.claimant[0] for x in hosts):
                each.claimant = None
            if each.claimant is not None and self.listed.get(each.claimant[0]) != each.claimant[1] and not hosts:
                each.may_end = True  # its node and that node's replica have both died
            if hosts and each.home not in hosts:
                each.home = hosts[0]
                each.guards = set()
                each.has_served = False
            if each.home is not None and not hosts and each.home.owners.phase_of(worker_id) is REMOTE:
                # it has gone to a replica that was already declared dead
                each.home = None
                each.guards = set()
            if each.home is not None:
                each.has_served |= each.home.owners.phase_of(worker_id) is SERVING
            self.update_guards(each)
            self.note_lost_contact(each)
            for node in knowing_of_deaths:
                if each.witnesses.get(node.node_id) == node.incarnation and self.seems_dead(node, each):
                    self.judge_report(node, worker_id)

    def update_guards(self, identity):
        """The node that has its records may run on after it was declared dead."""
        worker_id = identity.worker_id
        home = identity.home
        for node in self.nodes.values():
            records = node.logic.records
            if not node.running or worker_id not in records.own or (home is not None and node is not home):
                continue
            if records.phase is NONE:  # the only other nodes are draining
                identity.guards = set()
            elif node is home and records.is_protected and self.is_reachable(node, records.replica):
                if node.owners.phase_of(worker_id) is not DELEGATED:
                    identity.guards = {records.replica}
            elif identity.guards:
                identity.guards = identity.guards | {records.replica}
                if not self.is_member(node, records.replica):
                    identity.guards = set()
        identity.may_end |= home is None and not identity.guards

    def is_member(self, node, node_id):
        """Whether the node's idea of a peer is true."""
        return self.nodes[node_id].running and self.listed.get(node_id, 0) == node.alive.get(node_id)

    def is_reachable(self, node, node_id):
        return self.is_member(node, node_id) and node.is_linked(node_id) and not node.links[node_id].broken

    def seems_dead(self, node, identity):
        """As `ClientRelay._check_liveness`, for a reference that names the original process."""
        owner = node.owners.by_id.get(identity.worker_id)
        node_id = owner.node_id if owner is not None and owner.endpoint else identity.origin.node_id
        return node_id in node.dead and not node.logic.undecided and not node.owners.is_pending(identity.worker_id)

    def judge_report(self, node, worker_id):
        assert self.identities[worker_id].may_end or not node.is_listed, f"{node} reports {name(worker_id)} dead"

    def judge_death(self, node, worker_id):
        """A node gives one of its own owners no successor."""
        each = self.identities[worker_id]
        unneeded = each.job_ended and all(x.job_ended for x in self.holders(worker_id))
        nowhere = node.draining and not any(map(node.stays, node.alive))
        replica_died = node.incarnation > 1 and each.lost_home is not None and node not in (each.lost_home, each.home)
        each.may_end |= unneeded or nowhere or (replica_died and not each.has_served) or each.failures >= STARTS_MAX
        if node.is_listed:
            self.judge_report(node, worker_id)

    def judge_release(self, process):
        identity = process.identity
        if process.node.is_listed and not identity.may_end:
            assert not self.holders(process.worker_id), f"{process} has freed an object that is held"

    def judge_message(self, process, message):
        node = process.node
        identity = process.identity
        if not node.is_listed or identity.may_end or process.ended:
            return
        if isinstance(message, BorrowersKnown):
            for each in self.holders(process.worker_id):
                has_values = each.job_id == identity.job_id and getattr(self.serving(each.worker_id), "original", False)
                if has_values or not message.only_in_job:
                    registered = each.worker_id in process.table.borrowers()
                    assert registered, f"the borrower poll of {process} has missed {name(each.worker_id)}"
        elif isinstance(message, RecordsHeld):
            records = node.logic.records
            key = incarnation_key(node.node_id, node.incarnation)
            if records.phase in (NONE, LATE) or node.is_suspect(records.replica):
                return
            if self.is_reachable(node, records.replica):
                named = self.nodes.get(self.kv.get((RECORD_REPLICAS, key)))
                copy = named and named.logic.replica.by_node.get(key, {}).get(process.worker_id)
                assert copy, f"{process} is answered before a named replica has its records"
                record = msgspec.msgpack.decode(copy.items[identity.object_id], type=ObjectRecord)
                assert int(record.value) >= message.number, f"{process} is answered before its records are held"

    def heal(self):
        self.held.clear()
        for process in self.processes():
            if process.node.draining and not process.ready:  # its requester would poll for another replica for ever
                process.stopped = False
        for node in self.nodes.values():
            for node_id in sorted(node.suspects) if node.running else ():
                self.suspect(node, node_id, False)
        self.run()
        if all(x.draining for x in self.members()):
            self.join()
            self.run()

    def settle(self):
        """Faults stop. Nothing may stay pending, and each owner that may not end has one process."""
        self.heal()
        silent = {x.identity.job_id for x in self.processes() if x.stopped or x.inbox}
        for process in self.processes():
            if process.identity.job_id not in silent:
                assert process.rebuilding.phase is not AWAITING_VALUES, f"another job delays the readers of {process}"
            process.stopped = False
        self.heal()
        for node in self.members():
            logic = node.logic
            left = node.owners.pending() or logic.undecided or logic.borrower_polls.polls or logic.local_polls.questions
            assert not left, f"{node} still waits for {left}"
            assert not node.draining, f"{node} cannot leave"
            if logic.records.own and node.best_host(bool):
                assert logic.records.is_protected, f"{node} has no named replica"
        for worker_id, each in self.identities.items():
            if (process := self.serving(worker_id)) is None:
                assert each.may_end, f"{name(worker_id)} has no successor"
            else:
                assert process.rebuilding.phase is REBUILT, f"the borrower poll of {process} has not ended"
            if process is not None and not each.may_end and process.node is not each.origin:
                endpoint = process.node.endpoint_for(worker_id)
                unaware = [x for x in self.members() if x.owners.endpoint_of(worker_id) != endpoint]
                assert not unaware, f"{unaware} do not know of {process}"
        for node in self.members():
            while node.expiries:
                node.handle(node.expiries.pop())
        self.run()


# --- random steps ---


def act(world, action, seed):
    """Does one of `ACTIONS`, if it is possible, and then runs some events."""
    world.random.seed(seed)
    pick = world.random.choice
    members = world.members()
    processes = world.processes()
    running = [x for x in processes if x.runs]
    reachable = [x for x in running if x.node.is_listed]
    busy = [x for x in members if any(each.phase in HERE for each in x.owners.by_id.values())]
    node = pick(members + 3 * busy or [None])
    process = pick(processes or [None])
    world.trace.append((action.upper(), node, process))
    match action:
        case "start" if node and not node.draining and world.is_known(node) and len(processes) < OWNERS_MAX:
            process = world.start(node, pick(JOBS))
            if world.random.random() < 0.8:
                process.record()
        case "record" if running:
            pick(running).record()
        case "borrow" | "release" if len(reachable) > 1:
            (world.borrow if action == "borrow" else world.release)(*world.random.sample(reachable, 2))
        case "exit" | "end job" if running:
            world.exit(pick(running), action == "end job")
        case "crash" | "kill" if process:
            world.crash(process, action == "kill")
        case "fail starts":
            for _ in range(pick((1, STARTS_MAX)) * 12):
                for each in world.processes():
                    if not each.ready:
                        world.crash(each)
                world.run(1)
        case "stop or resume" if process:
            process.stopped = not process.stopped
        case "join" if len(members) < NODES_MAX:
            world.join()
        case "drain" if node and not node.draining and any(map(node.stays, node.alive)):
            world.drain(node)
        case "kill node" if len(members) > 1:
            world.stop(node)
        case "fence" if len(members) > 1:
            world.declare_dead(node)
        case "break link" if node and node.alive:
            link = node.links[pick(sorted(node.alive))]
            link.cut(world.random.randint(0, len(link.out)))
        case "hold link" if node and node.alive:
            world.held ^= {("link", node.node_id, pick(sorted(node.alive)))}
        case "hold node" if node:
            world.held ^= {(pick(("watch", "gcs", "timers", "workers", "drain", "timeout")), node.node_id)}
        case "suspect" if node and node.alive:
            world.suspect(node, other := pick(sorted(node.alive)), other not in node.suspects)
        case "refuse" if asking := [x for x in members if x.requests and x.requests[0] is not ALIVE]:
            pick(asking).ask_gcs(refused=True)
        case "ask" if node and node.dead:
            node.handle(node.logic.takeovers.ask_about, pick(sorted(node.dead)))
        case "heal":
            world.heal()
    world.judge()
    world.run(world.random.randrange(pick((5, 30, 100))))


ACTIONS = (
    "start", "start", "record", "borrow", "borrow", "release", "exit", "end job", "crash", "crash", "crash", "kill",
    "fail starts", "stop or resume", "join", "join", "drain", "drain", "kill node", "fence", "break link", "break link",
    "hold link", "hold node", "suspect", "refuse", "ask", "heal",
)  # fmt: skip


def busy_world(seed):
    """Three or four nodes, and owners that borrow from each other."""
    world = World(3 + seed % 2, seed)
    processes = [world.start(world.random.choice(world.members()), world.random.choice(JOBS)) for _ in range(3)]
    for process in processes:
        process.record()
    world.run()
    for pair in itertools.permutations(processes, 2):
        if world.random.random() < 0.7:
            world.borrow(*pair)
    return world


def chase(world, seed, steps=14):
    """One run whose faults follow the owners from node to node, and come just after a successor changes its phase."""
    chooser = world.random
    chooser.seed(seed)

    def phases():
        return [x.owners.phase_of(worker_id) for x in world.nodes.values() for worker_id in world.identities]

    def run_until_a_change():
        before = phases()
        world.run(60, until=lambda: phases() != before)

    for _ in range(steps):
        members = world.members()
        if len([x for x in members if not x.draining]) < 3 and len(members) <= NODES_MAX:
            world.join()
        homes = [x.home for x in world.identities.values() if x.home in members and not x.may_end]
        node = chooser.choice(3 * homes + members)
        kind = chooser.randrange(10)
        world.trace.append((f"FAULT {kind}", node))
        if kind < 3 and not node.draining and any(map(node.stays, node.alive)):
            world.drain(node)
        elif kind in (3, 4, 5) and len(members) > 1:
            (world.stop if kind == 5 else world.declare_dead)(node)
        elif kind > 5:
            act(world, chooser.choice(("hold node", "hold link", "break link", "crash", "suspect")), chooser.random())
        world.judge()
        for _ in range(chooser.choice((1, 2, 4, 8, 16))):
            run_until_a_change()
        world.run(chooser.randrange(10))
        if all(x.may_end for x in world.identities.values()):
            break
    world.settle()


def explore(world, seed, steps=16):
    """One run without hypothesis. It draws from a subset of the actions, so that rare sequences become likely."""
    chooser = random.Random(seed)
    actions = chooser.sample(ACTIONS, chooser.randint(5, 16))
    if seed % 3:
        actions = [*actions[:5], "drain", "drain", "join", "fence", "break link", "crash", "hold link"]
    for _ in range(steps):
        act(world, chooser.choice(actions), chooser.getrandbits(32))
    world.settle()
