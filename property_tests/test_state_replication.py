"""Writers and readers of one durable actor's state against real state replicas, without a cluster.

Each direction of a link is a queue, and so are each client's requests to the GCS and their answers. Any queue may be
served next. Old incarnations run on until they are fenced. A state is a string of bytes to which each commit adds a
different one, so one state includes another's commits if it starts with it. No replica has a disk.
"""

from __future__ import annotations

import itertools
import random
from collections import deque
from functools import partial
from types import SimpleNamespace

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule
from support.plugins.hypothesis_profiles import sequences

from ftray.base.wire.state_replica_messages import ReplicaCandidates, StateAck, StatePart
from ftray.features.durable.node.replica import StateReplica
from ftray.features.durable.replication import client as c
from ftray.features.durable.replication.choice import Failure
from ftray.features.durable.replication.copies import is_current, is_obsolete
from ftray.features.durable.replication.reader import StateReader
from ftray.features.durable.replication.writer import StateWriter
from ftray.gcs.state.replica_records import repair_rank, worker_rank
from ftray.gcs.state.tables import ActorState
from ftray.raylet.base.node_info import NodeStatus
from property_tests.validators.state_replication import check_reader, check_writer

ACTOR = b"actor"
NODES = st.integers(0, 3)
SEEDS = st.integers(0, 1 << 16)


def state_of(parts):
    return b"".join(data for _, data in parts)


class Node:
    def __init__(self, world, number):
        self.node_id = bytes([number]) * 8
        self.address = f"tcp:{number}:1"
        self.alive = self.listed = True
        """The GCS lists a node for a while after its death."""
        self.status = NodeStatus()
        config = SimpleNamespace(held_state_bytes_max=1 << 20, held_state_memory_bytes=1 << 30)
        reactor = SimpleNamespace(config=config, draw=lambda size: next(world.ids).to_bytes(size))
        self.replica = StateReplica(reactor, None, self, self.status, lambda: world.candidates(self.address), None)
        self.replica.on_unused.subscribe(self._drop_if_empty)

    @property
    def copy(self):
        return self.replica.copies.get(ACTOR)

    def _drop_if_empty(self, actor_id):
        if not self.copy.parts:
            self.replica.drop(actor_id)


class Connection:
    """To its replica, it is a link of the reactor."""

    def __init__(self, process, link, node):
        self.process = process
        self.link = link
        self.node = node
        self.peer = None
        self.closed = False
        self.out = b""
        self.to_replica = deque([partial(node.replica.accept, self)])
        self.to_client = deque()
        if not node.alive:
            self.cut()

    def send(self, message, payload=b""):
        if not self.closed:
            self.to_client.append(partial(self.process.receive, self.link, message, payload))

    def close(self, reason):
        self.closed = True

    def request(self, message, payload=b""):
        self.to_replica.append(lambda: self.closed or self.node.replica.on_message(self, message, payload))

    def hang_up(self):
        """What the client has sent may still arrive."""
        self.to_replica.append(lambda: (self.close(""), self.node.replica.on_closed(self, "")))

    def cut(self):
        """Messages to the client are lost, and each end notices in its own time."""
        self.to_client.clear()
        self.to_client.append(partial(self.process.fail, self.link))
        self.hang_up()


