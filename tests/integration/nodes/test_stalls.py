"""Processes that stand still for a while and go on: nothing is taken for dead, and nothing is lost."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from support.processes import freeze, wait_until

import ftray
from ftray.cluster_utils import Cluster


@ftray.remote(num_cpus=1)
class Counter:
    """One that remembers, so that a restart would show."""

    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count


def test_a_node_that_stalls_gets_no_new_work_until_it_goes_on() -> None:
    with Cluster(heads=1, nodes=1, config={"heartbeat_late_ms": 300}) as cluster:
        cluster.connect()
        counter = Counter.remote()
        assert ftray.get(counter.add.remote(), timeout=20) == 1
        (head,), (node,) = cluster.heads, cluster.nodes
        assert head is not None
        log = Path(head.session_dir, "logs", "raylet.log")
        freeze(node.pid)
        try:
            wait_until(lambda: f"node {node.node_id} is suspect" in log.read_text(), what="its silence is noticed")
            later = Counter.remote()
            called = later.add.remote()
            assert ftray.get(counter.add.remote(), timeout=20) == 2  # its workers have not stalled
        finally:
            os.kill(node.pid, signal.SIGCONT)
        assert ftray.get(called, timeout=20) == 1
        assert ftray.get(counter.add.remote(), timeout=20) == 3
        assert all(each["Alive"] for each in ftray.nodes())


def test_new_functions_run_while_the_only_head_stalls() -> None:
    with Cluster(heads=1, nodes=1) as cluster:
        cluster.connect()
        assert ftray.get(ftray.remote(lambda: 1).remote(), timeout=20) == 1
        (head,) = cluster.heads
        assert head is not None
        freeze(head.pid)
        try:
            nested = ftray.remote(lambda: ftray.get(ftray.remote(lambda: "new").remote()))
            assert ftray.get(nested.remote(), timeout=20) == "new"
        finally:
            os.kill(head.pid, signal.SIGCONT)
