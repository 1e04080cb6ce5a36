"""Clusters with TLS: what commands and programs find and report, and what a listener on the network sees."""

from __future__ import annotations

import json
import os
import ssl
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest
from support.certificates import made, redated
from support.machines import TOKEN, Machine, network

from ftray.base.wire import tls_folder
from ftray.base.wire.handshake import FORMAT, MAGIC
from ftray.base.wire.tls_folder import DAY_S
from ftray.cluster_utils import Cluster, ClusterError
from ftray.exceptions import TlsError
from ftray.job_submission import JobSubmissionClient
from ftray.operations.admin import certificates, metrics
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.locating import locate

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(300), pytest.mark.python_build]


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> str:
    return made(tmp_path_factory.mktemp("tls") / "ours")


@pytest.fixture(scope="module")
def foreign(tmp_path_factory: pytest.TempPathFactory) -> str:
    return made(tmp_path_factory.mktemp("tls") / "foreign")


@pytest.fixture(scope="module")
def cluster(ours: str) -> Iterator[Cluster]:
    with Cluster(heads=1, head_num_cpus=1, include_dashboard=True, tls_dir=ours, fsync=False) as cluster:
        yield cluster


def python(*words: str, **variables: str) -> str:
    environ = {name: value for name, value in os.environ.items() if not name.startswith("FTRAY_")}
    done = subprocess.run(
        [sys.executable, *words], env=environ | variables, capture_output=True, text=True, check=False
    )
    return done.stdout + done.stderr


def ftray(*words: str, **variables: str) -> dict[str, Any]:
    return json.loads(python("-m", "ftray.cli", *words, "--json", **variables).splitlines()[0])


def elsewhere(cluster: Cluster) -> dict[str, str]:
    """The environment of a machine without a node."""
    root = f"{cluster.session_root}/away"
    return {"FTRAY_SESSION_ROOT": root, "FTRAY_ADDRESS": cluster.address, "FTRAY_TOKEN": cluster.token}


@pytest.mark.parametrize("words", ["list nodes", "heads list", "job list"])
def test_commands_find_the_folder_of_a_local_node(words: str, cluster: Cluster) -> None:
    assert ftray(*words.split(), FTRAY_SESSION_ROOT=cluster.session_root)["ok"]


def test_a_program_finds_the_folder_of_a_local_node(cluster: Cluster) -> None:
    program = (
        "import ftray; from ftray.util.state import list_nodes; ftray.init('auto'); "
        "print(len(list_nodes()), ftray.get(ftray.remote(lambda: len(list_nodes())).remote()))"
    )
    assert python("-c", program, FTRAY_SESSION_ROOT=cluster.session_root) == "1 1\n"


@pytest.mark.slow
@pytest.mark.parametrize("words", ["status", "heads list", "job list", "start"])
def test_a_command_elsewhere_says_what_is_wrong(
    words: str, cluster: Cluster, ours: str, foreign: str, tmp_path: Path
) -> None:
    def error(*options: str) -> str:
        return ftray(*words.split(), "--address", cluster.address, *options, **elsewhere(cluster))["error"]

    assert "but this side has none" in error()
    assert "is not from the CA in" in error("--tls-dir", foreign)
    assert "expired on" in error("--tls-dir", redated(ours, tmp_path / "old", -2 * DAY_S, -DAY_S))


@pytest.mark.slow
def test_a_program_says_what_is_wrong(cluster: Cluster, foreign: str) -> None:
    def error(**variables: str) -> str:
        return python("-c", "import ftray; ftray.init()", **variables).splitlines()[-1].partition("TlsError: ")[2]

    assert "but this side has none" in error(**elsewhere(cluster))
    assert "is not from the CA in" in error(**elsewhere(cluster), FTRAY_TLS_DIR=foreign)
    assert "do not fit those of the cluster" in error(**cluster.environ | {"FTRAY_TLS_DIR": foreign})


@pytest.mark.slow
def test_a_head_that_differs_from_the_others_says_so(ours: str, foreign: str) -> None:
    with Cluster(heads=3, tls_dir=ours, fsync=False) as cluster:
        cluster.kill_head(2)
        with pytest.raises(ClusterError, match="is not from the CA in"):
            cluster.restart_head(2, tls_dir=foreign)


@pytest.mark.slow
def test_a_node_warns_before_its_certificate_expires(ours: str, tmp_path: Path) -> None:
    with Cluster(heads=1, tls_dir=redated(ours, tmp_path, -60, DAY_S), fsync=False) as cluster:
        assert "tls.crt expires on" in cluster.list_all_nodes()[0].ready["warning"]
        assert "tls.crt expires on" in python("-c", "import ftray; ftray.init()", **cluster.environ)
        status = python("-m", "ftray.cli", "status", **cluster.environ)
        assert "tls.crtexpireson" in "".join(status.split())  # A long path is wrapped.
        with ClusterConnection(locate(cluster.address, cluster.session_root)) as connection:
            [family] = [each for each in metrics.collect(connection) if "certificate_expiry" in each.metric.name]
        [[end_s]] = family.series.values()
        assert end_s == tls_folder.load(cluster.tls_dir).expires_s


def test_the_dashboard_serves_only_https_and_follows_a_renewal(cluster: Cluster, ours: str) -> None:
    (url,) = cluster.dashboard_urls
    browser = ssl.create_default_context(cafile=f"{ours}/ca.crt")
    browser.verify_flags |= ssl.VERIFY_X509_STRICT
    with httpx.Client(verify=browser, trust_env=False, timeout=60) as client:
        assert client.get(f"{url}/api/version").status_code == 401
        assert "Secure" in client.post(f"{url}/api/login", json={"token": cluster.token}).headers["set-cookie"]
        assert "write https://" in client.get(url.replace("https", "http")).json()["error"]
    certificates.renew(ours)
    port = int(url.rpartition(":")[2])
    assert ssl.get_server_certificate(("127.0.0.1", port)) == Path(ours, "tls.crt").read_text()


