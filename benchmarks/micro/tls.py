"""The cost of TLS: rates of calls as a share of those without it, and transfers beside a bare TLS socket.

Role: as `machines.py`. Each sample of a share measures one cluster without TLS and then one with it.
"""

from __future__ import annotations

import os
import statistics
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Any

from benchmarks.micro import machines, remote
from benchmarks.micro.machines import NodesOnMachines, connection, namespaces
from benchmarks.micro.measures import Samples, rates
from benchmarks.micro.nodes import PLACES, TASKS, Nodes, socket_transfers
from ftray.base.wire import tls_throwaway

SAMPLES = 3
"""The number of samples that are taken on each cluster."""


def hide_sockets(_: str = "") -> None:
    """A node's hook. The machines share their files, and processes that see each other's sockets would not use TCP."""
    from ftray.base import system

    system.override({"exists": lambda path: not os.fspath(path).endswith(".sock") and os.path.exists(path)})


class _SeparateNodes(NodesOnMachines):
    def add(self, name: str, offers: str = "", host: str = "") -> None:
        self.cluster.hooks_of = lambda _: [(f"{__name__}:hide_sockets", "")]
        super().add(name, offers, host)


def _shares(system: Any, measure: Callable[[Nodes], Samples], bytes_min: int) -> Samples:
    def rate(encrypts: bool) -> float:
        os.environ["FTRAY_ENCRYPT_LINKS"] = str(int(encrypts))
        with namespaces() as network, _SeparateNodes(system, network) as nodes:
            found = statistics.median(islice(measure(nodes), SAMPLES))
            assert nodes.received_bytes("node2") >= bytes_min, "the work did not cross the network"
            return found

    hide_sockets()
    while True:
        plain = rate(encrypts=False)
        yield rate(encrypts=True) / plain


def tasks(system: Any) -> Samples:
    """Small tasks on another machine."""

    def measure(nodes: Nodes) -> Samples:
        task = system.remote(num_cpus=0, resources={"node2": PLACES})(remote.nothing)
        return rates(lambda: system.get([task.remote() for _ in range(TASKS)]), TASKS)

    return _shares(system, measure, 200_000)


def calls(system: Any) -> Samples:
    """Calls of an actor on another machine, one by one."""

    def measure(nodes: Nodes) -> Samples:
        actor = nodes.on("node2", remote.Counter).remote()
        return rates(lambda: system.get(actor.nothing.remote()))

    return _shares(system, measure, 50_000)


def transfer(system: Any) -> Samples:
    """Gigabytes per second from one machine to a task on another."""
    return machines.transfer(system, encrypts=True)


def bare_socket() -> Samples:
    """Gigabytes per second over Python's own TLS socket between two machines."""
    with tempfile.TemporaryDirectory(prefix="ftray-perf-") as folder:
        os.mkdir(f"{folder}/sockets")
        context, _ = tls_throwaway.server_context(folder)
    with connection() as (sender, receiver):
        with ThreadPoolExecutor(1) as pool:
            accepted = pool.submit(context.wrap_socket, sender, server_side=True)
            receiver = tls_throwaway.client_context().wrap_socket(receiver)
        yield from socket_transfers(accepted.result(), receiver)
