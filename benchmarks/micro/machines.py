"""Benchmarks between machines made of network namespaces: transfers over TCP, and recovery after a power loss.

Role: as `nodes.py`, with default failure detection. Needs root. The packets pass the kernel's TCP stack and a virtual
switch, but no network card, and all machines share this one's processors. The head and the driver run on the switch.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.micro import remote
from benchmarks.micro.measures import PUT_BYTES, Samples, pid_in
from benchmarks.micro.nodes import SPARE, Nodes, reconstructions, socket_transfers, transfers
from chaos.harness.machines import Machines, MachinesError, why_not


class NodesOnMachines(Nodes):
    """Each node but the driver's has a machine of its own."""

    def __init__(self, system: Any, machines: Machines) -> None:
        self._machines = machines
        self._off: set[str] = set()
        super().__init__(system, host=machines.address(""))

    def add(self, name: str, offers: str = "", host: str = "") -> None:
        if name == "node0":
            super().add(name, offers)
            return
        with self._machines.inside(name):
            super().add(name, offers, self._machines.address(name))

    def kill(self, name: str) -> float:
        """A power loss: the machine falls silent for good. Its processes are killed only after the measurement,
        because the driver shares their file system and would see their Unix sockets close."""
        self._kill_silent()
        self._off.add(name)
        started = time.perf_counter()
        self._machines.cut(lambda sender, receiver: sender != receiver and bool({sender, receiver} & self._off))
        return started

    def __exit__(self, *exception: object) -> None:
        self._kill_silent()
        super().__exit__(*exception)

    def _kill_silent(self) -> None:
        for name in self._off & self.nodes.keys():
            super().kill(name)

    def received_bytes(self, name: str) -> int:
        """The counter of a machine's network interface."""
        with self._machines.inside(name):
            return int(Path("/proc/thread-self/net/dev").read_text().partition("eth0:")[2].split()[0])


@contextlib.contextmanager
def namespaces() -> Iterator[Machines]:
    if reason := why_not():
        raise MachinesError(f"this benchmark needs network namespaces: {reason}")
    with contextlib.closing(Machines()) as machines:
        yield machines


def transfer(system: Any, encrypts: bool = False) -> Samples:
    """Gigabytes per second from one machine to a task on another."""
    os.environ["FTRAY_ENCRYPT_LINKS"] = str(int(encrypts))
    with namespaces() as machines, NodesOnMachines(system, machines) as nodes:
        for count, rate in enumerate(transfers(nodes), start=1):
            assert nodes.received_bytes("node2") >= count * PUT_BYTES, "the object did not cross the network"
            yield rate


@contextlib.contextmanager
def connection() -> Iterator[tuple[socket.socket, socket.socket]]:
    """The server's and the client's end of a connection between two machines."""
    with namespaces() as machines:
        with machines.inside("node1"):
            listener = socket.create_server((machines.address("node1"), 0))
        with listener, machines.inside("node2"):
            client = socket.create_connection(listener.getsockname())
            server, _ = listener.accept()
        yield server, client


def bare_socket() -> Samples:
    """Gigabytes per second over a plain connection between two machines."""
    with connection() as (sender, receiver):
        yield from socket_transfers(sender, receiver)


def retry(system: Any) -> Samples:
    """Milliseconds from the power loss of the machine that runs a task to the result of the task's second attempt."""
    with (
        namespaces() as machines,
        NodesOnMachines(system, machines) as nodes,
        tempfile.TemporaryDirectory(prefix="ftray-perf-") as folder,
    ):
        task = system.remote(num_cpus=0, resources={SPARE: 1})(remote.first_attempt_waits)
        nodes.add("from0", SPARE)
        for number in itertools.count(1):
            path = os.path.join(folder, str(number))
            result = task.remote(path)  # only the newest node can run it
            pid_in(path)
            started = nodes.replace_spare(number)
            system.get(result)
            yield (time.perf_counter() - started) * 1e3


def lost(system: Any) -> Samples:
    """Milliseconds from the power loss of the machine that has an object's only copy until the driver has the value."""
    with namespaces() as machines, NodesOnMachines(system, machines) as nodes:
        yield from reconstructions(nodes)
