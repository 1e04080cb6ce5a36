"""The blocking connection that the CLI and the dashboard use."""

from __future__ import annotations

import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.processes import freeze

from ftray.base.wire.node_queries import GetNode, ListLogs
from ftray.base.wire.reactor import Reactor
from ftray.cluster_utils import Cluster, free_ports
from ftray.exceptions import AuthenticationError, ClusterNotFoundError
from ftray.gcs.state.tables import Table
from ftray.operations.admin.connection import ClusterAddress, ClusterConnection
from ftray.operations.admin.locating import locate
from ftray.operations.admin.node_queries import KEPT_QUERIES_MIN, KeptLinks


@pytest.fixture(scope="module")
def cluster():
    with Cluster(heads=1, nodes=1, config={"heartbeat_timeout_ms": 600_000}) as made:
        yield made


def test_kept_links_are_shared_and_replaced_when_they_break(cluster, monkeypatch):
    with ClusterConnection(locate(cluster.address, cluster.session_root)) as connection:
        node = connection.read_all(Table.NODES)[bytes.fromhex(cluster.nodes[0].node_id)]
        links = []
        connect = Reactor.connect

        def counted(reactor, endpoint, *rest):
            link = connect(reactor, endpoint, *rest)
            links.extend([link] * (endpoint == node.endpoint))
            return link

        def errors(timeout_s=20):
            queries = [(node.endpoint, ListLogs(x)) for x in ("raylet.log", "none") * KEPT_QUERIES_MIN]
            replies = connection.ask(queries, timeout_s, timeout_s)
            assert all(x.error or len(x.answer()["files"]) != index % 2 for index, x in enumerate(replies))
            return {reply.error for reply in replies}

        monkeypatch.setattr(Reactor, "connect", counted)
        monkeypatch.setattr("ftray.base.system.descriptor_limit", lambda: 4096)
        connection.kept_links = KeptLinks()
        with ThreadPoolExecutor(3) as threads:
            assert list(threads.map(errors, [20] * 4)) == [{""}] * 4 and len(links) == 1
        links[0].sock.shutdown(socket.SHUT_RD)
        assert errors() == {""}
        freeze(cluster.nodes[0].pid)
        try:
            assert all("no reply within" in error for error in errors(0.3))
        finally:
            os.kill(cluster.nodes[0].pid, signal.SIGCONT)
        assert errors() == {""}


def test_a_machine_without_a_node_reaches_the_gcs_and_the_raylets(cluster, tmp_path, monkeypatch):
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
        *replies, missing = connection.ask([(endpoint, GetNode()) for endpoint in endpoints], 20)
        assert [reply.answer()["node"]["node_id"] for reply in replies] == [node_id.hex() for node_id in nodes]
        assert missing.error

        descriptors = []
        connect = Reactor.connect

        def counted(*arguments, **more):
            descriptors.append(len(os.listdir("/proc/self/fd")))
            return connect(*arguments, **more)

        with monkeypatch.context() as patch:
            patch.setattr(Reactor, "connect", counted)
            patch.setattr("ftray.operations.admin.node_queries.QUERIES_AT_ONCE", 4)
            replies = connection.ask([(endpoint, GetNode()) for endpoint in endpoints[:2] * 50], 20, 20)
        assert [reply.answer()["node"]["node_id"] for reply in replies] == [each.hex() for each in nodes] * 50
        assert max(descriptors) - descriptors[0] < 40, "a large cluster must not exhaust the descriptors"

    with ClusterConnection(ClusterAddress(address.heads, bytes(32))) as stranger:
        with pytest.raises(AuthenticationError):
            stranger.kv_get("test", b"b")
