"""The machines of a simulated cluster, each running the production node process.

Role: shell. It starts nodes as `operations/node/main.py` does, and restarts one that fails to join, as an init system
would.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping
from typing import Any

from ftray.base import system
from ftray.base.config import Config, config_from
from ftray.base.wire.domains import ON_DEMAND, market_of
from ftray.exceptions import FtrayError
from ftray.features import current_core
from ftray.features.core import Core
from ftray.gcs.files import Files
from ftray.operations.node.features import NodeFeatures
from ftray.raylet.node import Node
from ftray.raylet.session.disk_check import disk_fault
from ftray.raylet.session.node_storage import InBackground
from ftray.raylet.session.spec import NodeSpec
from ftray.sim.kernel.disk import ReliableDisk
from ftray.sim.kernel.engine import Simulation
from ftray.sim.kernel.network import Network
from ftray.sim.kernel.processes import Machine, Process
from ftray.sim.kernel.scheduler import Scheduler
from ftray.sim.kernel.syscalls import install

TOKEN = "5e" * 32
PORT = 6380
RESTART_MS = 500.0
MEMORY_BYTES = 8e9


class SimStorage:
    """`NodeStorage` on a simulated machine, which has no directories to make or to clean."""

    def __init__(self, machine: Machine) -> None:
        sim = machine.scheduler.sim
        self.files: Files = machine.disk.view(lambda ms: system.sleep(ms / 1000.0), lambda: sim.now_ms)
        self.job_files_root = ""
        self._disk = machine.disk
        self.description: dict[str, Any] = {}

    def open_session(self, root: str | None, token: bytes) -> str:
        return f"/sessions/{system.urandom(4).hex()}"

    def announce(self, description: dict[str, Any]) -> None:
        self.description = description

    def keep(self, directory: str) -> None:
        pass

    def touch(self) -> None:
        pass

    def check_disks(self, in_background: InBackground, done: Callable[[str], None]) -> None:
        done(disk_fault("/sessions", errno.ENOSPC) if self._disk.full else "")

    def close_session(self) -> None:
        pass


def features_of(node: Node) -> NodeFeatures:
    assert isinstance(node.features, NodeFeatures)
    return node.features


class Host:
    """One place in the cluster. Its node process may be restarted, on the same machine or on a replacement."""

    def __init__(self, name: str, spec: NodeSpec, new_machine: Callable[[str], Machine]) -> None:
        self.name = name
        self.spec = spec
        self.machine = new_machine(name)
        self.process: Process | None = None
        self.node: Node | None = None
        """Set once the process has joined the cluster."""
        self.expects_exit = False
        self.history: list[Node] = []
        """All nodes of this host that have joined."""
        self.on_unexpected_exit: Callable[[str], None] = lambda message: None
        self.on_built: Callable[[Node], None] = lambda node: None
        self._new_machine = new_machine

    @property
    def running(self) -> Node | None:
        """The node, if it has joined and its process is alive."""
        return self.node if self.process is not None and self.process.alive else None

    @property
    def is_stable(self) -> bool:
        return self.spec.head or market_of(self.spec.labels or {}) == ON_DEMAND

    def start(self, replace_machine: bool = False) -> None:
        if replace_machine:
            self.machine = self._new_machine(self.name)
        if not self.machine.powered:
            self.machine.power_on()
        self.node = None
        self.expects_exit = False
        self.process = self.machine.spawn("node", self._main)

    def _main(self) -> None:
        machine = self.machine
        sim = self.machine.scheduler.sim
        self.spec.host = machine.address

        def on_ready() -> None:
            self.node = node
            self.history.append(node)
            sim.note(f"{machine.name} has joined as node {node.info.node_id.hex()[:12]}")

        def on_failed(error: Exception) -> None:
            sim.note(f"{machine.name} could not join, and will be restarted: {error}")

        process = self.process
        code = 1
        try:
            node = Node(self.spec, {}, NodeFeatures(), SimStorage(machine))
        except (FtrayError, OSError) as error:
            on_failed(error)
        else:
            self.on_built(node)
            code = node.run(on_ready, on_failed)
        if self.process is process and self.node is None:
            sim.later(RESTART_MS, lambda: self.start() if self.process is process and machine.powered else None)
        elif not self.expects_exit:
            self.on_unexpected_exit(f"the node on {machine.name} stopped by itself: {node.exit.reason}")
        system.exit_now(code)

    def workers(self) -> list[Process]:
        """The live workers of the current node, oldest first."""
        servers = self.process.children.values() if self.process is not None else ()
        return [worker for server in servers for worker in server.children.values() if worker.alive]


class SimCluster:
    """Heads, nodes and the driver's host. `nodes` are those that run the program's tasks, and that faults aim at.

    Making one installs its kernel, which takes over the interpreter.
    """

    disk_type = ReliableDisk
    network_type = Network

    def __init__(
        self,
        sim: Simulation,
        *,
        latency_ms: float,
        socket_bytes: int,
        preemption: float = 0.0,
        heads: int = 1,
        settings: Mapping[str, float] = {},
        store_bytes: int = 64 << 20,
    ) -> None:
        self.sim = sim
        self.scheduler = Scheduler(sim, preemption)
        self.network = self.network_type(sim, (latency_ms / 4, latency_ms), socket_bytes)
        install(self.scheduler, self.network)
        self.machines: list[Machine] = []
        self.on_machine: Callable[[Machine], None] = lambda machine: None
        # The memory monitor is off unless a scenario needs it, because its polls take time. TLS would draw randomness
        # that no seed controls.
        config = {"memory_monitor_period_ms": 0, "inline_bytes_max": Config().inline_bytes_max, **settings}
        config["encrypt_links"] = 0
        self.config = config_from({}, config)
        self._common: dict[str, Any] = {
            "num_gpus": 0,
            "memory": MEMORY_BYTES,
            "object_store_bytes": store_bytes,
            "token": TOKEN,
            "port": PORT,
        }
        endpoints = [f"tcp:{_address(number)}:{PORT}" for number in range(heads)]
        self._address = ",".join(each.removeprefix("tcp:") for each in endpoints)
        self.heads = []
        for number, endpoint in enumerate(endpoints):
            spec = NodeSpec(num_cpus=0, gcs_dir="/gcs", config=config, **self._common)
            if heads > 1:
                spec.heads = endpoints
                spec.head_endpoint = endpoint
            self.heads.append(Host(f"head{number}", spec, self._new_machine))
        self.nodes: list[Host] = []
        self.home = self.heads[0]
        """Where the driver runs."""

    def new_host(self, name: str, cpus: float, resources: dict[str, float]) -> Host:
        spec = NodeSpec(head=False, address=self._address, num_cpus=cpus, resources=resources, **self._common)
        return Host(name, spec, self._new_machine)

    @property
    def hosts(self) -> list[Host]:
        return [*self.heads, *self.nodes, *([] if self.home in self.heads else [self.home])]

    def _new_machine(self, name: str) -> Machine:
        taken = sum(each.name.partition(".")[0] == name for each in self.machines)
        unique = f"{name}.{taken}" if taken else name
        machine = Machine(self.scheduler, self.network, unique, _address(len(self.machines)), self.disk_type)
        self.machines.append(machine)
        self.on_machine(machine)
        return machine

    def cores(self) -> list[tuple[Process, Core]]:
        """The live drivers and workers."""
        index = system.PROCESS_LOCALS.index(current_core.process)
        found = [(each, each.locals[index]["core"]) for machine in self.machines for each in machine.alive()]
        return [(process, core) for process, core in found if core is not None]


def _address(number: int) -> str:
    """A machine's IP address, from the range that is reserved for benchmarks. No packet ever leaves the simulator."""
    return f"198.18.{number // 250}.{number % 250 + 1}"
