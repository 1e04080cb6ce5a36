"""The blocking connection that the CLI and the dashboard use."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from ftray.admin.connection import ClusterAddress, ClusterConnection, locate
from ftray.cluster_utils import Cluster, free_ports
from ftray.exceptions import AuthenticationError, ClusterNotFoundError
from ftray.gcs.state.tables import Table
from ftray.wire.reactor import Reactor


def test_a_machine_without_a_node_reaches_the_gcs_and_the_raylets(tmp_path, monkeypatch):
    with Cluster(heads=1, nodes=1) as cluster:
        monkeypatch.delenv("FTRAY_TOKEN", raising=False)
        with pytest.raises(ClusterNotFoundError, match="FTRAY_TOKEN is not set"):
            locate(cluster.address, str(tmp_path))
        monkeypatch.setenv("FTRAY_TOKEN", cluster.token)
        address = locate(cluster.address, str(tmp_path))
        with ClusterConnection(address) as connection, ThreadPoolExecutor(4) as threads:
            created = threads.map(lambda n: connection.kv_put("test", b"a%d" % (n % 5), b"v", False), range(20))
            assert sum(created) == 5
            connection.kv_put("test", b"b", b"other")
            assert connection.kv_scan("test", b"a") == {b"a%d" % n: b"v" for n in range(5)}
            connection.kv_delete("test", b"a", prefix=True)
            assert (connection.kv_get("test", b"a1"), connection.kv_scan("test")) == (None, {b"b": b"other"})

            nodes = connection.read_all(Table.NODES)
            endpoints = [*(node.endpoint for node in nodes.values()), f"tcp:127.0.0.1:{free_ports(1)[0]}"]
            *replies, missing = connection.query([(endpoint, "node", {}) for endpoint in endpoints], 20)
            assert [reply.json()["node"]["node_id"] for reply in replies] == [node_id.hex() for node_id in nodes]
            assert missing.error

            descriptors, connect = [], Reactor.connect

            def counted(*arguments, **more):
                descriptors.append(len(os.listdir("/proc/self/fd")))
                return connect(*arguments, **more)

            with monkeypatch.context() as patch:
                patch.setattr(Reactor, "connect", counted)
                patch.setattr("ftray.admin.node_queries.QUERIES_AT_ONCE", 4)
                replies = connection.query([(endpoint, "node", {}) for endpoint in endpoints[:2] * 50], 20, 20)
            assert [reply.json()["node"]["node_id"] for reply in replies] == [each.hex() for each in nodes] * 50
            assert max(descriptors) - descriptors[0] < 40, "a large cluster must not exhaust the descriptors"

        with ClusterConnection(ClusterAddress(address.heads, bytes(32))) as stranger:
            with pytest.raises(AuthenticationError):
                stranger.kv_get("test", b"b")
