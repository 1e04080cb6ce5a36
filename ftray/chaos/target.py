"""The cluster under test: its processes, their current tasks, and the replacement of killed ones.

Role: shell around `cluster_utils.Cluster`.

Rules: the node `home` is spared, because the drivers are connected to it and die with it. Frozen nodes are not queried.
Replacements start in threads, so they do not block the run.
"""

from __future__ import annotations

import glob
import os
import random
import re
import signal
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from ftray.base.wire.node_queries import GetNode, StartDrain
from ftray.base.wire.queries import NodeQuery
from ftray.base.wire.tool_client import ToolClient, ToolError
from ftray.chaos import task_marks
from ftray.chaos.board import Board
from ftray.chaos.control import GcsProbe
from ftray.chaos.driver import Driver
from ftray.chaos.trace import History, TraceReader
from ftray.cluster_utils import Cluster, ClusterError, NodeProcess
from ftray.exceptions import FtrayError
from ftray.raylet.session import signals

ASK_S = 2.0
LEADER_S = 0.3
DRAIN_S = 2.0
"""The deadline for tasks on a draining node."""
DRAINED_S = 30.0
"""The timeout for the whole drain."""
RESOURCES = ("num_cpus", "num_gpus", "resources", "labels")


_TRACEBACK = re.compile(r"^Traceback \(most recent call last\):\n(?: .*\n)*  File (.*)\n(?:    .*\n)*(\w[\w.]*)", re.M)
_FAILED_JOB = re.compile(r" ERROR job \w+ failed: .*\n(?:(?!\d{4}-\d\d-\d\d ).*\n)*")
"""A node's record of the exception that has ended a program, which is no defect of ftray."""


