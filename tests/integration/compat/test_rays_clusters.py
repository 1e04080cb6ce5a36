"""Tests that were written for Ray's test clusters run on ours."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from typing import Any

import pytest

import ftray as ray
from ftray.cluster_utils import Cluster, ClusterError

pytestmark = pytest.mark.heavy

LIMIT_S = 20.0


@ray.remote
def where() -> str:
    return ray.get_runtime_context().get_node_id()


@pytest.fixture
def ray_start_cluster() -> Iterator[Cluster]:
    cluster = Cluster(initialize_head=False)
    yield cluster
    ray.shutdown()
    cluster.shutdown()


def test_nodes_come_and_go(ray_start_cluster: Cluster) -> None:
    cluster = ray_start_cluster
    with pytest.raises(ClusterError, match="no head yet"):
        ray.init(address=cluster.address)
    head = cluster.add_node(num_cpus=1, include_dashboard=False, _system_config={"health_check_period_ms": 100})
    assert cluster.head_node is head and cluster.list_all_nodes() == [head]
    ray.init(address=cluster.address)
    assert ray.cluster_resources()["CPU"] == 1 and ray.get(where.remote(), timeout=LIMIT_S) == head.node_id
    others = [cluster.add_node(wait=False, resources={"disk": 2}, labels={"zone": name}) for name in "ab"]
    cluster.wait_for_nodes()
    alive = {node["NodeID"]: node for node in ray.nodes() if node["Alive"]}
    assert alive.keys() == {node.node_id for node in cluster.list_all_nodes()} and len(alive) == 3
    assert alive[others[0].node_id]["Labels"]["zone"] == "a" and ray.cluster_resources()["disk"] == 4
    assert ray.get(where.options(resources={"disk": 1}).remote(), timeout=LIMIT_S) in {x.node_id for x in others}

    cluster.remove_node(others[0], allow_graceful=False)
    cluster.remove_node(others[1])
    cluster.wait_for_nodes()
    assert ray.cluster_resources()["CPU"] == 1 and ray.get(where.remote(), timeout=LIMIT_S) == head.node_id
    with pytest.raises(ValueError, match="already removed"):
        cluster.remove_node(others[0])
    killed = cluster.add_node()
    killed.stop(signal.SIGKILL)
    with pytest.raises(TimeoutError, match=str(killed.pid)):
        cluster.wait_for_nodes(timeout=0)


def test_a_cluster_with_a_head_is_connected_at_once() -> None:
    cluster = Cluster(
        initialize_head=True, connect=True, shutdown_at_exit=False,
        head_node_args={"num_cpus": 3, "num_gpus": 0, "object_store_memory": 80 << 20, "resources": {"head": 1}},
    )  # fmt: skip
    try:
        assert ray.is_initialized() and ray.cluster_resources()["CPU"] == 3 and ray.cluster_resources()["head"] == 1
    finally:
        cluster.shutdown()
    assert not ray.is_initialized()


@pytest.mark.parametrize(
    ("arguments", "error", "match"),
    [
        ({"heads": 1, "initialize_head": True}, TypeError, "heads and initialize_head"),
        ({"connect": True}, ValueError, "needs initialize_head=True"),
        ({"initialize_head": True, "head_node_args": {"num_cpu": 1}}, TypeError, "did you mean 'num_cpus'"),
        ({"initialize_head": True, "head_node_args": {"resources": {"a": -1}}}, ValueError, "a"),
        ({"initialize_head": True, "head_node_args": {"object_store_memory": "1GB"}}, TypeError, "number of bytes"),
        ({"heads": 0}, ValueError, "at least one"),
    ],
)
def test_wrong_arguments_are_told_before_anything_starts(
    arguments: dict[str, Any], error: type[Exception], match: str
) -> None:
    with pytest.raises(error, match=match):
        Cluster(**arguments)


def test_without_arguments_it_has_three_heads_that_run() -> None:
    with Cluster() as cluster:
        assert [head is not None for head in cluster.heads] == [True] * 3
        assert cluster.leader() in range(3) and not cluster.nodes
