"""Two nodes that live, and do not hear each other: work goes where it can run, and nothing is left when it is over."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.processes import wait_for_file, wait_until

import ftray
from ftray.base.wire.tool_client import ToolClient
from ftray.chaos.conditions import Condition
from ftray.chaos.layered import LayeredCluster
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.slow
LIMIT_S = 20.0


@pytest.fixture
def cluster() -> Iterator[LayeredCluster]:
    with LayeredCluster(heads=1, nodes=2, config={"heartbeat_timeout_ms": 4000, "infeasible_timeout_ms": 100}) as made:
        made.connect()
        yield made


def ask(cluster: LayeredCluster, what: str) -> Any:
    with ToolClient(cluster.nodes[1].ready["raylet_endpoint"], bytes.fromhex(cluster.token)) as tool:
        return tool.query(what)


def there(cluster: LayeredCluster, soft: bool) -> dict[str, Any]:
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(cluster.nodes[1].node_id, soft)}


@ftray.remote
def stuck_once(path: Path) -> str:
    if not path.exists():
        path.with_suffix(".new").write_text(str(os.getpid()))
        path.with_suffix(".new").rename(path)
        try:
            signal.pause()
        finally:
            path.with_suffix(".ended").touch()
    return ftray.get_runtime_context().get_node_id()


def begun(path: Path) -> int:
    wait_for_file(path)
    return int(path.read_text())


def test_what_can_moves_and_the_rest_waits_until_it_is_over(cluster: LayeredCluster, tmp_path: Path) -> None:
    home, other = (node.node_id for node in cluster.nodes)
    stored = ftray.remote(lambda: bytes(200_000)).options(**there(cluster, False)).remote()
    ftray.wait([stored], fetch_local=False)
    moves = stuck_once.options(**there(cluster, True)).remote(tmp_path / "moves")
    dies = stuck_once.options(**there(cluster, False)).remote(tmp_path / "dies")
    _ = begun(tmp_path / "moves")
    doomed = begun(tmp_path / "dies")
    cluster.board.hold("apart", [Condition("cut", "node 0", "node 1")])
    del stored
    os.kill(doomed, signal.SIGKILL)
    waits = stuck_once.options(num_cpus=0.5, **there(cluster, False)).remote(tmp_path)
    assert ftray.get(moves, timeout=LIMIT_S) == home
    cluster.board.clear()
    assert ftray.get([waits, dies], timeout=LIMIT_S) == [other, other]
    wait_for_file(tmp_path / "moves.ended")
    wait_until(lambda: not ask(cluster, "memory")["objects"], LIMIT_S, "that what was freed meanwhile is gone")
    wait_until(lambda: not ask(cluster, "node")["leases"], LIMIT_S, "the end of all leases")
