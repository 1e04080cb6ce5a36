"""Ten libraries run unchanged under `ftray run`. Each workload compares its results with a plain computation."""

from __future__ import annotations

from pathlib import Path

import pytest
from libraries.harness import NODE, WORKLOADS, environment_of, running, three_nodes

ONCE = [name for name in WORKLOADS if name != "xgboost-elastic"]
"""Elastic training differs only after a failure."""


@pytest.mark.parametrize("name", ONCE)
def test_in_a_session_that_the_library_starts(name: str, tmp_path: Path) -> None:
    with running(name, tmp_path, {}) as run:
        run.finish()
    assert len(run.visited) == 1


@pytest.mark.parametrize("name", ONCE)
def test_on_several_nodes(name: str, tmp_path: Path) -> None:
    with three_nodes() as cluster, running(name, tmp_path, environment_of(cluster)) as run:
        run.finish()
        assert len(run.visited) > 1
        assert run.visited <= {node.node_id for node in cluster.list_all_nodes()}


@pytest.mark.parametrize("name", WORKLOADS)
def test_with_a_node_killed_in_the_middle_of_work(name: str, tmp_path: Path) -> None:
    with three_nodes() as cluster:
        mortal = {node.node_id: node for node in cluster.nodes}
        with running(name, tmp_path, environment_of(cluster), mortal=list(mortal)) as run:
            cluster.remove_node(mortal[run.wait_for_victim()], allow_graceful=False)
            cluster.add_node(**NODE)
            run.finish()
    assert len(run.visited) > 1
