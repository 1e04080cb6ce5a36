"""The machines, timing and settings of a simulated cluster.

Role: plain data.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from ftray.base.wire.domains import MARKET_LABEL, ZONE_LABEL
from ftray.chaos.faults import Milliseconds

REMOTE_AMOUNT = 1_000.0
Market = Literal["", "spot", "on-demand"]


class Shape(msgspec.Struct, frozen=True, kw_only=True):
    """What the cluster offers. A node that is lost must be replaced by one with the same resources."""

    nodes: int = 3
    """Nodes besides the driver's, which must not be lost."""
    cpus: int = 2
    """The CPUs of each node besides the driver's."""
    driver_cpus: int = 0
    store_bytes: int = 64 << 20
    remote: str = "remote"
    """A custom resource of every node but the driver's; empty if there is none."""
    scarce: str = "scarce"
    """A custom resource of which the whole cluster has one unit, on node 0; empty if there is none."""
    inline_bytes: int = 100 * 1024
    """The setting `inline_bytes_max`."""
    lineage_bytes: int = 0
    """The setting `lineage_bytes_max` if it is so small that lineage may be evicted, else 0."""
    calls: int = 20
    """The approximate number of remote calls in a program."""
    durable: bool = False
    """Programs use `copies`, `timeout_s`, durable actors and queues, and more references escape from their owners."""
    checkpoints: bool = False
    """The driver has a `checkpoint_dir`."""

    def resources_of(self, node: int) -> dict[str, float]:
        """The custom resources of a node, counted from 0 without the driver's."""
        resources = {self.remote: REMOTE_AMOUNT} if self.remote else {}
        return {**resources, self.scarce: 1.0} if self.scarce and node == 0 else resources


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
    """The number of nodes beyond those of the shape. This many may be lost permanently. So many may be lost for
    good."""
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
