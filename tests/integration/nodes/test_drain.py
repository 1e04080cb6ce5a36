"""Nodes that end on purpose: what they have moves to others first, and nobody notices."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import wait_for_file, wait_until

import ftray
from ftray.api.context import ask_raylet
from ftray.cluster_utils import Cluster, NodeProcess
from ftray.exceptions import ActorUnavailableError
from ftray.util.placement_group import placement_group, remove_placement_group
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

pytestmark = pytest.mark.heavy

LIMIT_S = 30.0
LARGE = 300_000
"""Floats: more than travels in messages."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    # However busy this machine is, a node gets what is meant for it.
    with Cluster(heads=1, config={"heartbeat_late_ms": 10_000}) as made:
        made.add_node(4)
        made.connect()
        yield made


@pytest.fixture
def node(cluster: Cluster) -> Iterator[NodeProcess]:
    """A node that is about to go. Things that ask for `here` begin there."""
    made = cluster.add_node(2, resources={"here": 100})
    yield made
    cluster.remove_node(made, signal.SIGKILL)


def begin(cluster: Cluster, *arguments: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "ftray.cli", "drain", *arguments, "--json"]
    return subprocess.Popen(command, env={**os.environ, **cluster.environ}, stdout=subprocess.PIPE, text=True)


def answer_of(process: subprocess.Popen[str]) -> dict[str, Any]:
    out, _ = process.communicate(timeout=LIMIT_S)
    answer: dict[str, Any] = json.loads(out)
    assert process.returncode == (0 if answer["ok"] else 1), answer
    return answer


def drain(cluster: Cluster, *arguments: str) -> dict[str, Any]:
    return answer_of(begin(cluster, *arguments))


def here() -> str:
    return ftray.get_runtime_context().get_node_id()


def first_on(node: NodeProcess) -> dict[str, Any]:
    """Options for what begins there, and may go on elsewhere."""
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(node.node_id, soft=True), "num_cpus": 0}


@ftray.remote(resources={"here": 0.01}, num_cpus=0, max_retries=0)
def numbers(value: float) -> np.ndarray:
    return np.full(LARGE, value)


@ftray.remote(max_retries=1)
def until(path: str) -> str:
    """Says where it runs, as which process, and ends when it may."""
    run = Path(path, uuid.uuid4().hex)
    run.with_suffix(".new").write_text(f"{here()} {os.getpid()}")
    run.with_suffix(".new").rename(run)
    wait_for_file(f"{path}.end")
    return here()


@ftray.remote
class Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> tuple[str, int, int]:
        self.count += 1
        return here(), os.getpid(), self.count


def run_of(path: Path, number: int) -> tuple[str, int]:
    """Node and process of the newest of so many runs of `until`."""
    runs = wait_until(lambda: len(found := [x for x in path.iterdir() if not x.suffix]) == number and found, LIMIT_S)
    node_id, pid = max(runs, key=lambda x: x.stat().st_mtime_ns).read_text().split()
    return node_id, int(pid)


def test_what_a_node_has_moves_before_it_ends(cluster: Cluster, tmp_path: Path) -> None:
    node = cluster.add_node(2, resources={"here": 100}, object_store_bytes=16 << 20)
    make = numbers.options(num_cpus=1)
    made = [make.remote(float(value)) for value in range(10)]  # 24 MB: some are on its disk
    ftray.wait(made, num_returns=len(made), timeout=LIMIT_S, fetch_local=False)
    actor = Counter.options(max_restarts=1, **first_on(node)).remote()
    group = placement_group([{"CPU": 1}, {"CPU": 1}], strategy="SPREAD")  # a bundle here, and one there
    assert ftray.get(group.ready(), timeout=LIMIT_S) is not None
    running = until.options(**first_on(node)).remote(str(tmp_path))
    assert run_of(tmp_path, 1)[0] == ftray.get(actor.add.remote(), timeout=LIMIT_S)[0] == node.node_id
    process = begin(cluster, node.node_id[:10])
    wait_until(lambda: ftray.get(actor.add.remote(), timeout=LIMIT_S)[0] != node.node_id, LIMIT_S)
    Path(f"{tmp_path}.end").touch()
    answer = answer_of(process)
    assert (answer["node_id"], answer["ended"]) == (node.node_id, True)
    assert node.process.wait(LIMIT_S) == 0
    assert ftray.get(running, timeout=LIMIT_S) == node.node_id  # it had the time
    assert [float(each[0]) for each in ftray.get(made, timeout=LIMIT_S)] == [float(value) for value in range(10)]
    in_group = until.options(num_cpus=1, scheduling_strategy=PlacementGroupSchedulingStrategy(group))
    assert node.node_id not in ftray.get([in_group.remote(str(tmp_path)) for _ in range(2)], timeout=LIMIT_S)
    os.kill(ftray.get(actor.add.remote(), timeout=LIMIT_S)[1], signal.SIGKILL)
    wait_until(lambda: _lives(actor), LIMIT_S, "the restart, which was not spent")
    remove_placement_group(group)
    cluster.remove_node(node)


