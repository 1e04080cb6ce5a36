"""Lists the workers of the demo's three nodes, and kills a whole node.

Role: shell around `cluster_utils.Cluster`. The driver's own node is spared, because the driver would end with it. A new
node replaces the killed one.

Recovery time runs from just before the `kill` system call until another node starts an interrupted task. Results that
existed only on the dead node are reconstructed on demand.
"""

from __future__ import annotations

import random
import signal
import threading
from typing import Any

from ftray.chaos.trace import History, clock_ms
from ftray.cluster_utils import Cluster, NodeProcess
from ftray.demo.killer import NODE, Kill
from ftray.exceptions import FtrayError
from ftray.session import signals
from ftray.wire.tool_client import ToolClient, ToolError

ASK_S = 2.0


class Nodes:
    """Lists workers, and kills and replaces nodes. `own` is the id of the driver's node."""

    def __init__(self, cluster: Cluster, own: str, history: History, rng: random.Random) -> None:
        self._cluster = cluster
        self._own = own
        self._history = history
        self._rng = rng
        self._restart: threading.Thread | None = None
        self.failed: list[str] = []
        """Errors from starting replacement nodes."""

    def workers(self) -> list[dict[str, Any]]:
        """Returns the worker processes that the nodes report."""
        return [row for node in self._cluster.nodes for row in self._workers_of(node)]

    def _workers_of(self, node: NodeProcess) -> list[dict[str, Any]]:
        if not node.ready:
            return []  # still starting
        token = bytes.fromhex(self._cluster.token)
        try:
            with ToolClient(node.ready["raylet_endpoint"], token, timeout_s=ASK_S) as tool:
                workers: list[dict[str, Any]] = tool.query("node")["workers"]
                return workers
        except (OSError, FtrayError, ToolError):  # it is gone
            return []

    def __call__(self) -> Kill | None:
        """Kills a node that is running a task. Returns None if there is none, or the last one is not yet replaced."""
        if self.failed or (self._restart is not None and self._restart.is_alive()):
            return None
        running = self._history.running()
        found = []
        for node in self._cluster.nodes:
            busy = [row["pid"] for row in self._workers_of(node) if row["pid"] in running]
            if busy and node.node_id != self._own:
                found.append((node, busy[0]))
        if not found:
            return None
        node, worker = self._rng.choice(found)
        kill = Kill(NODE, node.pid, clock_ms(), running[worker], worker)
        signals.kill(node.pid)
        self._restart = threading.Thread(target=self._replace_node, args=(node,), name="demo-node", daemon=True)
        self._restart.start()
        return kill

    def _replace_node(self, node: NodeProcess) -> None:
        try:
            self._cluster.remove_node(node, signal.SIGKILL)
            self._cluster.add_node()
        except (FtrayError, OSError, ValueError) as error:
            self.failed.append(str(error))

    def wait(self) -> None:
        """Waits until the last killed node has been replaced."""
        if self._restart is not None:
            self._restart.join()
