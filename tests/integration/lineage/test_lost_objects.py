"""A node dies with all that it had: what was on it comes back, or its error says why it can't."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import wait_for_file, wait_until

import ftray
from ftray.cluster_utils import Cluster, NodeProcess

pytestmark = pytest.mark.heavy

LIMIT_S = 20.0
LARGE = 300_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    # What no node fits waits for the successor of one that has died, however slowly a busy machine starts it.
    config = {"lineage_bytes_max": 50_000, "infeasible_timeout_ms": 20_000, "protect_results": 0}
    with Cluster(heads=1, nodes=1, config=config) as made:
        made.connect()
        yield made


class Doomed:
    """A node that is about to die. What asks for `place` runs there, and later on the one that takes its place."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.node = self._start()

    def _start(self) -> NodeProcess:
        return self.cluster.add_node(1, resources={"place": 100})

    def die(self, successor: bool = True) -> None:
        node = self.node
        self.cluster.nodes.remove(node)
        node.process.kill()
        node.stop()
        if successor:
            self.node = self._start()


@pytest.fixture
def doomed(cluster: Cluster) -> Iterator[Doomed]:
    made = Doomed(cluster)
    yield made
    if made.node in cluster.nodes:
        cluster.remove_node(made.node)


THERE: dict[str, Any] = {"resources": {"place": 1}, "num_cpus": 0}


def note(path: str) -> int:
    """Writes down that a task has begun; returns how often it had before."""
    with open(path, "a+") as file:
        file.seek(0)
        before = len(file.read())
        file.write("x")
    return before


def runs(path: Path) -> int:
    return len(path.read_text())


@ftray.remote(**THERE)
def numbers(path: str, count: int = LARGE, first: float = 0) -> np.ndarray:
    note(path)
    return np.arange(first, first + count)


@ftray.remote
def total(*arrays: Any) -> float:
    return float(sum(each.sum() for each in arrays))


def ready(*refs: Any) -> None:
    done, _ = ftray.wait(list(refs), num_returns=len(refs), timeout=LIMIT_S, fetch_local=False)
    assert len(done) == len(refs)


SUM = float(np.arange(LARGE).sum())


def test_a_result_is_made_again(doomed: Doomed, tmp_path: Path) -> None:
    path = tmp_path / "runs"
    made = numbers.remote(str(path))
    ready(made)
    doomed.die()
    assert ftray.get(total.remote(made), timeout=LIMIT_S) == SUM
    assert float(ftray.get(made, timeout=LIMIT_S).sum()) == SUM
    assert runs(path) == 2


@pytest.mark.slow
def test_what_is_damaged_on_another_nodes_disk_is_made_again(doomed: Doomed, tmp_path: Path) -> None:
    path = tmp_path / "runs"
    count = 1_250_000
    made = [numbers.remote(str(path), count, number) for number in range(10)]  # more than its store holds
    ready(*made)
    folder = Path(doomed.node.session_dir, "spill")
    files = wait_until(lambda: [each for each in folder.iterdir() if each.stat().st_size > 8 * count], what="files")
    for each in files:
        with open(each, "r+b") as file:
            file.seek(count)
            file.write(b"damage")
    for number, each in enumerate(made):
        assert ftray.get(total.remote(each), timeout=LIMIT_S) == float(np.arange(number, number + count).sum())
    assert 10 < runs(path) <= 10 + len(files)


def test_running_tasks_and_actors_go_on_elsewhere(doomed: Doomed, tmp_path: Path) -> None:
    begun = tmp_path / "begun"
    path = tmp_path / "end"

    @ftray.remote(**THERE)
    def until() -> str:
        note(str(begun))
        wait_for_file(path)
        return ftray.get_runtime_context().get_node_id()

    @ftray.remote(max_restarts=-1, max_task_retries=-1, **THERE)
    class Counter:
        def where(self) -> str:
            return ftray.get_runtime_context().get_node_id()

    counter = Counter.remote()
    assert ftray.get(counter.where.remote(), timeout=LIMIT_S) == doomed.node.node_id
    running = until.remote()
    wait_for_file(begun)
    doomed.die()
    path.touch()
    assert ftray.get([running, counter.where.remote()], timeout=LIMIT_S) == [doomed.node.node_id] * 2


# --- when it can't be done --------------------------------------------------------------------------------------------
