"""SIGTERM to all processes of a node drains it; SIGTERM to one worker ends that worker."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from support.processes import wait_for_file, wait_until

import ftray
from ftray.cluster_utils import Cluster, NodeProcess
from ftray.exceptions import WorkerCrashedError

pytestmark = pytest.mark.slow
LIMIT_S = 20.0
on_node = ftray.remote(resources={"target": 1}, max_retries=0)


@pytest.fixture
def node() -> Iterator[NodeProcess]:
    with Cluster(heads=1, nodes=1) as cluster:
        cluster.connect()
        yield cluster.add_node(num_cpus=1, resources={"target": 1})


@pytest.mark.parametrize("order", [1, -1], ids=["node first", "workers first"])
def test_a_running_task_finishes_and_its_result_is_moved(node: NodeProcess, tmp_path: Path, order: int) -> None:
    @on_node
    def work() -> bytes:
        (tmp_path / "started").touch()
        while not (tmp_path / "finish").exists():
            time.sleep(0.01)
        return b"x" * 10**6

    result = work.remote()
    wait_for_file(tmp_path / "started")
    raylet = psutil.Process(node.process.pid)
    for process in [raylet, *raylet.children(recursive=True)][::order]:
        process.terminate()
    log = Path(node.ready["session_dir"], "logs", "raylet.log")
    wait_until(lambda: "leaving" in log.read_text(), LIMIT_S)
    raylet.terminate()  # As forwarded by `ftray start --block`.
    (tmp_path / "finish").touch()
    assert node.process.wait(LIMIT_S) == 0
    assert ftray.get(result, timeout=LIMIT_S) == b"x" * 10**6


def test_a_worker_that_alone_is_signalled_exits(node: NodeProcess) -> None:
    with pytest.raises(WorkerCrashedError, match="SIGTERM"):
        ftray.get(on_node(lambda: os.kill(os.getpid(), signal.SIGTERM)).remote(), timeout=LIMIT_S)
    assert ftray.get(on_node(lambda: 1).remote(), timeout=LIMIT_S) == 1
