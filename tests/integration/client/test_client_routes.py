"""The ways to a cluster with TLS: a web proxy, a reverse proxy, another head, and SSH from behind NAT."""

from __future__ import annotations

import base64
import os
import ssl
from collections.abc import Iterator

import pytest
from support.clients import Tunnel, client_of, head_address
from support.machines import network
from support.processes import wait_for_file
from support.sshd import SshClient, SshServer, file_on

import ftray
from ftray.cluster_utils import Cluster
from ftray.exceptions import ClientDisconnectedError, ClusterNotFoundError, TlsError
from ftray.operations.admin import certificates
from ftray.operations.admin.dashboard_servers import find_servers

pytestmark = pytest.mark.heavy


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = str(tmp_path_factory.mktemp("certificates") / "tls")
    certificates.create(folder)
    config = {"heartbeat_timeout_ms": 3_000}
    with Cluster(3, 1, tls_dir=folder, fsync=False, config=config) as started:
        yield started


def check_round_trip() -> None:
    data = os.urandom(2_000_000)
    assert ftray.get(ftray.remote(lambda x: x[::-1]).remote(data)) == data[::-1]


def server_context(folder: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"{folder}/tls.crt", f"{folder}/tls.key")
    return context


@pytest.mark.parametrize("scheme", ["https", pytest.param("http", marks=pytest.mark.long)])
def test_through_a_web_proxy(cluster: Cluster, monkeypatch, scheme: str) -> None:
    tls = server_context(cluster.tls_dir) if scheme == "https" else None
    with Tunnel(head_address(cluster), takes_connect=True, tls=tls) as proxy:
        monkeypatch.setenv("https_proxy", f"{scheme}://ada:p%40ss@localhost:{proxy.port}")
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.setenv("SSL_CERT_FILE", f"{cluster.tls_dir}/ca.crt")
        proxy.cut_after_bytes = 1_500_000
        with client_of(cluster, "ftray://head.invalid:6380"):
            check_round_trip()
        assert proxy.requests[0].startswith(b"CONNECT head.invalid:6380 HTTP/1.1\r\n")
        assert base64.b64encode(b"ada:p@ss") in proxy.requests[0]
        proxy.cut()
        with pytest.raises(ClusterNotFoundError, match="403 Forbidden"), client_of(cluster, "ftray://head.invalid"):
            pass


def test_through_a_reverse_proxy_and_the_dashboard(cluster: Cluster, monkeypatch) -> None:
    with (
        Cluster(1, 0, head_num_cpus=1, include_dashboard=True, fsync=False) as plain,
        Tunnel(plain.dashboard_urls[0].removeprefix("http://"), tls=server_context(cluster.tls_dir)) as proxy,
    ):
        address = f"ftray+https://localhost:{proxy.port}"
        with pytest.raises(TlsError, match="is not trusted"), client_of(plain, address):
            pass
        monkeypatch.setenv("SSL_CERT_FILE", f"{cluster.tls_dir}/ca.crt")
        proxy.cut_after_bytes = 1_500_000
        with client_of(plain, address):
            check_round_trip()
            assert [each.url for each in find_servers(None)] == [f"https://localhost:{proxy.port}"]


def test_a_client_without_the_certificates_is_told(cluster: Cluster, monkeypatch) -> None:
    monkeypatch.setenv("FTRAY_TOKEN", cluster.token)
    with pytest.raises(TlsError, match="FTRAY_TLS_DIR"):
        ftray.init(f"ftray://{head_address(cluster)}")


def test_another_head_resumes_the_session_and_reports_its_end(cluster: Cluster) -> None:
    with (
        Tunnel(head_address(cluster, 2)) as first,
        Tunnel(head_address(cluster, 1)) as second,
        client_of(cluster, f"{first.address},{second.address}"),
    ):
        ref = ftray.put(bytes(200_000), copies=2)
        first.cut()
        assert len(ftray.get(ref)) == 200_000
        check_round_trip()
        second.cut()
        cluster.stop_head(2)
        second.is_open = True
        with pytest.raises(ClientDisconnectedError, match="which ran its proxy, has died"):
            ftray.nodes()


LAPTOP_PROGRAM = """
import os, pathlib, socket, sys, time
import ftray

pathlib.Path("/tmp/project").mkdir()
pathlib.Path("/tmp/project/helper.py").write_text("def square(x): return x * x")
ftray.init("ftray://localhost:7000", runtime_env={"working_dir": "/tmp/project"})

@ftray.remote
def square(x):
    import helper
    while x >= 10 and not os.path.exists("/tmp/go"):
        time.sleep(0.01)
    assert not os.path.exists("/tmp/project")
    return helper.square(x)

@ftray.remote
class Journal:
    items = ()

    def add(self, item):
        self.items += (item,)
        pathlib.Path(f"/tmp/added-{len(self.items)}").touch()
        return self.items

journal = Journal.remote()
refs = [journal.add.remote(square.remote(x)) for x in range(20)]
ftray.get(refs[0])
ftray.nodes()
print("working")
sys.stdin.readline()
refs += [journal.add.remote(square.remote(x)) for x in range(20, 40)]
print("submitted")
print("right", ftray.get(refs)[-1] == tuple(x * x for x in range(40)))
"""
NAT = """
table ip nat {
    chain out { type nat hook postrouting priority 100; ip saddr 192.168.7.0/24 masquerade; }
}
"""


@pytest.mark.needs("namespaces", "sshd")
@pytest.mark.cold_starts
def test_from_behind_nat_through_ssh_that_is_cut_and_restored() -> None:
    with network(3) as (laptop, router, head):
        router.run("sh", "-ec", "ip address add 192.168.7.1/24 dev eth0; echo 1 > /proc/sys/net/ipv4/ip_forward")
        router.nft(NAT)
        head.ftray("start", "--head", "--host", "127.0.0.1", "--num-cpus", "2")
        SshClient(laptop).may_log_in(SshServer(head))

        def open_tunnel(own_address: str):
            move = f"ip -4 address flush dev eth0; ip address add {own_address}/24 dev eth0"
            laptop.run("sh", "-ec", f"{move}; ip route replace default via 192.168.7.1")
            ssh = f"echo pid $$; exec ssh -L 7000:127.0.0.1:6380 {head.address} 'echo from $SSH_CLIENT; cat'"
            tunnel = laptop.program_of("sh", "-c", ssh)
            pid = tunnel.read("pid")
            assert tunnel.read("from").split()[0] == router.address
            return pid

        ssh_pid = open_tunnel("192.168.7.2")
        program = laptop.program(LAPTOP_PROGRAM)
        program.read("working")
        laptop.run("ip", "-4", "address", "flush", "dev", "eth0")  # The head never hears that this tunnel has ended.
        program.go_on()
        program.read("submitted")
        file_on(head, "/tmp/go").touch()
        wait_for_file(file_on(head, "/tmp/added-20"))
        assert not file_on(head, "/tmp/added-21").exists()
        laptop.run("sh", "-c", f"kill -KILL {ssh_pid}")
        open_tunnel("192.168.7.3")
        assert program.read("right") == "True"
        program.end()
