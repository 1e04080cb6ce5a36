"""The dashboard's process: started, published and restarted by its head, which never depends on it."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import httpx
import psutil
import pytest
from support.processes import freeze, is_running, wait_until

import ftray
from ftray.cluster_utils import Cluster
from ftray.gcs.state.namespaces import DASHBOARDS
from ftray.operations.admin.connection import ClusterConnection
from ftray.operations.admin.dashboards import find_dashboards
from ftray.operations.admin.locating import locate

HEALTH = ("/healthz", "/readyz", "/api/gcs_healthz", "/api/local_raylet_healthz")


def status(url):
    try:
        return httpx.get(url, trust_env=False, verify=False, timeout=30).status_code
    except httpx.TransportError:
        return None


def dashboard_of(head_pid):
    return next(each for each in psutil.Process(head_pid).children() if each.name() == "ftray:dashboard")


def run(root, *words):
    command = [sys.executable, "-m", "ftray.cli", *words, "--json", "--session-root", str(root)]
    return json.loads(subprocess.run(command, capture_output=True, check=False).stdout)


def test_a_head_restarts_its_dashboard_ignores_a_frozen_one_and_takes_it_along():
    with Cluster(heads=1, head_num_cpus=1, include_dashboard=True) as cluster:
        (url,), head = cluster.dashboard_urls, cluster.head_node
        assert [status(url + path) for path in HEALTH] == [200] * 4
        first = dashboard_of(head.pid)
        assert cluster.token not in " ".join(first.cmdline())
        assert json.loads(Path(head.session_dir, "node.json").read_text())["dashboard_url"] == url

        first.kill()
        wait_until(lambda: not is_running(first.pid))
        wait_until(lambda: status(url + "/readyz") == 200, 30)
        second = dashboard_of(head.pid)
        freeze(second.pid)
        assert cluster.connect().dashboard_url == url.removeprefix("http://")
        assert ftray.get(ftray.remote(abs).remote(-1), timeout=30) == 1
        ftray.shutdown()
        assert not any(cluster.token in log.read_text() for log in Path(head.session_dir, "logs").iterdir())

        cluster.kill_head(0)
        wait_until(lambda: not is_running(second.pid))


@pytest.mark.slow
def test_clients_find_each_live_heads_dashboard_and_readiness_needs_a_leader():
    with Cluster(heads=3, nodes=1, include_dashboard=True) as cluster:
        assert f"http://{cluster.connect().dashboard_url}" in cluster.dashboard_urls
        ftray.shutdown()
        with ClusterConnection(locate(cluster.address, cluster.session_root)) as connection:

            def published():
                return [each.url for each in find_dashboards(connection) if each.reachable]

            assert published() == sorted(cluster.dashboard_urls)
            cluster.stop_head(0)
            wait_until(lambda: published() == sorted(cluster.dashboard_urls), 30)
            cluster.restart_head(0)
            wait_until(lambda: published() == sorted(cluster.dashboard_urls), 30)
            wait_until(lambda: len(connection.kv_scan(DASHBOARDS)) == 3, 30)
        cluster.kill_head(1)
        cluster.kill_head(2)
        (url,) = cluster.dashboard_urls
        assert [status(url + path) for path in HEALTH] == [200, 503, 503, 200]


@pytest.mark.slow
def test_the_commands_print_the_url_and_a_login_link(tmp_path_factory):
    root = tmp_path_factory.mktemp("d")
    start = ("start", "--head", "--port", "0", "--num-cpus", "0")
    with socket.create_server(("127.0.0.1", 0)) as holder:
        taken = str(holder.getsockname()[1])
        assert f"dashboard's port {taken} of" in run(root, *start, "--dashboard-port", taken)["error"]
    assert "only a head" in run(root, "start", "--address", "127.0.0.1:1", "--dashboard-port", "0")["error"]
    try:
        assert run(root, *start, "--dashboard-port", "0", "--include-dashboard=false")["dashboard_url"] == ""
        assert "no head of this cluster runs a dashboard" in run(root, "dashboard")["error"]
        started = run(root, *start, "--dashboard-port", "0")
        found = run(root, "dashboard")
        assert found["url"] == started["dashboard_url"]
        assert Path(started["token_file"]).read_text().strip() not in found["login_url"]
        ticket = found["login_url"].partition("#ticket=")[2]
        assert httpx.post(found["url"] + "/api/login", json={"ticket": ticket}, trust_env=False, timeout=30).is_success
        pid = dashboard_of(started["pid"]).pid
    finally:
        run(root, "stop")
    assert not is_running(pid)


@pytest.mark.slow
def test_init_serves_a_dashboard_only_on_request(capfd):
    with pytest.raises(TypeError, match="dashboard_port must be a port number"):
        ftray.init(include_dashboard=True, dashboard_port="80")
    with ftray.init(num_cpus=0) as session:
        assert session.dashboard_url == ""
    with ftray.init(num_cpus=0, include_dashboard=True, dashboard_port=0) as session:
        assert status(f"http://{session.dashboard_url}/readyz") == 200
        assert session.dashboard_url == session["webui_url"] and session.dashboard_url in capfd.readouterr().err
        pid = dashboard_of(session["pid"]).pid
    assert not is_running(pid) and not os.path.exists(f"/proc/{pid}")
