"""The autoscaler with real processes and the local provider: a job under faults, `ftray up` and `ftray down`."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.command_line import TIMEOUT_S, Shell
from support.local_machines import launch_of, provider_at
from support.processes import is_running, run_driver, wait_until
from support.programs.autoscaled_job import NODE_TYPE, run_autoscaled_job

import ftray
from ftray.autoscaler.provider import Machine
from ftray.cluster_utils import Cluster
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.raylet.session import scratch
from ftray.raylet.session.folders import find_sessions
from ftray.raylet.session.job_folder_store import kept_folders

pytestmark = pytest.mark.heavy

FILE = """\
name = "lab"
[head]
count = {heads}
port = 0
dashboard = false
object_store_memory = "64MiB"
[node_types.worker]
resources = {{ CPU = 1 }}
object_store_memory = "64MiB"
min_nodes = {nodes}
max_nodes = {nodes}
"""
COUNT = """
import ftray
ftray.init("auto", namespace="lab")
@ftray.remote(durable=True, lifetime="detached", name="counter", get_if_exists=True, num_cpus=1)
class Counter:
    count = 0
    def add(self):
        self.count += 1
        return self.count
say(ftray.get(Counter.remote().add.remote()))
"""


@pytest.fixture
def shell() -> Iterator[Shell]:
    with scratch.folder() as root:
        shell = Shell(root)
        yield shell
        if find_sessions(root):
            shell.ask("stop", "--force")


def write(tmp_path: Path, heads: int = 1, nodes: int = 1) -> str:
    (tmp_path / "cluster.toml").write_text(FILE.format(heads=heads, nodes=nodes))
    return str(tmp_path / "cluster.toml")


def wait_for_nodes(shell: Shell, count: int) -> set[int]:
    """The pids of the nodes that are not heads, once there are that many."""

    def pids() -> set[int]:
        return {each["pid"] for each in find_sessions(shell.root) if not each["head"]}

    wait_until(lambda: len(pids()) == count, TIMEOUT_S)
    return pids()


def kill(pids: list[int]) -> None:
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not any(map(is_running, pids)), TIMEOUT_S)


def assert_nothing_runs(shell: Shell) -> None:
    assert find_sessions(shell.root) == []
    assert list(Path(shell.root).glob("machines/*/*")) == []


@pytest.mark.timeout(180)
def test_a_job_grows_the_cluster_survives_faults_and_shrinks_it(tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_text(f"idle_timeout_s = 1\n{NODE_TYPE}")
    with Cluster(heads=3, fsync=False, autoscaling_config=tmp_path / "cluster.toml") as cluster:
        provider = cluster.provider()
        assert provider is not None
        driver_node = cluster.add_node(0)
        ftray.init(address=driver_node.session_dir)

        def kill_machine(machine: Machine) -> None:
            kill([int(machine.name.split()[1])])

        with ClusterConnection(ClusterAddress(tuple(cluster.endpoints), bytes.fromhex(cluster.token))) as connection:
            run_autoscaled_job(connection, provider.machines, kill_machine, lambda: cluster.kill_head(cluster.leader()))


@pytest.mark.timeout(180)
def test_up_starts_and_updates_a_cluster_and_down_removes_it(shell: Shell, tmp_path: Path) -> None:
    first = shell.ask("up", write(tmp_path, nodes=0), "-y")
    assert (first["created"], first["heads_started"]) == (True, 1)
    second = shell.ask("up", write(tmp_path))
    assert (second["created"], second["changed"], second["heads"]) == (False, True, first["heads"])
    wait_for_nodes(shell, 1)
    shown = shell.run("status").stdout
    assert "autoscaler of lab (local): running, machines: 1" in shown
    assert shown.startswith("head "), "programs and commands must not attach to a launched node"
    assert "head.count cannot change" in shell.ask("up", write(tmp_path, heads=3), code=1)["error"]
    down = shell.ask("down", "-y")
    assert (down["machines_removed"], [row["pid"] for row in down["stopped"]]) == (1, [first["heads"][0]["pid"]])
    assert_nothing_runs(shell)
    assert shell.ask("down", write(tmp_path))["found"] is False


@pytest.mark.slow
@pytest.mark.parametrize("is_idle", [True, False], ids=["scale-down", "down"])
def test_a_job_s_files_reach_the_head_before_their_machine_ends(shell: Shell, tmp_path: Path, is_idle: bool) -> None:
    text = FILE.format(heads=1, nodes=1).replace("min_nodes = 1", "")
    (tmp_path / "cluster.toml").write_text(f"idle_timeout_s = {1 if is_idle else 600}\n{text}")
    cluster_id = shell.ask("up", str(tmp_path / "cluster.toml"), "-y")["cluster_id"]
    (head,) = find_sessions(shell.root)
    with ftray.init(address=head["session_dir"], runtime_env={"working_dir": str(tmp_path)}):
        ftray.get(ftray.remote(lambda: Path("model").write_text("trained")).remote())
    if is_idle:
        wait_for_nodes(shell, 0)
    assert "the files that jobs have written stay in" in " ".join(shell.ask("down", "-y")["warnings"])
    [(path, label)] = [x for x in kept_folders(scratch.job_files_root(shell.root)) if x[1].cluster_id == cluster_id]
    assert label.node_id == head["node_id"] != label.origin
    assert [each.read_text() for each in Path(path).glob("*/model")] == ["trained"]


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_dead_heads_are_restarted_by_up_and_cleaned_up_by_down(shell: Shell, tmp_path: Path) -> None:
    def launches() -> list[dict[str, Any]]:
        return [each for each in shell.ask("status")["autoscaler"]["launches"] if each["node_id"]]

    first = shell.ask("up", write(tmp_path, heads=3))
    [before] = wait_until(launches, TIMEOUT_S)
    kill([head["pid"] for head in first["heads"]])
    second = shell.ask("up", write(tmp_path, heads=3))
    assert (second["heads_started"], second["cluster_id"]) == (3, first["cluster_id"])
    assert [each["node_id"] for each in wait_until(launches, TIMEOUT_S)] == [before["node_id"]]
    kill([head["pid"] for head in second["heads"]])
    assert shell.ask("down")["machines_removed"] == 1
    assert_nothing_runs(shell)


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("heads", [1, pytest.param(3, marks=pytest.mark.long)])
def test_up_changes_the_release_and_down_keeps_a_backup_and_no_token(shell: Shell, tmp_path: Path, heads: int) -> None:
    def count() -> int:
        with run_driver(COUNT, TIMEOUT_S, shell.environ) as driver:
            return int(driver.out)

    shell.environ["XDG_STATE_HOME"] = str(tmp_path)
    file = write(tmp_path, heads)
    # A launch counts against the maximum for a while after its machine is gone.
    Path(file).write_text(Path(file).read_text().replace("max_nodes = 1", "max_nodes = 2"))
    shell.ask("up", file)
    assert count() == 1
    old_nodes = [each["pid"] for each in find_sessions(shell.root)]
    [path] = tmp_path.rglob("cluster.json")
    record = json.loads(path.read_text())
    del record["release"]  # as in a record of 0.3.0
    path.write_text(json.dumps(record))
    upgraded = shell.ask("up", file)
    assert upgraded["heads_started"] == heads and count() == 2 and not any(map(is_running, old_nodes))

    kill([head["pid"] for head in upgraded["heads"]])
    down = shell.ask("down")
    files = [each for folder in (tmp_path, Path(shell.root)) for each in folder.rglob("*") if each.is_file()]
    assert not down["warnings"] and not [each for each in files if record["token"].encode() in each.read_bytes()]
    shell.ask("up", file)
    assert count() == 1
    [replaced] = shell.ask("heads", "restore", down["backup"])["backups"]
    assert count() == 3
    shell.ask("heads", "restore", replaced)
    assert count() == 2


@pytest.mark.slow
def test_down_leaves_the_heads_and_nodes_of_others(shell: Shell, tmp_path: Path) -> None:
    head = shell.start_head("--include-dashboard=false")
    own = shell.ask("start", "--address", head["address"], "--num-cpus=1")
    assert shell.ask("up", write(tmp_path), "--address", head["address"])["heads"] == []
    wait_for_nodes(shell, 2)
    shown = shell.run("down", write(tmp_path)).stdout
    assert "stopped 0 heads" in shown and f"still runs at {head['address']}" in shown and "is down" not in shown
    assert {each["pid"] for each in find_sessions(shell.root)} == {head["pid"], own["pid"]}
    assert shell.ask("status")["autoscaler"]["state"] == "stopped"


@pytest.mark.slow
def test_stop_also_ends_a_machine_whose_node_has_not_started(shell: Shell, tmp_path: Path) -> None:
    head = shell.start_head("--include-dashboard=false", "--autoscaling-config", write(tmp_path))
    wait_for_nodes(shell, 1)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        late = launch_of("start", f"--address=127.0.0.1:{closed.getsockname()[1]}", "--block")
        provider_at(shell.root, head["cluster_id"]).launch(late)
        shell.ask("stop")
    assert_nothing_runs(shell)


def test_a_mistake_in_the_file_starts_nothing(shell: Shell, tmp_path: Path) -> None:
    assert "head.count" in shell.ask("up", write(tmp_path, heads=2), code=2)["error"]
    assert os.listdir(shell.root) == ["holder"]


@pytest.mark.slow
def test_a_blocking_node_drains_on_sigterm(shell: Shell) -> None:
    head = shell.start_head("--include-dashboard=false")
    arguments = shell.command("start", "--address", head["address"], '--resources={"far": 1}', "--block", "--json")
    with subprocess.Popen(arguments, env=shell.environ, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout is not None and json.loads(node.stdout.readline())["ok"]
            ftray.init(address=head["session_dir"])
            result = ftray.remote(resources={"far": 1}, max_retries=0)(lambda: bytes(1 << 20)).remote()
            ftray.wait([result], fetch_local=False)
            node.terminate()
            assert node.wait(TIMEOUT_S) == 0
            assert ftray.get(result) == bytes(1 << 20)
        finally:
            ftray.shutdown()
            node.kill()
