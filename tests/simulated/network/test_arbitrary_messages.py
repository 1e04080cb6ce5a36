"""No message from a peer, however wrong, causes an internal error in a raylet, a worker or the GCS.

A stranger with the cluster's token sends well-formed messages with arbitrary fields, mixed with ids that exist, on
every kind of link of a simulated cluster that runs a program. To search more seeds, run this file with
`tests` on `PYTHONPATH`, and the first seed and their number as arguments.
"""

from __future__ import annotations

import contextlib
import logging
import math
import pickle
import random
import resource
import sys
import time
from collections import defaultdict
from functools import cache, partial
from typing import get_args

import msgspec
import pytest
from msgspec import inspect
from support.simulation import simulated

import ftray
from chaos.programs import Shape
from ftray.base import system
from ftray.base.config import Config
from ftray.base.wire import handshake as h
from ftray.base.wire import messages as m
from ftray.base.wire import metrics, task_reports
from ftray.base.wire.node_messages import FromRemoteClient, NodeHello, ToRemoteClient
from ftray.base.wire.reactor import Reactor
from ftray.base.wire.resolver import NAMES
from ftray.base.wire.state_replica_messages import StateReplicaMessage
from ftray.driver import joining
from ftray.features.current_core import get_core
from ftray.gcs.state import commands
from ftray.raylet.admin import profiles
from ftray.sim.cluster.isolation import RunAbortedError, isolated
from ftray.sim.cluster.nodes import PORT, TOKEN
from ftray.util.placement_group import placement_group
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import World

STEPS = 700
CPU_MAX_S = 1.5
"""Some messages keep a cluster busy for ever, such as a demand for leases that its owner returns at once."""
INTEGERS = (-(1 << 63), -2, -1, 64, 1_000, 1 << 31, 1 << 32, (1 << 63) - 1, (1 << 64) - 1)
FLOATS = (math.nan, math.inf, -math.inf, -1.0, 1e-9, 0.5, 1e18, 1e308)
TEXTS = ("", "x", "CPU", "\0", "é" * 300, "{}", "[]", "tcp:", "tcp:198.18.0.99:1", "tcp:é:²", "unix:/x", "unix:\0")
BYTES = (b"", b"*", b"\xff" * 4, b"a" * 16, b"b" * 16, b"c" * 20, b"d" * 21, b"e" * 300)
PAYLOADS = (
    b"",
    b"\xff",
    b"\x90",
    b"\x91\xa1\xff",
    b"[]",
    b"{}",
    b"[{}]",
    pickle.dumps(None),
    pickle.dumps(([], {})),
    b"x" * 1_000,
)
ODD = {*INTEGERS, *FLOATS, *TEXTS[3:], *BYTES}
PAYLOAD_TYPES = {m.ReportMetrics: list[metrics.Series], m.ReportTasks: task_reports.TaskReport}
ARGUMENTS = (
    "pid", "limit", "name", "offset", "asker", "window_s", "deadline_s", "reason", "batch", "filters", "node_types",
    "object_ids", "names", "job_id", "gcs", "endpoint", "keeper", "add", "remove", "review", "function_id", "task_id",
)  # fmt: skip
SYNONYMS = {
    "owner": "worker_id", "borrower": "worker_id", "owner_worker_id": "worker_id", "driver_worker_id": "worker_id",
    "lease": "worker_id", "node": "node_id", "owner_node": "node_id", "owner_node_id": "node_id", "origin": "node_id",
    "from_node": "node_id", "to_node": "node_id", "prefer": "node_id", "object": "object_id", "argument": "object_id",
    "ahead": "object_id", "total": "resource", "available": "resource", "bundle": "resource", "shrunk": "resource",
    "addresse": "endpoint", "owner_endpoint": "endpoint", "held": "group_id", "class_id": "function_id",
}  # fmt: skip
MESSAGES = get_args(m.ANY_MESSAGE)
type_info = cache(inspect.type_info)


