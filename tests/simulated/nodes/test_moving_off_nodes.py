"""A node is drained or stopped: its tasks, actors, objects and owners move to other nodes first."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.processes import wait_for_file, wait_until
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.base.wire.process_endpoints import parse_process_endpoint
from ftray.exceptions import ActorDiedError
from ftray.features.current_core import get_core
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

LIMIT_S = 30.0
LARGE = 20_000
"""Floats: too many to be inlined in messages."""

with_one_node = simulated(cpus=4)


def add_leaving_node(cluster):
    """What asks for `here` starts on it."""
    return cluster.add_node(2, resources={"here": 100})


def here() -> str:
    return ftray.get_runtime_context().get_node_id()


def first_on(node: Any) -> dict[str, Any]:
    """Options for what begins there, and may go on elsewhere."""
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(id_of(node), soft=True), "num_cpus": 0}


@ftray.remote(resources={"here": 0.01}, num_cpus=0, max_retries=0)
def numbers(value: float) -> np.ndarray:
    return np.full(LARGE, value)


@ftray.remote(max_retries=1)
def until(path: str) -> str:
    """Says where it runs, as which process, and ends when it may."""
    with open(f"{path}.runs", "a") as file:
        print(here(), system.getpid(), file=file)
    wait_for_file(f"{path}.end")
    return here()


@ftray.remote
class Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> tuple[str, int, int]:
        self.count += 1
        return here(), system.getpid(), self.count

    def keep(self, value: Any) -> list[Any]:
        return [ftray.put(value)]

    def child(self, options: dict[str, Any]) -> Any:
        return Counter.options(**options).remote()

    def until(self, path: str) -> str:
        Path(f"{path}.begun").touch()
        wait_for_file(f"{path}.end")
        return here()


def run_of(path: Path, number: int) -> tuple[str, int]:
    """Node and process of the newest of so many runs of `until`."""
    file = Path(f"{path}.runs")
    wait_until(lambda: file.exists() and file.read_text().count("\n") == number, LIMIT_S)
    node_id, pid = file.read_text().splitlines()[-1].split()
    return node_id, int(pid)


@ftray.remote(resources={"here": 0.01}, num_cpus=0, max_retries=0)
def owned(elsewhere: str) -> list[Any]:
    """What belongs to the worker that runs this."""
    there = NodeAffinitySchedulingStrategy(elsewhere, soft=False)
    return [ftray.put(np.full(LARGE, 5.0)), ftray.put(6), Counter.options(scheduling_strategy=there).remote()]


@with_one_node
def test_owners_that_end_with_their_node_have_heirs(cluster):
    node = add_leaving_node(cluster)
    large, small, actor = ftray.get(owned.remote(id_of(cluster.nodes[0])), timeout=LIMIT_S)
    assert ftray.get(actor.add.remote(), timeout=LIMIT_S)[2] == 1
    cluster.drain(node)
    assert (float(ftray.get(large, timeout=LIMIT_S)[0]), ftray.get(small, timeout=LIMIT_S)) == (5.0, 6)
    assert ftray.get(actor.add.remote(), timeout=LIMIT_S)[2] == 2


@simulated(cpus=4, seeds=range(3))
def test_a_successor_greets_its_borrowers_with_an_endpoint_that_names_its_node(cluster):
    """A borrower could not ask that node whether it lives."""
    node = add_leaving_node(cluster)
    refs = ftray.get(owned.remote(id_of(cluster.nodes[0])), timeout=LIMIT_S)
    cluster.drain(node)
    link = wait_until(lambda: get_core().peers.incoming.get(refs[1].wire().owner), LIMIT_S, "the successor connects")
    assert parse_process_endpoint(link.peer.endpoint).node_id == link.peer.node_id


@with_one_node
def test_what_takes_too_long_runs_again_for_nothing(cluster, tmp_path):
    node = add_leaving_node(cluster)
    task = until.options(**first_on(node)).remote(str(tmp_path))
    moves = Counter.options(max_restarts=1, max_task_retries=1, **first_on(node)).remote()
    stays = Counter.options(**first_on(node)).remote()
    assert run_of(tmp_path, 1)[0] == id_of(node)
    calls = [each.until.remote(f"{tmp_path}.{name}") for name, each in (("moves", moves), ("stays", stays))]
    behind = moves.add.remote()
    for name in ("moves", "stays"):
        wait_for_file(f"{tmp_path}.{name}.begun")
    cluster.drain(node, 0, "a new kernel")
    with pytest.raises(ActorDiedError, match="a new kernel.*may not be restarted"):
        ftray.get(calls[1], timeout=LIMIT_S)
    again, pid = run_of(tmp_path, 2)
    assert again != id_of(node)
    cluster.process(again, pid).send_signal(signal.SIGKILL)  # now it spends its retry
    run_of(tmp_path, 3)
    Path(f"{tmp_path}.end").touch()
    Path(f"{tmp_path}.moves.end").touch()
    assert id_of(node) not in ftray.get([task, calls[0]], timeout=LIMIT_S)
    assert ftray.get(behind, timeout=LIMIT_S)[2] == 1


@with_one_node
def test_what_a_moved_actor_has_made_lives_on_also_when_its_heir_moves(cluster):
    node = add_leaving_node(cluster)
    home = first_on(cluster.nodes[0])
    moves, ends = (Counter.options(max_restarts=1, **first_on(node)).remote() for _ in range(2))
    child, kept = ftray.get([moves.child.remote(home), ends.keep.remote(7)], timeout=LIMIT_S)
    assert ftray.get(child.add.remote(), timeout=LIMIT_S)[2] == 1
    pid = ftray.get(ends.add.remote(), timeout=LIMIT_S)[1]
    del ends
    wait_until(lambda: pid not in node.machine.processes, LIMIT_S)  # its heir is on the same node
    cluster.drain(node)
    assert ftray.get(child.add.remote(), timeout=LIMIT_S)[2] == 2
    assert ftray.get(kept, timeout=LIMIT_S) == [7]


@with_one_node
def test_a_task_finishes_with_children_that_only_its_node_can_run(cluster, tmp_path):
    node = add_leaving_node(cluster)

    @ftray.remote(resources={"here": 1}, max_retries=0)
    def parent() -> list[float]:
        (tmp_path / "begun").touch()
        wait_for_file(tmp_path / "drained")
        return [float(ftray.get(numbers.remote(value))[0]) for value in (1.0, 2.0)]

    result = parent.remote()
    wait_for_file(tmp_path / "begun")
    cluster.begin_drain(node)
    (tmp_path / "drained").touch()
    assert ftray.get(result, timeout=LIMIT_S) == [1.0, 2.0]
    assert cluster.wait_for_exit(node) == 0


@with_one_node
def test_owners_that_are_busy_at_the_deadline_have_heirs(cluster, tmp_path):
    node = add_leaving_node(cluster)

    @ftray.remote(max_retries=1)
    def lend_then_wait(keeper: Any) -> str:
        if here() == node_id:
            ftray.get(keeper.store.remote([ftray.put("task")]))
            (tmp_path / "lent").touch()
            wait_for_file(tmp_path / "never", LIMIT_S)
        return here()

    @ftray.remote(num_cpus=0, scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(cluster.nodes[0]), soft=False))
    class Keeper:
        def store(self, refs: list[Any]) -> None:
            self.refs = refs

        def read(self) -> Any:
            return ftray.get(self.refs[0])

    node_id = id_of(node)
    keeper = Keeper.remote()
    task = lend_then_wait.options(**first_on(node)).remote(keeper)
    actors = [Counter.options(max_restarts=restarts, **first_on(node)).remote() for restarts in (0, 1)]
    kept = [ftray.get(actor.keep.remote(np.full(LARGE, 7.0)), timeout=LIMIT_S)[0] for actor in actors]
    calls = [actor.until.remote(f"{tmp_path}.{number}") for number, actor in enumerate(actors)]
    for path in (tmp_path / "lent", f"{tmp_path}.0.begun", f"{tmp_path}.1.begun"):
        wait_for_file(path)
    cluster.drain(node, 0)
    assert [float(value[0]) for value in ftray.get(kept, timeout=LIMIT_S)] == [7.0, 7.0]
    assert ftray.get(keeper.read.remote(), timeout=LIMIT_S) == "task"
    assert ftray.get(task, timeout=LIMIT_S) != node_id
    with pytest.raises(ActorDiedError, match="drained.*may not be restarted"):
        ftray.get(calls[0], timeout=LIMIT_S)


@with_one_node
def test_what_can_not_move_stays_and_is_named(cluster, tmp_path):
    node = add_leaving_node(cluster)
    waits = Counter.options(max_restarts=1, resources={"here": 1}).remote()
    tied = Counter.options(max_restarts=1, scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(node), soft=False))
    actors = [waits, tied.remote(), Counter.options(**first_on(node)).remote()]
    task = until.options(max_retries=0, **first_on(node)).remote(str(tmp_path))
    run_of(tmp_path, 1)
    ftray.get([each.add.remote() for each in actors], timeout=LIMIT_S)
    cluster.begin_drain(node)
    assert [ftray.get(each.add.remote(), timeout=LIMIT_S)[2] for each in actors] == [2, 2, 2]
    successor = cluster.add_node(1, resources={"here": 1})
    wait_until(lambda: ftray.get(waits.add.remote(), timeout=LIMIT_S)[0] == id_of(successor), LIMIT_S)
    reasons = [each.partition("which ")[2] for each in cluster.drain(node, 0)["not_moved"]]
    assert sorted(reasons) == ["may not be restarted", "may not be retried", "no other node could host"]
    assert ftray.wait([task], timeout=LIMIT_S)[0]
