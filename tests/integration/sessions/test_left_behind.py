"""What programs leave that are killed at a bad moment: it ends by itself, or is swept by what starts next."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest
from support.processes import Driver, wait_for_none, wait_until

import ftray
from ftray.cluster_utils import free_ports

WAITS = """
from ftray.cluster_utils import Cluster, NodeProcess
cluster = Cluster(initialize_head=False)
print("folder", cluster.session_root)
spec = {**cluster._common, "head": False, "address": sys.argv[1], "num_cpus": 1, "join_timeout_ms": 1e6}
waiting = [NodeProcess({**spec, "lifeline": lifeline}) for lifeline in (True, False)]
print("started")
time.sleep(1000)
"""


@pytest.mark.cold_starts
def test_nodes_that_were_starting_end_with_their_program() -> None:
    """They wait for a head that is not there, and would do so for long."""
    (port,) = free_ports(1)
    with Driver(WAITS.replace("sys.argv[1]", repr(f"127.0.0.1:{port}"))) as driver:
        folder = Path(driver.wait_for("folder "))
        driver.wait_for("started")
        wait_until(lambda: len(list(folder.glob("session_*/sockets/raylet.sock"))) == 2, 30.0, "sockets of both")
        driver.signal(signal.SIGKILL)
        driver.finish()
        wait_for_none(driver.left, 20.0, "processes")


@pytest.mark.cold_starts
def test_a_command_that_is_killed_leaves_no_node(tmp_path_factory: pytest.TempPathFactory) -> None:
    root = tmp_path_factory.mktemp("r")
    heads = ",".join(f"127.0.0.1:{port}" for port in free_ports(3))
    code = f"""
    os.execv(sys.executable, [sys.executable, "-m", "ftray.cli", "start", "--head", "--heads", {heads!r}, "--port",
        {heads.rpartition(":")[2]!r}, "--session-root", {str(root)!r}])
    """
    with Driver(code, env={"FTRAY_TOKEN": "ab" * 32}) as driver:
        wait_until(lambda: list(root.glob("session_*/sockets/raylet.sock")), 30.0, "the head waits for the others")
        driver.signal(signal.SIGKILL)
        driver.finish()
        wait_for_none(driver.left, 20.0, "processes")


@pytest.mark.alone  # each session that starts sweeps
def test_a_killed_programs_cluster_ends_and_is_swept(tmp_path: Path) -> None:
    """Though a child of the program lives on."""
    code = """
    import warnings
    warnings.simplefilter("ignore")
    from ftray.cluster_utils import Cluster
    cluster = Cluster(heads=1, nodes=1)
    print("folder", cluster.session_root)
    child = os.fork()
    if child == 0:
        time.sleep(1000)
    print("child", child)
    for pid in (cluster.nodes[0].pid, os.getpid()):
        os.kill(pid, signal.SIGKILL)
    """
    with Driver(code, env={"FTRAY_SPILL_DIRECTORY": str(tmp_path)}) as driver:
        folder = driver.wait_for("folder ")
        child = int(driver.wait_for("child "))
        driver.finish()
        wait_for_none(lambda: {pid for pid in driver.left() if pid != child}, 20.0, "nodes")
        assert os.path.isdir(folder) and os.listdir(tmp_path)
        with ftray.init(num_cpus=1):
            assert not os.path.exists(folder) and not os.listdir(tmp_path)
