"""Objects brought to nodes ahead of need."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import wait_for_file, wait_until

import ftray
from ftray.cluster_utils import Cluster, NodeProcess
from ftray.util import prefetch

pytestmark = pytest.mark.heavy

LIMIT_S = 20.0
LARGE = 300_000
LARGER = 5_000_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Nodes with an address each take each other for different machines: nothing is copied from memory to memory."""
    with Cluster(heads=1, config={"infeasible_timeout_ms": 20_000}) as made:
        for number, name in enumerate("abc", 1):
            made.add_node(1, host=f"127.0.1.{number}", resources={name: 100})
        made.connect()
        yield made


def query(cluster: Cluster, node: NodeProcess, what: str) -> Any:
    """What a node says of itself."""
    from ftray.base.wire.tool_client import ToolClient

    with ToolClient(node.ready["raylet_endpoint"], bytes.fromhex(cluster.token)) as tool:
        return tool.query(what)


def holders(cluster: Cluster, ref: Any) -> list[int]:
    """Which nodes have an object in their stores."""
    there = [{row["object_id"] for row in query(cluster, node, "memory")["objects"]} for node in cluster.nodes]
    return [number for number, objects in enumerate(there) if ref.hex() in objects]


@ftray.remote(num_cpus=0, resources={"b": 1})
def made_at_b(path: str, size: int = LARGE) -> np.ndarray:
    wait_for_file(path)
    if not size:
        raise ValueError("nothing to make")
    return np.arange(size)


def test_to_all_nodes_or_some(cluster: Cluster) -> None:
    everywhere, somewhere = (ftray.put(np.full(LARGE, number)) for number in range(2))
    prefetch(everywhere).result(LIMIT_S)
    assert holders(cluster, everywhere) == [0, 1, 2]
    own = [node.node_id for node in cluster.nodes].index(ftray.get_runtime_context().get_node_id())
    other = (own + 1) % 3
    wanted = [cluster.nodes[other].node_id]
    prefetch([somewhere, everywhere, ftray.put("small")], nodes=wanted * 2).result(LIMIT_S)
    assert holders(cluster, somewhere) == sorted((own, other))
    prefetch([]).result(LIMIT_S)


def test_results_are_brought_when_they_are_there(cluster: Cluster, tmp_path: Path) -> None:
    path = tmp_path / "begin"
    made = made_at_b.remote(str(path))
    failed = made_at_b.remote(str(path), 0)
    future = prefetch(made)
    bad = prefetch([made, failed])
    assert not future.done() and not bad.done()
    path.touch()
    future.result(LIMIT_S)
    assert holders(cluster, made) == [0, 1, 2]
    with pytest.raises(ValueError, match="nothing to make"):
        bad.result(LIMIT_S)


def test_to_no_node(cluster: Cluster) -> None:
    assert prefetch(ftray.put(bytes(1 << 20)), nodes=[]).result(30) is None


def test_what_is_wrong_is_refused(cluster: Cluster) -> None:
    ref = ftray.put(1)
    with pytest.raises(TypeError, match="item 1 is int"):
        prefetch([ref, 2])  # type: ignore[list-item]
    with pytest.raises(TypeError, match=r"util\.prefetch takes an ObjectRef or a list"):
        prefetch("ref")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="nodes must be a list of node ids"):
        prefetch(ref, nodes=cluster.nodes[0].node_id)
    with pytest.raises(TypeError, match="a node id must be a string"):
        prefetch(ref, nodes=[cluster.nodes[0]])  # type: ignore[list-item]
    with pytest.raises(ValueError, match="no live node has the id 'abc'"):
        prefetch(ref, nodes=["abc"])


def test_a_lost_object_comes_back_on_its_way(cluster: Cluster, tmp_path: Path) -> None:
    """The only node that has it is killed when it is asked for it; a node that is dead has no need of anything."""
    path = tmp_path / "begin"
    path.touch()
    doomed = cluster.add_node(1, resources={"doomed": 1})
    made = made_at_b.options(resources={"doomed": 1}).remote(str(path))
    ftray.wait([made], timeout=LIMIT_S, fetch_local=False)
    future = prefetch([made])
    cluster.remove_node(doomed, 9)
    cluster.add_node(1, resources={"doomed": 1})
    future.result(LIMIT_S)
    assert set(holders(cluster, made)) >= {0, 1, 2}


@ftray.remote(num_cpus=0)
def total(array: np.ndarray) -> int:
    return int(array.sum())


def test_a_node_that_sends_it_on_is_killed(cluster: Cluster) -> None:
    """If it is not done before: then all have it, and nothing was sent twice."""
    value = np.arange(LARGER)
    ref = ftray.put(value)
    own = ftray.get_runtime_context().get_node_id()
    others = [node for node in cluster.nodes if node.node_id != own]
    before = sum(query(cluster, node, "node")["transfers"]["sent_bytes_total"] for node in cluster.nodes)
    brought = prefetch(ref)

    def sender() -> NodeProcess | None:
        return next((node for node in others if query(cluster, node, "node")["transfers"]["sending"]), None)

    sending = wait_until(lambda: brought.done() or sender(), LIMIT_S)
    if isinstance(sending, NodeProcess):
        cluster.remove_node(sending, 9)
    brought.result(LIMIT_S)
    if sending is True:
        sent = sum(query(cluster, node, "node")["transfers"]["sent_bytes_total"] for node in cluster.nodes) - before
        assert len(others) * value.nbytes <= sent < (len(others) + 1) * value.nbytes
    assert holders(cluster, ref) == [*range(len(cluster.nodes))]