class Values:
    """Draws values of msgspec's types. Most are plausible, since a message must pass some checks to reach the next."""

    def __init__(self, rng):
        self.rng = rng
        self.known = defaultdict(list)
        """By type and field name: values that exist in the cluster, or have been sent or received."""

    def note(self, name, value):
        if isinstance(value, msgspec.Struct):
            for field in value.__struct_fields__:
                self.note(field, getattr(value, field))
        elif isinstance(value, list | tuple | dict | set):
            for each in value:
                self.note(name, each)
        elif value and value not in ODD and value not in (known := self._known(name, type(value))):
            known.append(value)

    def _known(self, name, kind):
        name = name.removesuffix("s")
        return self.known[kind, SYNONYMS.get(name, name)]

    def of(self, kind):
        return self.draw(type_info(kind), "")

    def _scalar(self, name, kind, usual, odd):
        known = self._known(name, kind)
        chance = self.rng.random()
        return self.rng.choice(odd if chance < 0.1 else known if known and chance < 0.8 else usual)

    def draw(self, info, name):
        rng = self.rng
        count = rng.choice((0, 1, 1, 2, 3))
        match info:
            case inspect.StructType() | inspect.NamedTupleType():
                fields = [x for x in info.fields if x.required or rng.random() < 0.5]
                return info.cls(**{x.name: self.draw(x.type, x.name) for x in fields})
            case inspect.UnionType():
                return self.draw(rng.choice(info.types), name)
            case inspect.TupleType():
                return tuple(self.draw(each, name) for each in info.item_types)
            case inspect.VarTupleType() | inspect.ListType():
                return tuple(self.draw(info.item_type, name) for _ in range(count))
            case inspect.DictType(value_type=inspect.AnyType()):
                return {key: self._anything(key) for key in rng.sample(ARGUMENTS, 3 * count)}
            case inspect.DictType():
                return {self.draw(info.key_type, name): self.draw(info.value_type, name) for _ in range(count)}
            case inspect.LiteralType():
                return rng.choice(info.values)
            case inspect.BoolType():
                return rng.random() < 0.5
            case inspect.IntType():
                return self._scalar(name, int, (0, 0, 1, 1, 2, 3), INTEGERS)
            case inspect.FloatType():
                return self._scalar(name, float, (0.0, 1.0, 1.0, 2.0), FLOATS)
            case inspect.StrType():
                return self._scalar(name, str, TEXTS[:3], TEXTS)
            case inspect.BytesType():
                return self._scalar(name, bytes, BYTES[3:6], BYTES)
        return None

    def _anything(self, name):
        kind = self.rng.choice((int, float, str, bytes, bool, None, list[str], list[bytes], dict[str, int]))
        return self.draw(type_info(kind), name)

    def message(self, likely, wrapped=MESSAGES):
        """A message and its payload. One that wraps another takes it from `wrapped`."""
        message = self.of(self.rng.choice(MESSAGES if self.rng.random() < 0.03 else likely))
        if hasattr(message, "header") and self.rng.random() < 0.95:
            message.header = m.encode(self.of(self.rng.choice(wrapped)))
        if hasattr(message, "args_bytes") and self.rng.random() < 0.5:
            message.args_bytes = 0
            message.deps = ()
        if type(message) in PAYLOAD_TYPES:
            return message, msgspec.msgpack.encode(self.of(PAYLOAD_TYPES[type(message)]))
        if type(message) is m.GcsCommand:
            return message, commands.encode_command(self._command())
        return message, self.rng.choice(PAYLOADS)

    def _command(self):
        kinds = (commands.RegisterActorWhere, commands.CreateGroupWhere, commands.RegisterNode) * 4
        command = self.of(self.rng.choice((*get_args(commands.AnyCommand), *kinds)))
        for field in ("actor_id", "group_id", "node_id"):
            if type(command) in kinds and hasattr(command, field):
                command = msgspec.structs.replace(command, **{field: self.rng.randbytes(16)})
        if isinstance(command, commands.RegisterActor) and self.rng.random() < 0.7:
            command = msgspec.structs.replace(command, creation=msgspec.msgpack.encode(self.of(m.ActorCreation)))
        if isinstance(command, commands.RegisterActor | commands.CreateGroup) and self.rng.random() < 0.7:
            job_id = self.known[bytes, "job_id"][0]
            command = msgspec.structs.replace(command, job_id=job_id, owner_worker_id=None, detached=True, name="")
        self.note("", command)
        return command


