"""A cluster whose connections and disks can be broken: its processes have the layer of `layer.py`.

Role: shell. Where there may be machines (`machines.py`), each member is on one of its own, and cuts are made between
those, as are ICMP errors and packet loss if they have a firewall; all else is the layer's.

    with LayeredCluster(heads=3, nodes=2) as cluster:
        cluster.board.hold("a cut", [Condition("cut", "head 0")])
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

from ftray.chaos import firewall, layer
from ftray.chaos.board import Board
from ftray.chaos.conditions import Condition, Conditions, Way
from ftray.chaos.machines import Machines, why_no_firewall
from ftray.cluster_utils import Cluster, NodeProcess
from ftray.raylet import scratch


class CuttingBoard(Board):
    """Has machines cut off from each other, in place of their processes."""

    def __init__(self, folder: str, machines: Machines) -> None:
        self._machines = machines
        super().__init__(folder)

    def left(self, held: list[Condition]) -> list[Condition]:
        has_firewall = not why_no_firewall()
        real = [each for each in held if each.what == "cut" or (has_firewall and each.what == "lossy")]
        silent = Conditions([each for each in real if not (has_firewall and each.icmp)])
        self._machines.cut(lambda sender, receiver: silent.way(sender, receiver).cut)
        if has_firewall:
            self._machines.filter(lambda sender, receiver: _action(Conditions(real).way(sender, receiver)))
        return [each for each in held if each not in real]


def _action(way: Way) -> str:
    if way.icmp:
        return firewall.ICMP_ERRORS[way.icmp]
    return firewall.loss(way.lost) if way.lost else ""


class LayeredCluster(Cluster):
    """See the module. `hooks` are more of them, for all processes; the rest is as for `Cluster`. With `machines`, which
    the cluster closes, this thread is on their switch for as long as the cluster lives."""

    def __init__(
        self, heads: int = 3, nodes: int = 0, *, hooks: Sequence[tuple[str, str]] = (),
        machines: Machines | None = None, **more: Any,
    ) -> None:  # fmt: skip
        self._machines = machines
        folder = scratch.make()
        self.board = CuttingBoard(folder, machines) if machines is not None else Board(folder)
        self._more = list(hooks)
        try:
            super().__init__(heads, nodes, hooks=self.hooks_of, **more)
        except BaseException:
            self._tidy()
            raise

    def host_of(self, name: str) -> str:
        return self._machines.address(name) if self._machines is not None else super().host_of(name)

    def inside(self, name: str) -> AbstractContextManager[None]:
        if self._machines is None:
            return super().inside(name)
        self._machines.address(name)
        self.board.renew()  # what is cut off from all is so from a new machine, too
        return self._machines.inside(name)

    def remove_node(self, node: NodeProcess, signum: int = signal.SIGTERM, allow_graceful: bool = True) -> None:
        leaves = node in self.nodes  # a head comes back under its name
        super().remove_node(node, signum, allow_graceful)
        if leaves and self._machines is not None:
            self._machines.vacate(node.name)

    def hooks_of(self, name: str) -> list[tuple[str, str]]:
        """Those of a member's processes; programs that run on its node need them, too."""
        return [("ftray.chaos.layer:install", layer.argument(self.board.folder, name)), *self._more]

    def connect(self, namespace: str | None = None, **arguments: Any) -> Any:
        """As of `Cluster`, without machines. This process is one of the first node, and has its faults."""
        if self._machines is not None or not self.nodes:
            raise ValueError("a program can only connect to such a cluster if that has a node, and no machines")
        layer.uninstall()
        layer.install(layer.argument(self.board.folder, self.nodes[0].name))
        return self._join(self.nodes[0].session_dir, namespace, arguments)

    def shutdown(self) -> None:
        """As of `Cluster`."""
        super().shutdown()
        self._tidy()

    def _tidy(self) -> None:
        layer.uninstall()
        scratch.remove(self.board.folder)
        if self._machines is not None:
            self._machines.close()
