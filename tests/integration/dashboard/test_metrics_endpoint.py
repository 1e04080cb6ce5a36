"""`/metrics` of a real cluster, read with prometheus-client's parser."""

from __future__ import annotations

import os
import signal

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.processes import freeze, wait_until

import ftray
from ftray.cluster_utils import Cluster
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.metrics import utilization
from ftray.util.metrics import Counter, Gauge, Histogram


def get_metrics(url, headers=None):
    """The URL is plain HTTP. With `verify`, httpx would load all root certificates for each request."""
    return httpx.get(f"{url}/metrics", headers=headers, timeout=30, trust_env=False, verify=False)


class Page:
    def __init__(self, cluster, url=None):
        headers = {"Authorization": f"Bearer {cluster.token}"}
        reply = get_metrics(url or cluster.dashboard_urls[0], headers)
        assert reply.status_code == 200, reply.text
        self.samples = [each for family in text_string_to_metric_families(reply.text) for each in family.samples]

    def __call__(self, name, **labels):
        """The sum of the matching samples, or None."""
        found = [x.value for x in self.samples if x.name == f"ftray_{name}" and labels.items() <= x.labels.items()]
        return sum(found) if found else None


def test_the_page_has_the_runtime_s_and_the_application_s_metrics():
    early = Counter("early")
    seconds = Histogram("seconds", boundaries=[1], tag_keys=("kind",))
    early.inc(3)
    seconds.set_default_tags({"kind": "a"})

    @ftray.remote(max_calls=2)
    def work(value):
        seconds.observe(value)
        return 1 / value

    @ftray.remote(num_cpus=1)
    class Holder:
        def __init__(self):
            Gauge("depth").set(7)

        def ping(self):
            pass

    with Cluster(heads=1, nodes=0, head_num_cpus=2, fsync=False, include_dashboard=True) as cluster:
        assert get_metrics(cluster.dashboard_urls[0]).status_code == 401
        cluster.connect()
        holder = Holder.remote()
        stored = ftray.put(bytes(1 << 20))
        ftray.wait([*(work.remote(value) for value in (0, 1, 2, 3)), holder.ping.remote()], num_returns=5)
        waiting = ftray.remote(num_cpus=2)(lambda: None).remote()
        wait_until(lambda: (page := Page(cluster))("early_total") and page("seconds_count") == 4 and page("depth"))
        page = Page(cluster)
        assert (page("early_total"), page("depth"), page("seconds_bucket", kind="a", le="1.0")) == (3, 7, 2)
        assert (page("cluster_nodes", state="ALIVE"), page("node_up"), page("head_leader")) == (1, 1, 1)
        assert (page("cluster_actors", state="ALIVE"), page("cluster_jobs", state="RUNNING")) == (1, 1)
        assert page("node_resources", resource="CPU") == 2
        assert page("node_object_store_used_bytes") >= 1 << 20
        assert 0 < page("node_memory_used_bytes") < page("node_memory_limit_bytes")
        assert page("cluster_tasks", state="PENDING_NODE_ASSIGNMENT") == 1
        assert [page("node_tasks_ended_total", state=state) for state in ("FINISHED", "FAILED")] == [4, 1]
        del stored, waiting
        early.inc()
        ftray.shutdown()
        wait_until(lambda: Page(cluster)("node_drivers") == 0)
        page = Page(cluster)
        assert (page("early_total"), page("seconds_sum")) == (4, 6)
        assert (page("node_tasks_ended_total", state="FINISHED"), page("cluster_tasks")) == (4, 0)
        with ClusterConnection(ClusterAddress(tuple(cluster.endpoints), bytes.fromhex(cluster.token))) as connection:
            assert utilization(connection)["samples"][-1]["resources_total"] == {"CPU": 2}


@pytest.mark.slow
def test_every_head_reports_the_cluster_and_what_does_not_answer():
    config = {"heartbeat_timeout_ms": 60_000}
    with Cluster(heads=3, nodes=1, fsync=False, include_dashboard=True, config=config) as cluster:
        for url in cluster.dashboard_urls:
            page = Page(cluster, url)
            assert (page("node_up"), page("head_up"), page("head_leader")) == (4, 3, 1)
        (node,) = cluster.nodes
        freeze(node.pid)
        try:
            page = Page(cluster)
        finally:
            os.kill(node.pid, signal.SIGCONT)
        assert (page("node_up", node_id=node.node_id), page("node_workers", node_id=node.node_id)) == (0, None)

        cluster.kill_head(0)
        cluster.kill_head(1)
        wait_until(lambda: Page(cluster)("head_leader") == 0, 30)
        page = Page(cluster)
        assert (page("cluster_gcs_up"), page("head_up"), page("node_up")) == (1, 1, 2)
