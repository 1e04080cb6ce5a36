"""A cluster whose members each have a network namespace (`machines.py`), so that cuts between them are real.

Role: shell. With a firewall, ICMP errors and packet loss are real too. The fault layer emulates everything else. A
user's program never runs here, since it may need the network.
"""

from __future__ import annotations

import signal
from contextlib import AbstractContextManager
from typing import Any

from chaos.harness import firewall
from chaos.harness.machines import Machines, why_no_firewall
from ftray.chaos.board import Board
from ftray.chaos.conditions import Condition, Conditions, PathState
from ftray.chaos.layered import LayeredCluster
from ftray.cluster_utils import NodeProcess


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


class NamespaceCluster(LayeredCluster):
    """Takes the arguments of `LayeredCluster`. This thread stays in the switch's namespace until shutdown."""

    def __init__(self, *arguments: Any, **more: Any) -> None:
        self._machines = Machines()
        super().__init__(*arguments, **more)

    def _new_board(self, folder: str) -> Board:
        return NamespaceBoard(folder, self._machines)

    def host_of(self, name: str) -> str:
        return self._machines.address(name)

    def inside(self, name: str) -> AbstractContextManager[None]:
        self._machines.address(name)
        self.board.republish()  # a member that is cut off from all must be cut off from a new machine too
        return self._machines.inside(name)

    def remove_node(self, node: NodeProcess, signum: int = signal.SIGTERM, allow_graceful: bool = True) -> None:
        leaves = node in self.nodes  # a head restarts under the same name
        super().remove_node(node, signum, allow_graceful)
        if leaves:
            self._machines.vacate(node.name)

    def connect(self, namespace: str | None = None, **arguments: Any) -> Any:
        raise ValueError("connect() needs a cluster without network namespaces")

    def _clean_up(self) -> None:
        super()._clean_up()
        self._machines.close()