class Logs:
    """Finds exceptions in the logs of all sessions in a folder. They are defects even if they have no visible effect.
    Logs are read during the run, because those of dead nodes get deleted."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._read: dict[Path, int] = {}
        self._found: Counter[str] = Counter()

    def exceptions(self) -> list[str]:
        """The exceptions logged so far, one line per type and location."""
        former, self._read = self._read, {}
        for path in map(Path, glob.glob(f"{glob.escape(self._folder)}/session_*_*/logs/raylet.log")):
            try:
                with path.open("rb") as file:
                    file.seek(former.get(path, 0) if former.get(path, 0) <= path.stat().st_size else 0)
                    text = file.read().decode("utf-8", "replace")
                    self._read[path] = file.tell()
            except FileNotFoundError:
                continue
            text = _FAILED_JOB.sub("\n", text)
            self._found.update(f"{name} at {place}" for place, name in _TRACEBACK.findall(text))
        return [f"{count} × {what}" for what, count in self._found.most_common()]


class FaultContext:
    """The injectors' view of the cluster. The first of `drivers` is spared. `traced`: whether the workload's tasks are
    in the trace. Those of user scripts are not, but may have marks (`task_marks.py`). The trace is in the
    cluster's folder unless `trace` names another file. The caller closes `gcs_probe`."""

    def __init__(self, cluster: Cluster, home: NodeProcess, rng: random.Random, traced: bool, trace: str = "") -> None:
        self.cluster = cluster
        self.home = home
        self.rng = rng
        self.traced = traced
        self.drivers: Sequence[Driver] = ()
        self.history = History()
        self.trace = TraceReader(trace or os.path.join(self.folder, "trace"), self.history)
        self.gcs_probe = GcsProbe(cluster.endpoints, cluster.token, tls_dir=cluster.tls_dir)
        self.logs = Logs(self.folder)
        self.board: Board | None = getattr(self.cluster, "board", None)
        """The board of conditions; None if the cluster's processes do not read one."""
        self.helpers: list[subprocess.Popen[bytes]] = []
        """Running helper processes that implement faults."""
        self.stopped: set[int] = set()
        """The frozen processes."""
        self.failed: list[str] = []
        """The errors of failed replacements."""
        self.over = False
        """Whether the injection of faults has ended."""

    @property
    def folder(self) -> str:
        return self.cluster.session_root

    def roots(self) -> dict[int, str]:
        """The ancestors of all other processes of the run, with their names."""
        drivers = {each.process.pid: f"driver {each.number}" for each in self.drivers if not each.is_gone}
        return {node.pid: node.name for node in self.cluster.list_all_nodes()} | drivers

    def ask[A](self, node: NodeProcess, query: NodeQuery[A]) -> A | None:
        """A node's reply to a query, or None if it does not answer."""
        if not node.ready or node.pid in self.stopped:
            return None
        try:
            return self.query(node, query, ASK_S)
        except OSError, FtrayError, ToolError:
            return None

    def query[A](self, node: NodeProcess, query: NodeQuery[A], timeout_s: float) -> A:
        """Queries a node as the CLI does. Raises OSError, FtrayError, ToolError."""
        with ToolClient(node.ready["raylet_endpoint"], bytes.fromhex(self.cluster.token), timeout_s=timeout_s) as tool:
            return tool.ask(query)

    def running(self) -> dict[int, str]:
        """The current task of each process, according to the trace."""
        self.trace.read()
        return self.history.running()

    def tasks_of(self, pids: Iterable[int]) -> dict[int, str]:
        """The task that each of these processes is running or died in. Idle ones are omitted."""
        if not self.traced:
            return task_marks.tasks_of(self.trace.path, pids)
        running = self.history.running()
        return {pid: running[pid] for pid in pids if pid in running}

    def workers(self) -> list[tuple[NodeProcess, dict[str, Any]]]:
        """All worker processes, with their nodes."""
        answers = [(node, self.ask(node, GetNode())) for node in list(self.cluster.nodes)]
        return [
            (node, row) for node, status in answers if status is not None for row in status["workers"] if row["pid"]
        ]

    def leader(self) -> int | None:
        """The leader's index, or None if it is not known promptly."""
        try:
            return self.cluster.leader(timeout_s=LEADER_S)
        except FtrayError:
            return None

    # --- signals ------------------------------------------------------------------------------------------------------

    def kill(self, pid: int) -> bool:
        """Sends SIGKILL. Returns whether the cluster had such a process."""
        return signals.kill(pid, self.roots())

    def stop(self, pid: int) -> bool:
        """Freezes a process until `resume`. In other respects it is like `kill`."""
        self.stopped.add(pid)
        if signals.stop(pid, self.folder, self.roots()):
            return True
        self.stopped.discard(pid)
        return False

    def resume(self, pid: int) -> None:
        self.stopped.discard(pid)
        signals.resume(pid, self.roots())

    def resume_all(self) -> None:
        """Ends all faults, however the fault phase ended."""
        self.over = True
        if self.board is not None:
            self.board.clear()
        for helper in list(self.helpers):
            helper.kill()
            helper.wait()
        for pid in list(self.stopped):
            self.resume(pid)

    # --- replacements -------------------------------------------------------------------------------------------------

    def again(self, work: Callable[[], Any]) -> threading.Thread:
        """Runs `work`, which starts replacements, in a thread."""

        def run() -> None:
            try:
                work()
            except (FtrayError, OSError, ToolError, ValueError) as error:
                self.failed.append(str(error))

        thread = threading.Thread(target=run, name="chaos-successor", daemon=True)
        thread.start()
        return thread

    def replace_node(self, node: NodeProcess, signum: int = signal.SIGKILL) -> None:
        """Removes a node and adds a new one like it."""
        self.cluster.remove_node(node, signum)
        self.add_like(node)

    def drain(self, node: NodeProcess) -> None:
        """Drains a node and removes it. Raises ClusterError if it does not exit gracefully."""
        self.query(node, StartDrain(DRAIN_S, "by ftray chaos"), DRAINED_S)
        node.wait(DRAINED_S)
        self.cluster.remove_node(node)
        if node.process.returncode:
            raise ClusterError(f"node {node.node_id[:6]} did not exit gracefully after a drain of {DRAINED_S:g} s")

    def add_like(self, node: NodeProcess) -> None:
        """Adds a node with the resources of another."""
        self.cluster.add_node(**{name: node.spec[name] for name in RESOURCES if name in node.spec})

    def restart_heads(self, indices: Iterable[int]) -> None:
        killed = list(indices)
        for index in killed:
            if self.cluster.heads[index] is not None:
                self.cluster.stop_head(index, signal.SIGKILL)
        self.cluster.restart_heads(killed)


def name_of(pid: int, row: dict[str, Any], node: NodeProcess) -> str:
    """A worker's display name."""
    return f"{'actor' if row['actor_id'] else 'worker'} {pid} of node {node.node_id[:6]}"