class Process:
    """The shell of a reader, and then of the writer with its rank. Without a rank it only reads."""

    def __init__(self, world, node, rank, repairs):
        self.world = world
        self.node = node
        self.rank = rank
        self.repairs = repairs
        self.connections = {}
        self.requests = deque()
        self.answers = deque()
        self.timer_ms = self.record = self.found = None
        self.state = b""
        self.unfinished = deque()
        self.done_at_start = list(world.done)
        self._start(StateReader(ACTOR, node.address, rank, node.node_id))

    def _start(self, client):
        self.client = client
        self.report(client.start)

    def stop(self):
        for connection in self.connections.values():
            connection.hang_up()
        self.client = None
        self.connections = {}
        self.timer_ms = None

    def commit(self, is_snapshot):
        entry = next(self.world.ids).to_bytes(2)
        is_snapshot = is_snapshot or not self.state
        self.state = self.state + entry
        self.unfinished.append(self.state)
        self.client.commit(self.state if is_snapshot else entry, is_snapshot)
        self.run()

    def receive(self, link, message, payload):
        if link in self.connections and type(message) is StateAck:
            self.client.on_ack(link, message.number)
            self.run()
        elif link in self.connections:
            self.report(self.client.on_message, link, message, payload)

    def fail(self, link):
        if link in self.connections:
            self.report(self.client.on_failed, link, Failure.UNREACHABLE, "it is cut")

    def fire_timer(self):
        if self.timer_ms is not None and self.timer_ms <= self.world.now_ms:
            self.timer_ms = None
            self.report(self.client.on_timer)

    def report(self, event, *arguments):
        event(*arguments, self.world.now_ms)
        self.run()

    def ask(self, event, execute):
        """The GCS executes a request also after its sender has ended."""
        client = self.client

        def serve():
            result = execute()
            self.answers.append(lambda: self.client is client and self.report(event, *result))

        self.requests.append(serve)

    def run(self):
        client = self.client
        world = self.world
        (check_reader if isinstance(client, StateReader) else check_writer)(client)
        effects, client.effects = client.effects, []
        for effect in effects:
            match effect:
                case c.Dial(link):
                    self.connections[link] = Connection(self, link, world.node_at(link.address))
                    world.connections.append(self.connections[link])
                case c.Send(link, message):
                    self.connections[link].request(message)
                case c.SendParts(links, parts, number):
                    for link, (index, (flags, data)) in itertools.product(links, enumerate(parts, 1)):
                        self.connections[link].request(StatePart(flags, number if index == len(parts) else 0), data)
                case c.Close(link):
                    self.connections.pop(link).hang_up()
                case c.SetTimer(delay_ms):
                    self.timer_ms = world.now_ms + delay_ms
                case c.ReadRecord():
                    self.ask(client.on_record, self._read_record)
                case c.ReadNode(node_id):
                    self.ask(client.on_node, lambda node=world.nodes[node_id[0]]: [node.listed])
                case c.WriteRecord(replicas):
                    self.ask(client.on_recorded, partial(world.store, replicas))
                case c.ReadActor():
                    self.ask(client.on_actor, lambda: [world.actor()])
                case c.Replan():
                    self.report(client.plan)
                case c.CommitDone():
                    world.done.append((self.rank, self.unfinished.popleft()))
                case c.Ended(outcome):
                    self.stop()
                    if isinstance(client, StateReader) and not outcome.fenced:
                        self._on_found(outcome)

    def _read_record(self):
        self.record = self.world.newest()
        return [self.record]

    def _on_found(self, outcome):
        if outcome.error:
            assert not self.world.current_copies(self.record), "a reader gave up while a current copy lives"
            return
        self.state = state_of(outcome.parts)
        assert all(self.state.startswith(state) for _, state in self.done_at_start), "a commit was rolled back"
        if self.rank:
            self.found = self.state
            if outcome.parts or not self.repairs:
                self._start(StateWriter(ACTOR, self.node.address, self.rank, outcome, False, self.repairs))
            if not self.repairs:
                self.commit(is_snapshot=False)


