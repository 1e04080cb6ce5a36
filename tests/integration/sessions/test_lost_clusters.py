"""A program that outlives its cluster gets an error, and `init` then joins the next cluster."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile

import pytest
from support.command_line import Shell
from support.processes import wait_until

import ftray
from ftray.cluster_utils import Cluster
from ftray.exceptions import ClusterNotFoundError, LocalRayletDiedError
from ftray.operations.ssh import agent
from ftray.raylet.session.folders import read_session
from ftray.util.multiprocessing import Pool

pytestmark = pytest.mark.heavy

VARIANT = [pytest.mark.slow, pytest.mark.long]
SMALL_STORE = ("--object-store-memory", "80MB")


@pytest.fixture
def machines(monkeypatch):
    """The shells of the cluster's machine and of this program's, and a free port. Both have the same token."""
    with tempfile.TemporaryDirectory(prefix="ftray-", dir="/tmp") as folder:
        shells = Shell(f"{folder}/there"), Shell(f"{folder}/here")
        monkeypatch.setenv("FTRAY_SESSION_ROOT", shells[1].root)
        monkeypatch.setenv("FTRAY_TOKEN", os.urandom(32).hex())
        for shell in shells:
            shell.environ["FTRAY_TOKEN"] = os.environ["FTRAY_TOKEN"]
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        yield *shells, port
        ftray.shutdown()
        for shell in shells:
            subprocess.run(shell.command("stop", "--force"), env=shell.environ, capture_output=True, check=False)


def serve_request(address):
    """Does what a server does for each request, with a task and an actor."""

    @ftray.remote(num_cpus=0.5)
    class Actor:
        def size(self, data):
            return len(data)

    session = ftray.init(address, ignore_reinit_error=True)
    data = ftray.remote(lambda: bytes(300_000)).options(num_cpus=0.5).remote()
    assert ftray.get(Actor.remote().size.remote(data), timeout=30) == 300_000
    return session


def expect_end(reason):
    wait_until(lambda: not ftray.is_initialized(), 30, "the driver gives up")
    with pytest.raises(LocalRayletDiedError, match=reason):
        ftray.remote(lambda: 0).remote()


@pytest.mark.parametrize(
    ("has_node", "flags", "reason"),
    [
        (True, (), "was stopped"),
        (False, ("--force",), "is gone"),
        pytest.param(False, (), "was stopped", marks=VARIANT),
    ],
)
def test_a_driver_learns_of_the_stop_and_joins_the_next_cluster(machines, has_node, flags, reason):
    there, here, port = machines
    address = f"127.0.0.1:{port}"
    there.start_head("--throwaway", "--port", str(port), *SMALL_STORE)
    if has_node:
        here.run("start", "--address", address, "--num-cpus", "0", *SMALL_STORE)
    first = serve_request(address)
    there.run("stop", *flags)
    expect_end(reason)

    with pytest.raises(ClusterNotFoundError):
        serve_request(address)
    for start_a_local_session in (lambda: ftray.put(0), lambda: Pool(1)):
        with pytest.raises(LocalRayletDiedError, match=reason):
            start_a_local_session()

    there.start_head("--throwaway", "--port", str(port), *SMALL_STORE)
    assert serve_request(address).node_id != first.node_id


@pytest.mark.parametrize(("heads", "has_node"), [(1, True), pytest.param(3, False, marks=VARIANT)])
def test_new_heads_with_the_same_token_and_cluster_id_are_told_from_restarted_ones(
    machines, monkeypatch, heads, has_node
):
    _, here, _ = machines
    with Cluster(heads=heads, nodes=0, head_num_cpus=1, fsync=False) as cluster:
        monkeypatch.setenv("FTRAY_TOKEN", cluster.token)
        if has_node:
            here.run("start", "--address", cluster.address, "--num-cpus", "0", *SMALL_STORE, FTRAY_TOKEN=cluster.token)
        first = serve_request(cluster.address)
        for index in range(heads):
            cluster.kill_head(index)
            shutil.rmtree(cluster.gcs_dir(index))
        cluster.restart_heads(range(heads))
        expect_end("was replaced")
        assert serve_request(cluster.address) is not first
        ftray.shutdown()


def test_ftray_down_tells_the_drivers_although_the_heads_have_directories(machines, tmp_path):
    there, _, port = machines
    file = tmp_path / "cluster.toml"
    file.write_text(
        f'name = "short"\n[head]\nport = {port}\n[provider]\ntype = "local"\n'
        "[node_types.small]\nresources = {CPU = 1}\nmax_nodes = 1\n"
    )
    there.run("up", str(file))
    ftray.init(f"127.0.0.1:{port}")
    there.run("down", str(file))
    expect_end("was stopped")


def test_the_agent_on_an_ssh_host_tells_the_drivers_through_its_head(machines, monkeypatch):
    with Cluster(heads=1, nodes=0, fsync=False) as cluster:
        monkeypatch.setenv("FTRAY_TOKEN", cluster.token)
        ftray.init(cluster.address)
        agent._announce_stop(read_session(cluster.head_node.session_dir))
        expect_end("was stopped")
