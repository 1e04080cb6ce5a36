"""What a workload tells the program that runs it: where its work ran, how long it took, and when to kill a node.

They talk through files in the folder WORKLOAD_FOLDER. Without that variable a workload runs once, undisturbed.

    visited/NODE   work ran on that node
    mortal/NODE    that node may be killed
    victim         a link to the id of the node on which work has stopped, and waits to be killed
    rounds         a line for each round: seconds, and CPU seconds of the caller and all its processes
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import ray


class Probe:
    """Made in the driver. It can be passed to workers."""

    def __init__(self) -> None:
        self.folder = Path(os.environ.get("WORKLOAD_FOLDER") or tempfile.mkdtemp(prefix="workload"))
        self.rounds = int(os.environ.get("WORKLOAD_ROUNDS", "1"))
        self.on_cluster = "RAY_ADDRESS" in os.environ
        self.faulty = (self.folder / "mortal").exists()
        self._began = (0.0, 0.0)
        (self.folder / "visited").mkdir(exist_ok=True)

    def visit(self, may_die: bool = True) -> None:
        """Called in the middle of work. The first call on a mortal node with `may_die` never returns."""
        node = ray.get_runtime_context().get_node_id()
        (self.folder / "visited" / node).touch()
        if self.faulty and may_die and (self.folder / "mortal" / node).exists():
            with contextlib.suppress(FileExistsError):
                (self.folder / "victim").symlink_to(node)
                threading.Event().wait()

    def measure[T](self, work: Callable[[], T]) -> T:
        """Runs and times each round. Returns the last result."""
        for _ in range(self.rounds):
            self.begin()
            result = work()
            self.end()
        return result

    def begin(self) -> None:
        cpu_s = _cpu_s()
        self._began = time.perf_counter(), cpu_s

    def end(self) -> None:
        seconds = time.perf_counter() - self._began[0]
        with (self.folder / "rounds").open("a") as file:
            print(seconds, _cpu_s() - self._began[1], file=file)


def _cpu_s() -> float:
    total = 0.0
    for process in psutil.Process().parent().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            total += sum(process.cpu_times()[:4])
    return total
