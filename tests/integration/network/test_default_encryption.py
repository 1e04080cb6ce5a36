"""What a relay sees and can do between a cluster with default settings and its programs, commands and nodes."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import threading

import pytest
from support.certificates import made
from support.clients import Tunnel, client_of, head_address
from support.processes import wait_until

import ftray
from ftray.base.wire.endpoints import split_address
from ftray.base.wire.handshake import CHALLENGE, HELLO
from ftray.base.wire.tool_client import ToolClient
from ftray.cluster_utils import Cluster
from ftray.exceptions import AuthenticationError
from ftray.job_submission import JobSubmissionClient

SECRET = "a planted secret"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, head_num_cpus=1, include_dashboard=True, fsync=False) as cluster:
        yield cluster


def dashboard_of(cluster):
    return cluster.dashboard_urls[0].removeprefix("http://")


def readable(cluster, tunnel):
    planted = SECRET.encode(), cluster.token.encode(), bytes.fromhex(cluster.token)
    assert tunnel.recorded
    return [each for each in planted if each in tunnel.recorded]


async def output_of(client, job_id):
    return "".join([text async for text in client.tail_job_logs(job_id)])


def echo_through(cluster, address):
    with client_of(cluster, address, runtime_env={"env_vars": {"PLANTED": SECRET}}):
        return ftray.get(ftray.remote(lambda text: (text, os.environ["PLANTED"])).remote(SECRET))


@pytest.mark.parametrize("scheme", ["ftray", "ftray+http"])
def test_a_relay_cannot_read_a_client(cluster, scheme):
    target = head_address(cluster) if scheme == "ftray" else dashboard_of(cluster)
    with Tunnel(target, records=True) as tunnel:
        assert echo_through(cluster, f"{scheme}://127.0.0.1:{tunnel.port}") == (SECRET, SECRET)
        assert readable(cluster, tunnel) == []


@pytest.mark.parametrize("token_in", ["variable", "header"])
def test_a_relay_cannot_read_a_job(cluster, token_in, monkeypatch, tmp_path):
    (tmp_path / "notes.txt").write_text(SECRET)
    monkeypatch.setenv("FTRAY_TOKEN", cluster.token if token_in == "variable" else "")
    headers = {"Authorization": f"Bearer {cluster.token}"} if token_in == "header" else None
    with Tunnel(dashboard_of(cluster), records=True) as tunnel:
        client = JobSubmissionClient(f"http://127.0.0.1:{tunnel.port}", headers=headers)
        runtime_env = {"env_vars": {"PLANTED": SECRET}, "working_dir": str(tmp_path)}
        job_id = client.submit_job(entrypoint="cat notes.txt", runtime_env=runtime_env)
        assert SECRET in asyncio.run(output_of(client, job_id))
        assert readable(cluster, tunnel) == []


def test_without_encryption_a_relay_reads_values_but_not_the_token(monkeypatch):
    monkeypatch.setenv("FTRAY_ENCRYPT_LINKS", "0")
    with Cluster(heads=1, head_num_cpus=1, fsync=False) as plain:
        monkeypatch.delenv("FTRAY_ENCRYPT_LINKS")
        with Tunnel(head_address(plain), records=True) as tunnel:
            assert echo_through(plain, tunnel.address) == (SECRET, SECRET)
            assert readable(plain, tunnel) == [SECRET.encode()]


def end_tls_on_both_sides(listener, target, folder, seen):
    """Serves one connection. It passes the plain hello and its answer on, and then shows a certificate of its own."""
    as_server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    as_server.load_cert_chain(f"{folder}/tls.crt", f"{folder}/tls.key")
    as_client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    as_client.check_hostname = False
    as_client.verify_mode = ssl.CERT_NONE
    with listener.accept()[0] as near, socket.create_connection(split_address(target)) as far:
        far.sendall(near.recv(HELLO.size, socket.MSG_WAITALL))
        near.sendall(far.recv(CHALLENGE.size, socket.MSG_WAITALL))
        with as_server.wrap_socket(near, server_side=True) as near, as_client.wrap_socket(far) as far:
            far.sendall(near.recv(4096))
            near.sendall(far.recv(4096))
            seen.append(near.recv(4096))


def test_a_relay_that_ends_tls_cannot_pose_as_the_node(cluster, tmp_path):
    seen = []
    token = bytes.fromhex(cluster.token)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        arguments = listener, head_address(cluster), made(tmp_path / "relay"), seen
        relay = threading.Thread(target=end_tls_on_both_sides, args=arguments)
        relay.start()
        with pytest.raises(AuthenticationError):
            ToolClient(f"tcp:127.0.0.1:{listener.getsockname()[1]}", token)
        relay.join()
    assert seen == [b""]
    with Tunnel(head_address(cluster)) as tunnel:
        with ToolClient(f"tcp:127.0.0.1:{tunnel.port}", token) as client:
            assert client.query("status")


@pytest.mark.slow
def test_a_head_that_starts_without_the_flag_turns_encryption_on_for_all_nodes(monkeypatch):
    def is_plain(endpoint):
        with Tunnel(endpoint.removeprefix("tcp:"), records=True) as tunnel:
            with ToolClient(f"tcp:127.0.0.1:{tunnel.port}", bytes.fromhex(cluster.token)) as client:
                client.query("status")
            return b"status" in tunnel.recorded

    def new_node():
        node_id = cluster.add_node(num_cpus=0).node_id
        with ftray.init(cluster.address):
            (row,) = (each for each in ftray.nodes() if each["NodeID"] == node_id)
        return f"{row['NodeManagerAddress']}:{row['NodeManagerPort']}"

    monkeypatch.setenv("FTRAY_ENCRYPT_LINKS", "0")
    with Cluster(heads=3, fsync=False) as cluster:
        monkeypatch.delenv("FTRAY_ENCRYPT_LINKS")
        for name, value in cluster.environ.items():
            monkeypatch.setenv(name, value)
        running = new_node()
        assert is_plain(running)
        cluster.kill_head(2)
        cluster.restart_head(2)
        assert not is_plain(cluster.endpoints[2])
        assert not is_plain(new_node())
        wait_until(lambda: not is_plain(running))
