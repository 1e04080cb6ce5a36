"""Runs the cases of a program on two local nodes: with three heads of ftray (`ftray run PROGRAM [CASE...]`), or with
one of Ray (`python ...`).

A case is a function `case_NAME(cluster, folder)`. Heads run no work that asks for CPUs, so any node with work can be
killed.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import ray
from ray.cluster_utils import Cluster

STORE_BYTES = 200 << 20
CPUS_PER_NODE = 2
WAIT_S = 300


class Nodes:
    def __init__(self) -> None:
        if ray.__name__ == "ftray":
            self.cluster = Cluster(heads=3, nodes=0, head_num_cpus=0, object_store_bytes=STORE_BYTES)
            # Drivers find no node's folder, so they start nodes of their own, and outlive the cluster's.
            own_root = tempfile.mkdtemp(dir=self.cluster.session_root, prefix="d")
            os.environ.update(self.cluster.environ, FTRAY_SESSION_ROOT=own_root)
        else:
            head = {"num_cpus": 0, "object_store_memory": STORE_BYTES, "include_dashboard": False}
            self.cluster = Cluster(initialize_head=True, head_node_args=head)
        self.workers: dict[str, object] = {}
        self.add()
        self.add()

    def connect(self) -> None:
        ray.init(address=self.cluster.address)

    def add(self) -> None:
        node = self.cluster.add_node(num_cpus=CPUS_PER_NODE, memory=4 << 30, object_store_memory=STORE_BYTES)
        self.workers[node.node_id] = node

    def replace(self, node_id: str, notice_s: float = 0) -> None:
        """Kills a node, and adds another. Only ftray's cluster can give notice."""
        node = self.workers.pop(node_id)
        if notice_s:
            command = [sys.executable, "-m", "ftray.cli", "drain", node_id, "--yes", f"--deadline={notice_s}"]
            subprocess.run(command, check=True)
        else:
            self.cluster.remove_node(node, allow_graceful=False)
        self.add()

    @contextlib.contextmanager
    def on_request(self, marker: Path, notice_s: float = 0) -> Iterator[None]:
        """Replaces the node of the first worker that calls `request_fault(marker)` during the block."""
        ended = threading.Event()
        struck = []

        def watch() -> None:
            while not ended.wait(0.02):
                if marker.exists():
                    node_id = marker.read_text()
                    self.replace(node_id, notice_s)
                    struck.append(node_id)
                    return

        thread = threading.Thread(target=watch)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
        assert struck, "no node was struck"


def until(condition: Callable[[], Any], what: str) -> Any:
    """Returns the first result of `condition` that is true."""
    deadline = time.monotonic() + WAIT_S / 5
    while not (result := condition()):
        assert time.monotonic() < deadline, f"never: {what}"
        time.sleep(0.05)
    return result


def is_first(marker: Path) -> bool:
    """True for one caller in the cluster. The marker then holds the id of its node."""
    with tempfile.NamedTemporaryFile("w", dir=marker.parent) as draft:
        draft.write(ray.get_runtime_context().get_node_id())
        draft.flush()
        try:
            os.link(draft.name, marker)
        except FileExistsError:
            return False
    return True


def request_fault(marker: Path) -> None:
    """The first caller waits to die with its node."""
    if is_first(marker):
        time.sleep(WAIT_S)
        raise AssertionError("this node was not killed")


def crash_once(marker: Path) -> None:
    """The first caller's process is killed."""
    if is_first(marker):
        os.kill(os.getpid(), 9)


def main(program: dict[str, object]) -> None:
    cases = {name.removeprefix("case_"): case for name, case in program.items() if name.startswith("case_")}
    nodes = Nodes()
    failures = []
    try:
        nodes.connect()
        for name in sys.argv[1:] or cases:
            with tempfile.TemporaryDirectory() as folder:
                began = time.monotonic()
                try:
                    cases[name](nodes, Path(folder))
                except Exception:
                    failures.append(f"case {name} failed: {traceback.format_exc()}")
                    print(failures[-1], flush=True)
                print(f"\ncase {name} took {time.monotonic() - began:.1f} s", flush=True)
    finally:
        ray.shutdown()
        nodes.cluster.shutdown()
    if failures:
        sys.exit("\n".join(failures))
    if ray.__name__ == "ftray":
        assert "ray/_raylet.so" not in Path("/proc/self/maps").read_text()
