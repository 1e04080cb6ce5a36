"""The cost of TLS: rates with it, as a share of the same rates without it.

Role: as `machines.py`. Each sample measures one cluster without TLS and then one with it.
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable
from itertools import islice
from typing import Any

from ftray.perf.micro import remote
from ftray.perf.micro.machines import NodesOnMachines, namespaces
from ftray.perf.micro.measures import Samples, rates
from ftray.perf.micro.nodes import PLACES, TASKS, Nodes, transfers

SAMPLES = 3
"""The number of samples that are taken on each cluster."""


def hide_sockets(_: str = "") -> None:
    """A node's hook. The machines share their files, and processes that see each other's sockets would not use TCP."""
    from ftray import system

    system.override({"exists": lambda path: not os.fspath(path).endswith(".sock") and os.path.exists(path)})


class _SeparateNodes(NodesOnMachines):
    def add(self, name: str, offers: str = "", host: str = "") -> None:
        self.cluster.hooks_of = lambda _: [(f"{__name__}:hide_sockets", "")]
        super().add(name, offers, host)


def _shares(system: Any, measure: Callable[[Nodes], Samples], bytes_min: int) -> Samples:
    def rate(encrypts: bool) -> float:
        os.environ["FTRAY_ENCRYPT_LINKS"] = str(int(encrypts))
        with namespaces() as machines, _SeparateNodes(system, machines) as nodes:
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
    """A large object from one machine to a task on another."""
    return _shares(system, transfers, 100_000_000)
