"""A real Prometheus scrapes three heads, with the configuration of docs/reference/metrics.md."""

from __future__ import annotations

import math
import re
import shutil
import subprocess

import httpx
import pytest
from support.processes import ROOT, wait_until

import ftray
from ftray.cluster_utils import Cluster, free_ports
from ftray.util.metrics import Counter, Gauge, Histogram

pytestmark = [
    pytest.mark.skipif(not shutil.which("promtool"), reason="needs prometheus and promtool"),
    pytest.mark.needs("prometheus"),
]
MANUAL = (ROOT / "docs" / "reference" / "metrics.md").read_text()


def test_prometheus_counts_everything_once_while_a_head_dies(tmp_path):
    @ftray.remote
    def work(number):
        Counter("items", "Items.", ("my-key",)).inc(tags={"my-key": 'a"\n\\é'})
        Histogram("item_seconds", "Times.", [1, 10]).observe(number)
        Gauge("odd", "Odd.").set(math.nan)

    def query(text):
        try:
            reply = client.get("/api/v1/query", params={"query": text})
        except httpx.ConnectError:
            return None
        assert reply.status_code in (200, 503), reply.text
        return [float(each["value"][1]) for each in reply.json()["data"]["result"]] if reply.is_success else None

    (port,) = free_ports(1)
    with (
        Cluster(heads=3, nodes=1, fsync=False, include_dashboard=True) as cluster,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=30) as client,
    ):
        cluster.connect()
        ftray.get([work.remote(number) for number in range(10)])
        headers = {"Authorization": f"Bearer {cluster.token}"}
        page = client.get(f"{cluster.dashboard_urls[0]}/metrics", headers=headers).content
        subprocess.run(["promtool", "check", "metrics"], input=page, check=True)

        (tmp_path / "token").write_text(cluster.token + "\n")
        config = re.search(r"```yaml\n(.*?)```", MANUAL, re.DOTALL)[1]
        config = config.replace("/etc/prometheus/ftray-token", str(tmp_path / "token")).replace("15s", "3s")
        for name, url in zip("abc", cluster.dashboard_urls):
            config = config.replace(f"{name}:8265", url.removeprefix("http://"))
        (tmp_path / "prometheus.yml").write_text(config)
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address=127.0.0.1:{port}"]
        with subprocess.Popen(["prometheus", *options], cwd=tmp_path) as server:
            try:
                wait_until(lambda: query("sum(up)") == [3] and query("sum(ftray_items_total)") == [10], 40)
                assert query("sum(ftray_item_seconds_bucket{le=~'1|1.0'})") == [2]
                assert query("sum(ftray_head_leader)") == [1]
                for line in re.search(r"```promql\n(.*?)```", MANUAL, re.DOTALL)[1].splitlines():
                    assert query(line) is not None
                cluster.kill_head(next(index for index in range(3) if index != cluster.leader()))
                wait_until(lambda: query("sum(up)") == [2] and query("sum(ftray_head_up)") == [2], 30)
                assert query("sum(ftray_cluster_nodes)") == [4]
            finally:
                server.terminate()
