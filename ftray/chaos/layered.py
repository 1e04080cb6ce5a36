"""A cluster that supports network and disk faults, because its processes install `layer.py`.

Role: shell. The layer emulates all of these faults. For the shipped workloads, `chaos/harness/namespaces.py` makes
those of the network real.

    with LayeredCluster(heads=3, nodes=2) as cluster:
        cluster.board.hold("a cut", [Condition("cut", "head 0")])
"""

from __future__ import annotations

from typing import Any

from ftray.chaos import layer
from ftray.chaos.board import Board
from ftray.cluster_utils import Cluster
from ftray.raylet.session import scratch


class LayeredCluster(Cluster):
    """A `Cluster` with the fault layer. `hooks` gives extra hooks for each process."""

    def __init__(self, heads: int = 3, nodes: int = 0, **more: Any) -> None:
        self.board = self._new_board(scratch.make())
        try:
            super().__init__(heads, nodes, **more)
        except BaseException:
            self._clean_up()
            raise

    def _new_board(self, folder: str) -> Board:
        return Board(folder)

    def hooks_of(self, name: str) -> list[tuple[str, str]]:
        """The hooks for a member's processes, including the drivers on its node."""
        return [("ftray.chaos.layer:install", layer.argument(self.board.folder, name)), *super().hooks_of(name)]

    def connect(self, namespace: str | None = None, **arguments: Any) -> Any:
        """Connects like `Cluster.connect`. This process shares the faults of the first node."""
        if not self.nodes:
            raise ValueError("connect() needs a cluster with at least one node")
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
