"""Ten libraries run unchanged under `ftray run`. Each workload compares its results with a plain computation."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from external.libraries.harness import python_without_ray

from benchmarks.libraries.harness import NODE, environment_of, running, three_nodes
from benchmarks.libraries.rows import WORKLOADS
from benchmarks.processes import FTRAY_RUN

ONCE = [name for name in WORKLOADS if name != "xgboost-elastic"]
"""Elastic training differs only after a failure."""


@pytest.fixture(scope="module")
def without_ray(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    python = python_without_ray(tmp_path_factory.mktemp("environment"))
    assert subprocess.run([python, "-c", "import ray"], capture_output=True).returncode == 1
    return [python, *FTRAY_RUN[1:]]


@pytest.mark.parametrize("name", ONCE)
def test_without_ray_in_a_session_that_the_library_starts(name: str, tmp_path: Path, without_ray: list[str]) -> None:
    with running(name, tmp_path, {}, launcher=without_ray) as run:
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