class Replication(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.ids = itertools.count(1)
        self.now_ms = 0.0
        self.incarnation = 0
        self.nodes = [Node(self, number) for number in range(4)]
        self.processes = []
        self.connections = []
        self.records = {}
        self.newest_records = [None]
        self.done = []
        """The writer's rank and the state after each commit that is done."""

    # --- the cluster -------------------------------------------------------------------------------------------------

    def node_at(self, address):
        return next(node for node in self.nodes if node.address == address)

    def candidates(self, own_address):
        ring = self.nodes * 2
        start = ring.index(self.node_at(own_address))
        others = tuple(x.address for x in ring[start + 1 : start + 4] if x.listed and not x.status.draining)
        return ReplicaCandidates(others, tuple(x for x in others if x == self.nodes[-1].address))

    def actor(self):
        return SimpleNamespace(state=ActorState.ALIVE, incarnation=self.incarnation, leftover=None)

    def store(self, replicas):
        self.records[replicas.rank] = replicas
        self.newest_records.append(self.records[max(self.records)])
        return []

    def newest(self):
        return self.newest_records[-1]

    def current_copies(self, record):
        copies = [node.copy for node in self.nodes if node.alive and node.copy is not None]
        return [copy for copy in copies if record is not None and is_current(copy.copy_id, copy.tag, record)]

    def writers(self):
        return [x for x in self.processes if isinstance(x.client, StateWriter) and not x.repairs]

    def ready_queues(self, slow=None):
        """All that have an item, but those of the slow node, process or `"gcs"`."""
        queues = [q for x in self.processes if slow not in ("gcs", x) for q in (x.requests, x.answers) if q]
        for x in self.connections:
            if (x.to_client or x.to_replica) and slow not in (x.node, x.process):
                queues += [q for q in (x.to_client, x.to_replica if x.node.alive else None) if q]
        return queues

    def serve(self, rng, steps, slow=None):
        for _ in range(steps):
            if not (queues := self.ready_queues(slow)):
                return
            rng.choice(queues).popleft()()
            self.check()

    def check(self):
        for copy in self.current_copies(self.newest()):
            held = state_of(copy.parts)
            assert all(held.startswith(state) for _, state in self.done), "a current copy lacks a commit that is done"
        for process in self.processes:
            if process.found is not None:
                earlier = (state for rank, state in self.done if rank < process.rank)
                assert all(map(process.found.startswith, earlier)), (
                    "a writer finished a commit that its successor lacks"
                )

    def _start(self, node, rank, repairs=False):
        if self.nodes[node].alive and rank is not None:
            self.processes.append(Process(self, self.nodes[node], rank, repairs))

    # --- rules -------------------------------------------------------------------------------------------------------

    @initialize(seed=SEEDS, steps=st.sampled_from((10, 25, 200)))
    def start(self, seed, steps):
        self._start(0, worker_rank(0, 0))
        self.serve(random.Random(seed), steps)

    @rule(seed=SEEDS, steps=st.sampled_from((3, 10, 30, 200)))
    def deliver(self, seed, steps):
        rng = random.Random(seed)
        slow = rng.choice((None, "gcs", rng.choice(self.nodes), rng.choice(self.processes)))
        self.serve(rng, steps, slow)

    @rule(seed=SEEDS, is_snapshot=st.booleans())
    def commit(self, seed, is_snapshot):
        for process in self.writers():
            process.commit(is_snapshot)
        self.deliver(seed, 30)

    @rule(node=NODES, repairer=st.none() | NODES, seed=SEEDS)
    def fail_over(self, node, repairer, seed):
        """A repair may begin before the next incarnation does."""
        self.incarnation += 1
        if repairer is not None:
            above = max(self.records, default=b"")
            self._start(repairer, repair_rank(self.incarnation, self.nodes[repairer].node_id, above), repairs=True)
            self.deliver(seed + 1, 30)
        self._start(node, worker_rank(self.incarnation, 0))
        self.deliver(seed, 30)

    @rule(node=NODES)
    def peek(self, node):
        self._start(node, b"")

    @rule(seed=SEEDS)
    def cut_links(self, seed):
        rng = random.Random(seed)
        for connection in rng.choice(self.processes).connections.values():
            if rng.random() < 0.7:
                connection.cut()

    @rule(node=NODES)
    def kill_node(self, node):
        node = self.nodes[node]
        if sum(each.alive for each in self.nodes) > 2:
            node.alive = False
            for connection in self.connections:
                if connection.node is node:
                    connection.cut()
            for process in self.processes:
                if process.node is node:
                    process.stop()

    @rule(node=NODES)
    def drain(self, node):
        if not any(each.status.draining for each in self.nodes):
            self.nodes[node].status.draining = True
            self.nodes[node].replica.greet_all()

    @rule()
    def let_time_pass(self):
        """The GCS notices the deaths, and the timers fire."""
        self.now_ms += 2_000.0
        for node in self.nodes:
            node.listed = node.alive
        for node in self.nodes:
            node.replica.announce_candidates()
        for process in self.processes:
            process.fire_timer()

    @rule(age=st.integers(0, 2))
    def drop_obsolete_copies(self, age):
        """A replica may have read the record some time ago."""
        record = self.newest_records[max(0, len(self.newest_records) - 1 - age)]
        for node in self.nodes:
            if node.copy is not None and not node.replica.sessions and is_obsolete(node.copy, record):
                assert node.copy not in self.current_copies(self.newest())
                node.replica.drop(ACTOR)

    def teardown(self):
        """Once the faults stop, each reader ends, and the last incarnation finishes its commits."""
        for _ in range(8):
            self.serve(random.Random(0), 2_000)
            self.let_time_pass()
        assert not any(isinstance(process.client, StateReader) for process in self.processes)
        assert not any(x.unfinished for x in self.writers() if x.rank == worker_rank(self.incarnation, 0))


TestReplication = Replication.TestCase
TestReplication.settings = sequences(scale=2, steps=30)
