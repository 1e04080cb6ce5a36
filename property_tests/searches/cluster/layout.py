"""The machines, timing and settings of a scenario, and the simulated cluster that has them.

Role: plain data, and a shell around `SimCluster`.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from chaos.programs import Shape
from ftray.base.wire.domains import MARKET_LABEL, ZONE_LABEL
from ftray.chaos.faults import Milliseconds
from ftray.features.core import Core
from ftray.sim.cluster.nodes import Host, SimCluster
from ftray.sim.kernel.engine import Simulation
from ftray.sim.kernel.processes import Process
from property_tests.searches.disk import Disk
from property_tests.searches.network import ScenarioNetwork

Market = Literal["", "spot", "on-demand"]


class Layout(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The parts of a cluster, and of its timing, that a program's `Shape` does not describe."""

    heads: Annotated[int, Meta(ge=1, le=9)] = 1
    driver_on_head: bool = True
    """Whether the driver runs on a head. If not, it has a node of its own, and every head may be killed."""
    latency_ms: Annotated[float, Meta(gt=0.0, le=1_000.0)] = 0.3
    """The longest delay of a packet on a healthy network."""
    socket_bytes: Annotated[int, Meta(ge=4096)] = 1 << 20
    preemption: Annotated[float, Meta(ge=0.0, le=1.0)] = 0.02
    pause_ms: Milliseconds = 1.0
    """How long the driver waits at each pause of its program."""
    settings: dict[str, int | float] = {}
    """The cluster's settings that differ from the defaults."""
    spare_nodes: Annotated[int, Meta(ge=0, le=20)] = 0
    """The number of nodes beyond those of the shape. This many may be lost permanently."""
    markets: tuple[Market, ...] = ()
    """The market type of each node. Further ones have no label."""
    driver_market: Market = ""
    """The market type of the driver's own node."""
    zones: Annotated[int, Meta(ge=0, le=20)] = 0
    """The number of zones, to which the nodes are assigned in turn."""

    def labels_of(self, node: int) -> dict[str, str]:
        market = self.markets[node] if node < len(self.markets) else ""
        labels = {MARKET_LABEL: market, ZONE_LABEL: f"zone{node % self.zones}" if self.zones else ""}
        return {name: value for name, value in labels.items() if value}


class ScenarioCluster(SimCluster):
    """A cluster with the nodes of a layout and a shape, which may lose its spare machines permanently."""

    disk_type = Disk
    network_type = ScenarioNetwork
    network: ScenarioNetwork

    def __init__(self, sim: Simulation, layout: Layout, shape: Shape) -> None:
        super().__init__(
            sim,
            latency_ms=layout.latency_ms,
            socket_bytes=layout.socket_bytes,
            preemption=layout.preemption,
            heads=layout.heads,
            settings={"inline_bytes_max": shape.inline_bytes, **layout.settings},
            store_bytes=shape.store_bytes,
        )
        self.spare_nodes = layout.spare_nodes
        self.spare_heads = (layout.heads - 1) // 2
        """How many nodes, and how many heads, the cluster can do without."""
        self.scarce = shape.scarce
        self.nodes = [
            self.new_host(f"node{number}", shape.cpus, shape.resources_of(number))
            for number in range(shape.nodes + layout.spare_nodes)
        ]
        for number, host in enumerate(self.nodes):
            host.spec.labels = layout.labels_of(number)
        self.abandoned: list[Host] = []
        """Hosts that are broken for good. They are no longer among `hosts`, and nothing is expected of them."""
        if not layout.driver_on_head:
            self.home = self.new_host("home", 0, {})
        self.home.spec.num_cpus = shape.driver_cpus
        if layout.driver_market:
            self.home.spec.labels = {MARKET_LABEL: layout.driver_market}

    def abandon(self, host: Host) -> None:
        (self.heads if host in self.heads else self.nodes).remove(host)
        self.abandoned.append(host)
        host.expects_exit = True

    def leader(self) -> Host | None:
        for head in self.heads:
            hosting = node.hosting if (node := head.running) is not None else None
            if hosting is not None and (hosting.host is None or hosting.host.replica.is_leader):
                return head
        return None

    def cores(self) -> list[tuple[Process, Core]]:
        """The live drivers and workers, except on abandoned machines."""
        abandoned = [host.machine for host in self.abandoned]
        return [(process, core) for process, core in super().cores() if process.machine not in abandoned]