def _lives(actor: Any) -> bool:
    try:
        return bool(ftray.get(actor.add.remote(), timeout=LIMIT_S))
    except ActorUnavailableError:
        return False


def test_a_second_command_sets_the_deadline_anew(cluster: Cluster, node: NodeProcess, tmp_path: Path) -> None:
    task = until.options(**first_on(node)).remote(str(tmp_path))
    assert run_of(tmp_path, 1)[0] == node.node_id
    stays = Counter.options(**first_on(node)).remote()
    assert ftray.get(stays.add.remote(), timeout=LIMIT_S)[0] == node.node_id
    assert drain(cluster, node.node_id, "--no-wait")["ended"] is False
    known = known_as(node)
    assert (known["state"], known["reason"]) == ("DRAINING", "by ftray drain")
    assert ftray.get(until.options(**first_on(node)).remote(_ended(tmp_path)), timeout=LIMIT_S) != node.node_id
    answer = drain(cluster, known["endpoint"], "--deadline", "0")
    assert answer["ended"] and [each.partition("which ")[2] for each in answer["not_moved"]] == ["may not be restarted"]
    Path(f"{tmp_path}.end").touch()
    assert ftray.get(task, timeout=LIMIT_S) != node.node_id


def _ended(folder: Path) -> str:
    """An argument for `until` with which it ends at once."""
    path = folder.parent / f"{folder.name}-ended"
    path.mkdir()
    Path(f"{path}.end").touch()
    return str(path)


def known_as(node: NodeProcess) -> dict[str, Any]:
    """What the cluster says of a node."""
    (found,) = (each for each in ask_raylet("status")["gcs"]["nodes"] if each["node_id"] == node.node_id)
    return dict(found)


def test_a_node_that_dies_while_it_drains_is_a_dead_node(cluster: Cluster, node: NodeProcess, tmp_path: Path) -> None:
    task = until.options(**first_on(node)).remote(str(tmp_path))
    made = numbers.options(max_retries=1, resources={}, **first_on(node)).remote(3.0)
    ftray.wait([made], timeout=LIMIT_S, fetch_local=False)
    assert run_of(tmp_path, 1)[0] == node.node_id
    process = begin(cluster, node.node_id)
    wait_until(lambda: known_as(node)["state"] == "DRAINING", LIMIT_S)
    node.process.kill()
    error = answer_of(process)["error"]
    assert "does not answer" in error or "has already exited" in error
    Path(f"{tmp_path}.end").touch()
    assert ftray.get(task, timeout=LIMIT_S) != node.node_id
    assert float(ftray.get(made, timeout=LIMIT_S)[0]) == 3.0
    wait_until(lambda: known_as(node)["state"] == "DEAD", LIMIT_S)
    assert "has already exited" in drain(cluster, node.node_id)["error"]


def test_a_node_that_is_told_to_stop_hands_on_what_others_need(cluster: Cluster, node: NodeProcess) -> None:
    made = numbers.remote(4.0)
    actor = Counter.options(max_restarts=1, **first_on(node)).remote()
    assert ftray.get(actor.add.remote(), timeout=LIMIT_S)[0] == node.node_id
    ftray.wait([made], timeout=LIMIT_S, fetch_local=False)
    node.process.terminate()
    assert node.process.wait(LIMIT_S) == 0
    assert float(ftray.get(made, timeout=LIMIT_S)[0]) == 4.0
    assert ftray.get(actor.add.remote(), timeout=LIMIT_S)[2] == 1  # made anew, and not while a call was under way


def test_what_can_not_be_drained_says_why(cluster: Cluster) -> None:
    assert "no node matches 'nobody'" in drain(cluster, "nobody")["error"]
    assert "names 2 nodes" in drain(cluster, "127.0.0.1")["error"]
    head = cluster.heads[0]
    assert head is not None
    assert "a head that the cluster needs" in drain(cluster, head.node_id)["error"]
    (last,) = cluster.nodes
    with Cluster(heads=1, head_num_cpus=1) as other:
        only = other.heads[0]
        assert only is not None and "no other node" in drain(other, only.node_id)["error"]
    assert last.process.poll() is None