class Stranger:
    """A process that poses as a driver, a worker's peer, a tool and a node, and answers those who connect to it."""

    def __init__(self, world, values):
        self.cluster = world.cluster
        self.values = values
        self.rng = values.rng
        self.links = {}
        self.accepted = []
        self.sequence = 0
        self.node_id = b"s" * 16
        self.address = f"tcp:{self.cluster.home.machine.address}:{PORT + 1}"

    def on_message(self, link, message, payload):
        self.values.note("", m.decode(message.header) if type(message) is ToRemoteClient else message)

    def on_closed(self, link, reason):
        pass

    def accept(self, link):
        if link.process:
            link.out += bytes([h.ACCEPTED])
        self.accepted.append(link)
        return self

    def run(self):
        info = self.cluster.home.node.info
        self.reactor = reactor = Reactor(Config(), info.token, info.cluster_id)
        reactor.listen(self.address, self.accept)
        self.values.note("node_id", self.node_id)
        self.values.note("endpoint", f"{self.address};{self.node_id.hex()};unix:/s")
        self.values.note("resource", ["CPU", "memory"])
        self.values.note("strategy", ["PACK", "STRICT_SPREAD"])
        self.values.note("asynchronous", ["asyncio", "trio"])
        self.values.note("table", ["nodes", "actors", "kv", "jobs"])
        self.values.note("method", ["call", "items", "__ftray_terminate__"])
        gcs = reactor.connect(info.gcs_endpoints[-1], h.ROLE_GCS, self)
        gcs.send(m.GcsHello(self.node_id, self.node_id))
        node = commands.RegisterNode(self.node_id, self.address, {"CPU": 4.0}, {}, 1, "stranger", 1)
        gcs.send(m.GcsCommand(1, 1), commands.encode_command(node))
        roles = [h.ROLE_CLIENT, h.ROLE_RAYLET, h.ROLE_GCS, h.ROLE_PEER, h.ROLE_TASK, h.ROLE_TOOL, None]
        roles += [h.ROLE_STATE_REPLICA, h.ROLE_TRANSFER]
        roles = self.rng.sample(roles, 4) * 2 + roles
        for step in range(STEPS):
            if step % 20 == 0:
                self.look()
                gcs.send(m.GcsHeartbeat(self.node_id, {"CPU": 4.0}))
            if hosts := [host for host in (*self.cluster.hosts, *self.cluster.nodes) if host.running]:
                self.send(self.rng.choice(roles), self.rng.choice(hosts).node)
            reactor.flush_dirty()
            system.sleep(self.rng.choice((0.0, 0.0, 0.002, 0.01)))
            reactor.poll(0)

    def look(self):
        note = self.values.note
        for _, core in self.cluster.cores():
            runtime = core.runtime
            for name in ("worker_id", "node_id", "job_id", "endpoint"):
                note(name, getattr(runtime, name))
            note("object_id", list(runtime.entries)[-3:])
            note("task_id", [each[:16] for each in list(runtime.entries)[-3:]])
            note("what", list(core.peers._served))
        store = self.cluster.heads[0].node.hosting.replica.state.store
        note("actor_id", store.actors)
        note("group_id", store.placement_groups)
        note("function_id", [row.key for row in store.kv.values() if len(row.key) == 16])

    def send(self, role, node):
        values = self.values
        raylet = node.raylet
        cores = [core for _, core in self.cluster.cores()]
        from_peers = list(self.rng.choice(cores).peers.router.routes) if cores else MESSAGES
        if role is None:
            self.accepted = [link for link in self.accepted if not link.closed]
            if self.accepted and (link := self.rng.choice(self.accepted)):
                to_clients = list(self.rng.choice(cores).raylet.router.routes) if cores else MESSAGES
                likely = {
                    h.ROLE_RAYLET: list(raylet.peers.router.routes), h.ROLE_PEER: from_peers,
                    h.ROLE_TASK: get_args(m.TaskMessage),
                }  # fmt: skip
                link.send(*values.message(likely.get(link.role, get_args(StateReplicaMessage)), to_clients))
            return
        process = b""
        push = m.PushTask
        if role in (h.ROLE_PEER, h.ROLE_TASK):
            real = [each.runtime.worker_id for each in cores if each.runtime.node_id == node.info.node_id]
            process = self.rng.choice([b"a" * 16, *raylet.clients.by_id, *real * 10])
            push = m.PushActorTask if raylet.actors.in_worker(process) else m.PushTask
        link = self.links.get((role, node, process))
        if link is None or link.closed or self.rng.random() < 0.02:
            if link is not None:
                link.close("the stranger reconnects")
            link = self.links[role, node, process] = self.connect(role, node, process)
        likely = {
            h.ROLE_CLIENT: list(raylet.client_server.router.routes),
            h.ROLE_RAYLET: [*raylet.peer_server.router.routes, *[FromRemoteClient] * 6],
            h.ROLE_GCS: [m.GcsRead, m.GcsWatch, m.GcsUnwatch, m.GcsPing, *[m.GcsCommand] * 20],
            h.ROLE_PEER: from_peers,
            h.ROLE_TASK: [push],
            h.ROLE_TOOL: [m.ToolQuery],
            h.ROLE_STATE_REPLICA: get_args(StateReplicaMessage),
        }
        message, payload = values.message(likely.get(role, MESSAGES), list(raylet.peer_server.client_router.routes))
        if type(message) is m.ToolQuery:
            raylet.query_server.register_deferred()
            message.what = self.rng.choice([each for each in raylet.query_server._handlers if each != "stop"])
        elif type(message) is m.GcsCommand:
            message.sequence = self.sequence = self.sequence + 1
        link.send(message, payload)

    def connect(self, role, node, process):
        address = (self.cluster.heads[0].node if role == h.ROLE_GCS else node).info.address
        link = self.reactor.dial(address, role, self, lambda link, why, _: self.reactor.drop(link, why), process)
        values = self.values
        if role == h.ROLE_CLIENT:
            hello = values.of(m.RegisterClient)
            hello.worker_id = self.rng.randbytes(16)
            hello.driver = True
            values.note("worker_id", hello.worker_id)
            link.send(hello)
        elif role == h.ROLE_RAYLET:
            link.send(NodeHello(self.node_id, values.of(NodeHello).leases, node.info.node_id, 1, 1))
        elif role == h.ROLE_GCS:
            link.send(m.GcsHello(self.rng.randbytes(16)))
        elif process:
            hello = values.of(m.PeerHello)
            hello.worker_id = self.rng.choice((hello.worker_id, self.rng.randbytes(16)))
            link.send(hello)
        return link


