"""A cluster that supports network and disk faults, because its processes install `layer.py`.

Role: shell. With network namespaces (`machines.py`), each member has its own, and cuts are real. With a firewall, so
are ICMP errors and packet loss. The layer emulates everything else.

    with LayeredCluster(heads=3, nodes=2) as cluster:
        cluster.board.hold("a cut", [Condition("cut", "head 0")])
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from ftray.chaos import firewall, layer
from ftray.chaos.board import Board
from ftray.chaos.conditions import Condition, Conditions, PathState
from ftray.chaos.machines import Machines, why_no_firewall
from ftray.cluster_utils import Cluster, NodeProcess
from ftray.raylet.session import scratch


class NamespaceBoard(Board):
    """Applies cuts between namespaces instead of inside the processes."""

    def __init__(self, folder: str, machines: Machines) -> None:
        self._machines = machines
        super().__init__(folder)

    def emulated(self, held: list[Condition]) -> list[Condition]:
        has_firewall = not why_no_firewall()
        real = [each for each in held if each.what == "cut" or (has_firewall and each.what == "lossy")]
        silent = Conditions([each for each in real if not (has_firewall and each.icmp)])
        self._machines.cut(lambda sender, receiver: silent.path(sender, receiver).cut)
        if has_firewall:
            self._machines.filter(lambda sender, receiver: _action(Conditions(real).path(sender, receiver)))
        return [each for each in held if each not in real]


def _action(path: PathState) -> str:
    if path.icmp:
        return firewall.ICMP_ERRORS[path.icmp]
    return firewall.loss(path.lost) if path.lost else ""


class LayeredCluster(Cluster):
    """A `Cluster` with the fault layer. `hooks` gives extra hooks for each process. With `machines`, which the cluster
    closes, this thread stays in the switch's namespace until shutdown."""

    def __init__(
        self,
        heads: int = 3,
        nodes: int = 0,
        *,
        hooks: Callable[[str], list[tuple[str, str]]] = lambda name: [],
        machines: Machines | None = None,
        **more: Any,
    ) -> None:
        self._machines = machines
        folder = scratch.make()
        self.board = NamespaceBoard(folder, machines) if machines is not None else Board(folder)
        self._extra_hooks = hooks
        try:
            super().__init__(heads, nodes, hooks=self.hooks_of, **more)
        except BaseException:
            self._clean_up()
            raise

    def host_of(self, name: str) -> str:
        return self._machines.address(name) if self._machines is not None else super().host_of(name)

    def inside(self, name: str) -> AbstractContextManager[None]:
        if self._machines is None:
            return super().inside(name)
        self._machines.address(name)
        self.board.republish()  # a member that is cut off from all must be cut off from a new machine too
        return self._machines.inside(name)

    def remove_node(self, node: NodeProcess, signum: int = signal.SIGTERM, allow_graceful: bool = True) -> None:
        leaves = node in self.nodes  # a head restarts under the same name
        super().remove_node(node, signum, allow_graceful)
        if leaves and self._machines is not None:
            self._machines.vacate(node.name)

    def hooks_of(self, name: str) -> list[tuple[str, str]]:
        """The hooks for a member's processes, including the drivers on its node."""
        return [("ftray.chaos.layer:install", layer.argument(self.board.folder, name)), *self._extra_hooks(name)]

    def connect(self, namespace: str | None = None, **arguments: Any) -> Any:
        """Connects like `Cluster.connect`, on a cluster without network namespaces. This process shares the faults of
        the first node."""
        if self._machines is not None or not self.nodes:
            raise ValueError("connect() needs a cluster with at least one node and without network namespaces")
        layer.uninstall()
        layer.install(layer.argument(self.board.folder, self.nodes[0].name))
        return self._join(self.nodes[0].session_dir, namespace, arguments)

    def shutdown(self) -> None:
        """Shuts down the cluster and removes the layer."""
        super().shutdown()
        self._clean_up()

    def _clean_up(self) -> None:
        layer.uninstall()
        scratch.remove(self.board.folder)
        if self._machines is not None:
            self._machines.close()
