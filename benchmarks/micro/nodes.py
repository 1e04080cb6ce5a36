"""Benchmarks of four nodes on this machine: scheduling, transfers and reconstruction.

Role: as `measures.py`, for all systems; each uses its own `cluster_utils.Cluster`. Every node has a resource with its
name (`node0` is the driver's), to pin tasks to it.
"""

from __future__ import annotations

import importlib
import itertools
import mmap
import os
import random
import socket
import ssl
import tempfile
import time
from typing import Any, Self

from benchmarks.micro import remote
from benchmarks.micro.measures import PUT_BYTES, SETTLE_S, Samples, init_arguments, rates
from ftray.cluster_utils import Cluster
from ftray.raylet.session import signals

NODES = 4
TASKS = 5_000
LOST_BYTES = 10_000_000
PARTS = 8
SHUFFLED_BYTES = 200_000_000
STORE_BYTES = 1 << 30
PLACES = 1_000.0
BALANCED_TASKS = 10_000
BALANCED_S = (0.001, 0.1)
BALANCED_CPUS = 8
"""The CPUs of each node. The tasks sleep, so they need no real CPUs."""
SPARE = "spare"
READY_S = 1.0
"""The time for a new node to warm up its workers, like the others."""


class Nodes:
    """Four nodes with a CPU each, or more, and a driver on the first. `host` is the address of the first, if it is
    not the system's default."""

    def __init__(self, system: Any, num_cpus: int = 1, host: str = "") -> None:
        self.system = system
        self.num_cpus = num_cpus
        self.is_ray = system.__name__ == "ray"
        self.nodes: dict[str, Any] = {}
        arguments = init_arguments(system.__name__, {})
        if self.is_ray:
            first = {"num_cpus": num_cpus, "resources": {"node0": PLACES}, "object_store_memory": STORE_BYTES}
            first["temp_dir"] = arguments.pop("_temp_dir", None)
            first["include_dashboard"] = arguments.pop("include_dashboard")  # `init` ignores it when it only connects
            os.makedirs(os.path.join(tempfile.gettempdir(), "ray"), exist_ok=True)  # it writes its address there
            if host:
                first["node_ip_address"] = arguments["_node_ip_address"] = host
            cluster_class = importlib.import_module("ray.cluster_utils").Cluster
            self.cluster = cluster_class(initialize_head=True, head_node_args=first)
        else:
            self.cluster = _our_cluster(host)
            self.add("node0")
        for number in range(1, NODES):
            self.add(f"node{number}")
        if self.is_ray:
            system.init(address=self.cluster.address, **arguments)
        else:
            self.cluster.connect(**arguments)

    def add(self, name: str, offers: str = "", host: str = "") -> None:
        """Starts a node with the resource `offers`, by default its own name."""
        more: dict[str, Any] = {"object_store_memory": STORE_BYTES} if self.is_ray else {}
        if host:
            more["node_ip_address" if self.is_ray else "host"] = host
        self.nodes[name] = self.cluster.add_node(num_cpus=self.num_cpus, resources={offers or name: PLACES}, **more)

    def kill(self, name: str) -> float:
        """Ends a node by SIGKILL. Returns the time of the fault, by `perf_counter`."""
        node = self.nodes.pop(name)
        if self.is_ray:
            self.cluster.remove_node(node, allow_graceful=False)
        else:
            signals.kill(node.pid)
        return time.perf_counter()

    def on(self, name: str, function: Any, **options: Any) -> Any:
        """A remote function or class that runs on that node."""
        return self.system.remote(num_cpus=0, resources={name: 1}, **options)(function)

    def replace_spare(self, number: int) -> float:
        """Adds the node `from{number}` with the resource `SPARE`, and kills the one before it. Returns as `kill`."""
        self.add(f"from{number}", SPARE)
        time.sleep(READY_S)
        return self.kill(f"from{number - 1}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.system.shutdown()
        self.cluster.shutdown()


def _our_cluster(host: str) -> Any:
    class ClusterAtHost(Cluster):
        def host_of(self, name: str) -> str:
            return host or super().host_of(name)

    return ClusterAtHost(heads=1, object_store_bytes=STORE_BYTES, fsync=False)


def tasks(system: Any) -> Samples:
    """Small tasks per second, over all nodes."""
    with Nodes(system):
        task = system.remote(remote.nothing)
        yield from rates(lambda: system.get([task.remote() for _ in range(TASKS)]), TASKS)


def balanced(system: Any) -> Samples:
    """Total time of tasks of very different lengths on all nodes, as a multiple of the time with no idle CPU."""
    with Nodes(system, BALANCED_CPUS):
        task = system.remote(remote.sleep_for)
        chance = random.Random(1)
        cpus = NODES * BALANCED_CPUS
        system.get([task.remote(BALANCED_S[1]) for _ in range(8 * cpus)])  # starts all workers
        while True:
            lengths_s = [chance.uniform(*BALANCED_S) for _ in range(BALANCED_TASKS)]
            started = time.perf_counter()
            system.get([task.remote(each) for each in lengths_s])
            yield (time.perf_counter() - started) / (sum(lengths_s) / cpus)


def groups(system: Any) -> Samples:
    """Placement groups per second, with a bundle on each of two nodes: created, awaited and removed, one by one."""
    with Nodes(system):
        module = importlib.import_module(f"{system.__name__}.util.placement_group")

        def one() -> None:
            group = module.placement_group([{"CPU": 1}] * 2, strategy="STRICT_SPREAD")
            system.get(group.ready())
            module.remove_placement_group(group)

        yield from rates(one)


def calls(system: Any) -> Samples:
    """Calls per second of an actor on another node, one by one."""
    with Nodes(system) as nodes:
        actor = nodes.on("node1", remote.Counter).remote()
        yield from rates(lambda: system.get(actor.nothing.remote()))


def transfer(system: Any) -> Samples:
    """Gigabytes per second from one node to a task on another. On one machine, ftray copies from memory to memory."""
    with Nodes(system) as nodes:
        yield from transfers(nodes)


def transfers(nodes: Nodes) -> Samples:
    """Gigabytes per second from `node1` to a task on `node2`."""
    system = nodes.system
    make = nodes.on("node1", remote.make_block)
    read = nodes.on("node2", remote.block_bytes)
    system.get(read.remote(make.remote(PUT_BYTES)))
    while True:
        block = make.remote(PUT_BYTES)
        system.wait([block], num_returns=1)
        time.sleep(SETTLE_S)
        started = time.perf_counter()
        size = system.get(read.remote(block))
        elapsed = time.perf_counter() - started
        assert size == PUT_BYTES
        yield PUT_BYTES / 1e9 / elapsed


def shuffle(system: Any) -> Samples:
    """Milliseconds of a shuffle from eight tasks to eight others."""
    with Nodes(system) as nodes:
        names = [f"node{number % NODES}" for number in range(PARTS)]
        makers = {name: nodes.on(name, remote.make_parts, num_returns=PARTS) for name in set(names)}
        readers = {name: nodes.on(name, remote.block_bytes) for name in set(names)}
        while True:
            started = time.perf_counter()
            made = [makers[name].remote(PARTS, SHUFFLED_BYTES // PARTS // PARTS) for name in names]
            sizes = system.get([readers[name].remote(*column) for name, column in zip(names, zip(*made))])
            elapsed = time.perf_counter() - started
            assert sum(sizes) == SHUFFLED_BYTES, sizes
            yield elapsed * 1e3


def lost(system: Any) -> Samples:
    """Milliseconds to reconstruct an object whose node was killed."""
    with Nodes(system) as nodes:
        yield from reconstructions(nodes)


def reconstructions(nodes: Nodes) -> Samples:
    """Milliseconds from `nodes.kill` of the node with an object's only copy until the driver has the value."""
    system = nodes.system
    make = system.remote(num_cpus=0, resources={SPARE: 1})(remote.make_block)
    nodes.add("from0", SPARE)
    for number in itertools.count(1):
        block = make.remote(LOST_BYTES)  # only the newest node can run it
        system.wait([block], num_returns=1, fetch_local=False)
        started = nodes.replace_spare(number)
        value = system.get(block)
        yield (time.perf_counter() - started) * 1e3
        assert len(value.data) == LOST_BYTES
        del value, block


def shared_block() -> int:
    """A descriptor of `PUT_BYTES` of shared memory that was written before, as in an object store in use."""
    from ftray.store.arena import memory_file  # The interpreter of a baseline lacks its dependencies.

    fd = memory_file("ftray-perf", PUT_BYTES)
    os.ftruncate(fd, PUT_BYTES)
    with mmap.mmap(fd, PUT_BYTES) as mapped:
        mapped[:] = remote.make_block(PUT_BYTES).data
    return fd


def bare_socket() -> Samples:
    """Gigabytes per second over a loopback connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sender = socket.create_connection(listener.getsockname())
        receiver, _ = listener.accept()
    yield from socket_transfers(sender, receiver)


def socket_transfers(sender: socket.socket, receiver: socket.socket) -> Samples:
    """Gigabytes per second over a connection, from one shared memory region into another."""
    source = shared_block()
    target = shared_block()
    if not os.fork():
        receiver.close()
        with sender, mmap.mmap(source, PUT_BYTES) as block:
            while sender.recv(1):
                if isinstance(sender, ssl.SSLSocket):
                    sender.sendall(block)
                    continue
                offset = 0
                while offset < PUT_BYTES:
                    offset += os.sendfile(sender.fileno(), source, offset, PUT_BYTES - offset)
        os._exit(0)
    sender.close()
    with receiver, mmap.mmap(target, PUT_BYTES) as mapped, memoryview(mapped) as view:
        view[:] = bytes(PUT_BYTES)  # map its pages in this process
        while True:
            time.sleep(SETTLE_S)
            started = time.perf_counter()
            receiver.send(b"!")
            at = 0
            while at < PUT_BYTES:
                at += receiver.recv_into(view[at:])
            yield PUT_BYTES / 1e9 / (time.perf_counter() - started)