class Counter:
    def __init__(self, *arguments):
        pass

    def call(self, *arguments):
        return ftray.put(1)

    def items(self):
        yield 1


def say(header, payload):
    """Sends a message to the raylet as a leased worker."""
    core = get_core()
    with core.runtime.lock, contextlib.suppress(msgspec.ValidationError):
        core.raylet.send(m.decode(header), payload)
        core.runtime.flush()
    return bytes(200_000)


def program(node, values):
    joining.join({**node.ready(), "token": TOKEN}, "simulated", False, 30.0)
    kept = [placement_group([{"CPU": 0.5}]), ftray.put(bytes(200_000))]
    actor = ftray.remote(Counter).options(max_restarts=-1, num_cpus=0).remote()
    task = ftray.remote(say)
    likely = list(node.raylet.client_server.router.routes)
    while True:
        with contextlib.suppress(Exception):  # The stranger may break anything that the program has.
            message, payload = values.message(likely)
            kept[2:] = [*kept[-3:], task.remote(m.encode(message), payload), actor.call.remote(kept[1])]
        system.sleep(0.1)


def internal_errors(seed):
    """Runs in a forked process. Returns the tracebacks."""

    def no_such_host(host):
        raise OSError("no such host")

    async def no_stack(pid):
        return ""

    def on_failure(kind, message, signature=""):
        if "Traceback" in message:
            found.append(message)

    # Arbitrary names and pids must not reach the real machine, nor arbitrary sizes its memory.
    NAMES._look_up = no_such_host
    profiles.dump_stack = no_stack
    with open("/proc/self/statm") as file:
        limit = int(file.read().split()[0]) * resource.getpagesize() + (1 << 30)
    resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
    found = []
    values = Values(random.Random(seed))
    shape = Shape(nodes=1, cpus=2, driver_cpus=0, store_bytes=4 << 20, remote="", scarce="")
    world = World(seed, Layout(spare_nodes=0), shape, (), logging.ERROR)
    world.fail = on_failure
    cluster = world.cluster
    sim = world.sim
    for host in cluster.hosts:
        host.start()
        while not host.running:
            sim.run(sim.now_ms + 50)
    cluster.home.machine.spawn("driver", partial(program, cluster.home.node, values))
    sim.run(sim.now_ms + 300)
    stranger = cluster.home.machine.spawn("stranger", Stranger(world, values).run)
    end_ms = math.inf
    while sim.now_ms < end_ms and time.process_time() < CPU_MAX_S:
        sim.run(sim.now_ms + 5)
        end_ms = end_ms if stranger.alive else min(end_ms, sim.now_ms + 2_500)
    return found