def test_the_job_client_trusts_only_the_folder(
    cluster: Cluster, ours: str, foreign: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (url,) = cluster.dashboard_urls
    for name, value in elsewhere(cluster).items():
        monkeypatch.setenv(name, value)
    for tls_dir, words in (("", "set FTRAY_TLS_DIR"), (foreign, "is not from the CA in")):
        monkeypatch.setenv("FTRAY_TLS_DIR", tls_dir)
        with pytest.raises(TlsError, match=words):
            JobSubmissionClient(url)
    monkeypatch.setenv("FTRAY_TLS_DIR", ours)
    assert JobSubmissionClient(url.replace("https", "http")).get_address() == url


LISTENER = """
import json, select, socket, sys
tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
tap.setsockopt(socket.SOL_SOCKET, 33, 256 << 20)  # SO_RCVBUFFORCE
seen, size = set(), 0
print("listening")
while tap in select.select([tap, sys.stdin], [], [])[0]:
    packet = tap.recv(1 << 17)
    size += len(packet)
    seen.update(name for name, text in MARKERS.items() if text in packet)
print("seen", json.dumps([sorted(seen), size]))
"""
PROGRAM = """
import socket, sys, ftray
ftray.init(namespace="tls")
marker = lambda name: (name.upper() + "-MARKER-").encode() * 3  # not in the pickled functions

@ftray.remote(num_cpus=0, resources={"b": 0.1})
class Echo:
    def echo(self, value):
        return value

@ftray.remote(num_cpus=0, resources={"a": 0.1})
def make(value, times):
    return value * times

@ftray.remote(num_cpus=0, resources={"b": 0.1})
def size(value):
    return len(value)

actor = Echo.options(name=marker("name").decode()).remote()
assert ftray.get(make.remote(marker("task"), 2)) == marker("task") * 2
assert ftray.get(actor.echo.remote(marker("call"))) == marker("call")
assert ftray.get(actor.echo.remote(ftray.put(marker("object") * 100_000))) == marker("object") * 100_000
large = make.remote(b"0123456789", 500_000)
assert ftray.get(size.remote(large)) == 5_000_000
lost = make.remote(b"x", 1_000_000)
ftray.wait([lost], fetch_local=False)
print("worked")
sys.stdin.readline()
assert ftray.get(lost) == b"x" * 1_000_000
assert ftray.get(Echo.remote().echo.remote(1)) == ftray.get(actor.echo.remote(1))
ftray.kill(actor)
print("recovered")
"""
MARKERS = {name: f"{name.upper()}-MARKER-".encode() for name in ("name", "task", "call", "object", "job")} | {
    "token": TOKEN.encode(),
    "handshake": MAGIC + FORMAT.to_bytes(2, "little"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "mode", ["default", *(pytest.param(flag, marks=pytest.mark.long) for flag in ("--no-tls", "--tls-dir"))]
)
def test_three_heads_lose_a_node_and_the_leader_while_the_network_is_recorded(mode: str, ours: str) -> None:
    tls = mode == "--tls-dir"
    with network(6) as machines:
        heads, (a, b), laptop = machines[:3], machines[3:5], machines[5]
        address = ",".join(f"{each.address}:6380" for each in heads)
        listener = laptop.switch.program(f"MARKERS = {MARKERS!r}\n{LISTENER}")
        listener.read("listening")
        for machine in machines if tls else ():
            for path in Path(ours).iterdir():
                machine.run("sh", "-c", 'mkdir -p /tmp/tls; echo "$1" > /tmp/tls/$0', path.name, path.read_text())
        common = ("--num-cpus", "0", "--object-store-memory", "80MB", *(("--tls-dir", "/tmp/tls") if tls else ()))

        def start_head(machine: Machine) -> None:
            hosts = ("--host", machine.address, "--dashboard-host", machine.address)
            flags = [mode] if mode == "--no-tls" else []
            machine.ftray("start", "--head", "--heads", address, *hosts, *common, *flags)

        def start_node(machine: Machine, resource: str) -> None:
            machine.ftray("start", "--address", address, "--resources", json.dumps({resource: 1}), *common)

        with ThreadPoolExecutor() as pool:
            list(pool.map(start_head, heads))
            list(pool.map(start_node, (a, b), "ab"))
        laptop.environ = {"FTRAY_ADDRESS": address, "FTRAY_TLS_DIR": "/tmp/tls" if tls else ""}
        program = laptop.program(PROGRAM)
        program.read("worked")

        (row,) = (row for row in laptop.ftray("heads", "list")["heads"] if row["role"] == "leader")
        (leader,) = (head for head in heads if f"{head.address}:" in row["endpoint"])
        leader.power_off()
        a.ftray("stop", "--force")
        start_node(a, "a")
        program.go_on()
        program.read("recovered")
        program.end()

        job = (
            "import ftray; ftray.init(); print(ftray.get(ftray.remote(num_cpus=0)(lambda: 'JOB-MARKER-' * 2).remote()))"
        )
        survivor = next(head for head in heads if head is not leader)
        submit = ("-m", "ftray.cli", "job", "submit", "--address", f"{survivor.address}:8265", "--")
        assert "JOB-MARKER-" * 2 in laptop.run(sys.executable, *submit, sys.executable, "-c", job)
        listener.go_on()
        seen, size_bytes = json.loads(listener.read("seen"))
        assert size_bytes > 10_000_000
        plain = {"default": {"handshake"}, "--no-tls": MARKERS.keys() - {"token"}, "--tls-dir": set()}
        assert set(seen) == plain[mode]