@pytest.mark.parametrize("seed", range(2))
def test_arbitrary_messages_cause_no_internal_error(seed):
    found = isolated(partial(internal_errors, seed))
    assert not found, found[0]


ODD_OPTIONS = (
    "name", "num_cpus", "memory", "max_calls", "max_retries", "max_restarts", "max_task_retries",
    "max_concurrency", "namespace", "_generator_backpressure_num_objects", "copies", "timeout_s",
)  # fmt: skip


def use_odd_options(self):
    def items():
        yield 1

    for value in ("\ud800", "\0", math.nan, 1e300, -1, (1 << 63) - 1, 1 << 70):
        inside = [{"resources": {value: 1}}, {"resources": {"x": value}}, {"label_selector": {"x": value}}]
        inside += [{"runtime_env": {"env_vars": {"X": value}}}, {"concurrency_groups": {"x": value}}]
        inside += [{"accelerator_type": value}]
        for options in [{name: value} for name in ODD_OPTIONS] + inside:
            for target in (lambda: 1, items, Counter):
                with contextlib.suppress(Exception):
                    made = ftray.remote(target).options(**options).remote()
                    ftray.wait([made.call.remote() if target is Counter else made], timeout=0.03)
        with contextlib.suppress(Exception):
            ftray.util.remove_placement_group(placement_group([{"x": value}], name=str(value)))
    return "done"


@simulated(nodes=1)
def test_odd_options_of_a_user_cause_no_internal_error(cluster):
    user = ftray.remote(type("User", (), {"run": use_odd_options})).remote()
    assert ftray.get(user.run.remote()) == "done"
    ftray.kill(user)  # with its work that no node can run
    assert ftray.get(ftray.remote(lambda: 1).remote()) == 1


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    places = set()
    for seed in range(first, first + count):
        try:
            errors = isolated(partial(internal_errors, seed), 5.0)
        except RunAbortedError as error:
            errors = [str(error)]
        for text in errors:
            if (place := tuple(x for x in text.splitlines() if x.startswith("  File"))[-2:]) not in places:
                places.add(place)
                print(f"seed {seed}: {text}")
