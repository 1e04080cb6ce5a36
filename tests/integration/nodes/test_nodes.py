"""Programs on a cluster of several nodes: what runs where, and what goes from one to another."""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec import structs
from support.processes import meet, wait_for_file, wait_for_none, wait_until

import ftray
from ftray.cluster_utils import Cluster, NodeProcess
from ftray.features.current_core import get_core

pytestmark = [pytest.mark.heavy, pytest.mark.python_build]

LIMIT_S = 20.0
LARGE = 300_000
"""Floats: more than travels in messages."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(heads=1, config={"infeasible_timeout_ms": 300}) as made:
        for name in ("a", "b", "c"):
            made.add_node(2, resources={name: 100})
        made.connect()
        yield made


def at(name: str, **options: Any) -> dict[str, Any]:
    """Options for what is to run on the node of that name."""
    return {"resources": {name: 1}, "num_cpus": 0, **options}


def here() -> str:
    return ftray.get_runtime_context().get_node_id()


@ftray.remote
def where(*arguments: Any) -> str:
    return here()


@ftray.remote
def numbers(count: int, first: int = 0) -> np.ndarray:
    return np.arange(first, first + count, dtype=float)


@ftray.remote
def total(*arrays: Any) -> float:
    return float(sum(each.sum() for each in arrays))


@ftray.remote
def until(path: str) -> str:
    Path(path).with_suffix(".begun").touch()
    wait_for_file(path)
    return here()


@ftray.remote
class Keeper:
    def __init__(self, kept: Any = None) -> None:
        self.kept = kept

    def make(self, count: int) -> np.ndarray:
        return np.ones(count)

    def put(self, count: int) -> list[Any]:
        return [ftray.put(np.full(count, 2.0))]

    def total(self, array: Any = None) -> float:
        value = ftray.get(self.kept[0]) if array is None else array
        return float(value.sum())

    def where(self) -> str:
        return here()


def used(cluster: Cluster) -> dict[str, int]:
    """Nodes whose object stores hold anything, and how much."""
    from ftray.base.wire.tool_client import ToolClient

    found = {}
    for node in cluster.nodes:
        with ToolClient(node.ready["raylet_endpoint"], bytes.fromhex(cluster.token)) as tool:
            store = tool.query("node")["store"]
        if store["used_bytes"]:
            found[node.node_id] = store["used_bytes"]
    return found


# --- what runs where --------------------------------------------------------------------------------------------------


@ftray.remote
def together(folder: str, count: int) -> str:
    """Returns when so many run at the same time."""
    meet(folder, count)
    return here()


def test_tasks_use_all_nodes(cluster: Cluster, tmp_path: Path) -> None:
    ran = Counter(ftray.get([together.remote(str(tmp_path), 6) for _ in range(6)], timeout=LIMIT_S))
    assert sorted(ran.values()) == [2, 2, 2]
    assert ftray.cluster_resources()["CPU"] == 6
    assert ftray.available_resources()["CPU"] == 6


def test_spread_goes_round_the_nodes(cluster: Cluster, tmp_path: Path) -> None:
    each = together.options(scheduling_strategy="SPREAD")
    for number in range(3):
        (tmp_path / str(number)).mkdir()
        ran = ftray.get([each.remote(str(tmp_path / str(number)), 3) for _ in range(3)], timeout=LIMIT_S)
        assert len(set(ran)) == 3


def test_what_waits_runs_where_room_becomes_free_first(cluster: Cluster, tmp_path: Path) -> None:
    """Whichever node that is."""
    paths = [str(tmp_path / str(number)) for number in range(6)]
    busy = [until.remote(path) for path in paths]
    for path in paths:
        wait_for_file(Path(path).with_suffix(".begun"))
    assert ftray.available_resources().get("CPU", 0) == 0
    for number, path in enumerate(paths):
        next_path = str(tmp_path / f"{number} again")
        next_one = until.remote(next_path)
        assert ftray.wait([next_one], timeout=0.02) == ([], [next_one])
        Path(path).touch()
        wait_for_file(Path(next_path).with_suffix(".begun"))
        Path(next_path).touch()
        assert ftray.get(next_one, timeout=LIMIT_S) == ftray.get(busy[number], timeout=LIMIT_S)
        busy.append(until.remote(str(tmp_path / "the end")))
        wait_until(lambda: ftray.available_resources().get("CPU", 0) == 0, what="that all is taken again")
    Path(tmp_path / "the end").touch()
    ftray.get(busy, timeout=LIMIT_S)


@ftray.remote
def held_up(at: str, path: str) -> str:
    """Quick, but on other nodes than this one it waits for a file."""
    if at and here() != at:
        wait_for_file(Path(path))
    return here()


def test_what_queues_behind_long_tasks_moves_to_a_node_that_runs_dry(cluster: Cluster, tmp_path: Path) -> None:
    ftray.get([held_up.remote("", "") for _ in range(100)], timeout=LIMIT_S)  # known as quick: many go to one worker
    free = cluster.nodes[2].node_id
    path = tmp_path / "go on"
    refs = [held_up.remote(free, str(path)) for _ in range(100)]
    done, held = ftray.wait(refs, num_returns=96, timeout=LIMIT_S)
    assert len(done) == 96 and set(ftray.get(done, timeout=LIMIT_S)) == {free}
    path.touch()
    ftray.get(held, timeout=LIMIT_S)


def test_a_task_goes_to_its_arguments(cluster: Cluster) -> None:
    wait_until(lambda: ftray.available_resources().get("CPU") == 6, what="that the earlier leases have ended")
    for name in ("a", "b", "c"):
        made = numbers.options(**at(name)).remote(LARGE)
        ftray.wait([made], fetch_local=False)
        home = ftray.get(where.options(**at(name)).remote())
        assert ftray.get(where.remote(made), timeout=LIMIT_S) == home


def test_what_no_node_has_is_said(cluster: Cluster) -> None:
    large = where.options(num_cpus=9).remote()
    nowhere = where.options(resources={"nowhere": 1}).remote()
    with pytest.raises(ftray.exceptions.TaskUnschedulableError, match="9 CPU requested .* 4 nodes has is 2 CPU"):
        ftray.get(large, timeout=LIMIT_S)
    with pytest.raises(ftray.exceptions.TaskUnschedulableError, match="none of the 4 nodes has any nowhere"):
        ftray.get(nowhere, timeout=LIMIT_S)


def test_a_node_that_joins_gets_what_nobody_could_run(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    core = get_core()
    monkeypatch.setattr(core.runtime, "config", structs.replace(core.runtime.config, infeasible_timeout_ms=60_000))
    early = where.options(resources={"late": 1}).remote()
    assert ftray.wait([early], timeout=0.2)[0] == []
    node = cluster.add_node(1, resources={"late": 1})
    try:
        assert ftray.get(early, timeout=LIMIT_S) == node.node_id
    finally:
        cluster.remove_node(node)


# --- what goes from one to another ------------------------------------------------------------------------------------


def test_large_values_travel(cluster: Cluster) -> None:
    made = [numbers.options(**at(name)).remote(LARGE, first) for first, name in enumerate("abc")]
    expected = [float(np.arange(first, first + LARGE).sum()) for first in range(3)]
    assert [float(each.sum()) for each in ftray.get(made, timeout=LIMIT_S)] == expected
    for name in "abc":
        assert ftray.get(total.options(**at(name)).remote(*made), timeout=LIMIT_S) == sum(expected)
    put = ftray.put(np.ones(LARGE))
    assert ftray.get([total.options(**at(name)).remote(put) for name in "abc"], timeout=LIMIT_S) == [LARGE] * 3


def test_actors_are_reached_on_every_node(cluster: Cluster) -> None:
    put = ftray.put(np.ones(LARGE))
    keepers = {name: Keeper.options(**at(name)).remote([put]) for name in "abc"}
    assert len({ftray.get(each.where.remote(), timeout=LIMIT_S) for each in keepers.values()}) == 3
    for keeper in keepers.values():
        assert ftray.get(keeper.total.remote(), timeout=LIMIT_S) == LARGE  # a reference inside
        assert ftray.get(keeper.total.remote(put), timeout=LIMIT_S) == LARGE
        assert ftray.get(keeper.total.remote(keepers["c"].make.remote(LARGE)), timeout=LIMIT_S) == LARGE


def test_references_to_what_a_worker_elsewhere_owns(cluster: Cluster) -> None:
    keeper = Keeper.options(**at("b")).remote()
    (inner,) = ftray.get(keeper.put.remote(LARGE), timeout=LIMIT_S)
    assert float(ftray.get(inner, timeout=LIMIT_S).sum()) == 2 * LARGE
    third = Keeper.options(**at("c")).remote([inner])
    assert ftray.get(third.total.remote(), timeout=LIMIT_S) == 2 * LARGE
    (small,) = ftray.get(keeper.put.remote(3), timeout=LIMIT_S)
    del keeper
    assert ftray.get(total.options(**at("a")).remote(small), timeout=LIMIT_S) == 6


def test_items_of_a_generator_travel(cluster: Cluster) -> None:
    @ftray.remote(**at("b"))
    def items(count: int) -> Iterator[np.ndarray]:
        for number in range(count):
            yield np.full(LARGE, number)

    assert [float(ftray.get(each).sum()) for each in items.remote(5)] == [LARGE * n for n in range(5)]


def test_what_is_on_disk_travels(cluster: Cluster) -> None:
    """The stores have 64 MiB each: most of this lies in files of its node."""
    made = [numbers.options(**at("b")).remote(1_250_000, number) for number in range(12)]
    sums = [total.options(**at("c")).remote(each) for each in made]
    expected = [float(np.arange(number, number + 1_250_000).sum()) for number in range(12)]
    assert ftray.get(sums, timeout=2 * LIMIT_S) == expected
    assert [float(ftray.get(each).sum()) for each in made] == expected


def test_more_than_a_store_holds_travels(cluster: Cluster) -> None:
    made = numbers.options(**at("b")).remote(10_000_000)  # 80 MB
    assert ftray.get(total.options(**at("c")).remote(made), timeout=2 * LIMIT_S) == float(np.arange(10_000_000).sum())


def test_nothing_is_left_anywhere(cluster: Cluster) -> None:
    made = [numbers.options(**at(name)).remote(LARGE) for name in "abc"]
    ftray.get([total.options(**at(name)).remote(*made) for name in "abc"], timeout=LIMIT_S)
    assert len(used(cluster)) == 3
    del made
    wait_for_none(lambda: used(cluster), what="bytes in the stores of nodes")
    wait_for_none(lambda: get_core().recovery.lineage.tasks, what="tasks that are remembered")
    wait_until(lambda: ftray.available_resources()["CPU"] == 6, what="free CPUs")


def test_output_of_all_nodes_arrives(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    @ftray.remote
    def shout(name: str) -> None:
        print(f"hello from {name}")

    said: list[str] = []  # not `capfd`: what is printed while it is being read is lost
    monkeypatch.setattr(get_core().raylet, "log_sink", lambda message: said.extend(line[3] for line in message.lines))
    ftray.get([shout.options(**at(name)).remote(name) for name in "abc"], timeout=LIMIT_S)
    wait_until(lambda: sorted(said) == [f"hello from {name}" for name in "abc"], what="their output")


def test_cancelling_reaches_other_nodes(cluster: Cluster, tmp_path: Path) -> None:
    path = str(tmp_path / "never")
    running = until.options(**at("b")).remote(path)
    wait_for_file(Path(path).with_suffix(".begun"))
    ftray.cancel(running)
    with pytest.raises(ftray.exceptions.TaskCancelledError):
        ftray.get(running, timeout=LIMIT_S)
    again = until.options(**at("c")).remote(path)
    ftray.cancel(again, force=True)
    with pytest.raises((ftray.exceptions.TaskCancelledError, ftray.exceptions.WorkerCrashedError)):
        ftray.get(again, timeout=LIMIT_S)


def test_a_crashed_worker_elsewhere_says_how_it_died(cluster: Cluster) -> None:
    @ftray.remote(max_retries=0, **at("c"))
    def crash() -> None:
        import os

        os.kill(os.getpid(), 9)

    with pytest.raises(ftray.exceptions.WorkerCrashedError, match="SIGKILL") as raised:
        ftray.get(crash.remote(), timeout=LIMIT_S)
    node = next(each for each in cluster.nodes if "c" in each.spec.get("resources", {}))
    assert isinstance(node, NodeProcess) and node.node_id[:12] in str(raised.value)


@ftray.remote(speculative=True)
def numbered(folder: str, waits: bool) -> np.ndarray:
    """Says in a large value which run of it this is. Runs that wait do so for a file with their number."""
    path = Path(folder, str(ftray.get_runtime_context().get_attempt_number()))
    path.with_suffix(".place").write_text(f"{here()} {os.getpid()}")
    path.with_suffix(".begun").touch()
    try:
        if waits:
            wait_for_file(path)
        return np.full(LARGE, int(path.name))
    finally:
        path.with_suffix(".over").touch()


def begun_twice(folder: Path) -> tuple[Any, list[int]]:
    """A task that takes much longer than others of its function, and the processes of its two runs."""
    usual = folder / "usual"
    usual.mkdir()
    ftray.get([numbered.remote(str(usual), False) for _ in range(4)], timeout=LIMIT_S)
    ref = numbered.remote(str(folder), True)
    for run in ("0", "1"):
        wait_for_file(folder / f"{run}.begun")
    places = [(folder / f"{run}.place").read_text().split() for run in ("0", "1")]
    assert places[0][0] != places[1][0], "on the same node"
    return ref, [int(pid) for _, pid in places]


@pytest.mark.parametrize("first", [0, 1])
def test_of_two_runs_the_first_result_counts_and_the_other_run_ends(
    cluster: Cluster, tmp_path: Path, first: int
) -> None:
    ref, _ = begun_twice(tmp_path)
    (tmp_path / str(first)).touch()
    assert ftray.get(ref, timeout=LIMIT_S)[-1] == first
    wait_for_file(tmp_path / f"{1 - first}.over")  # which nobody has let go on
    wait_until(lambda: ftray.available_resources()["CPU"] == 6, LIMIT_S)
    assert ftray.get(total.remote(ref), timeout=LIMIT_S) == first * LARGE, "others find another value"


def test_the_death_of_one_of_two_runs_costs_nothing(cluster: Cluster, tmp_path: Path) -> None:
    ref, (pid, _) = begun_twice(tmp_path)
    os.kill(pid, signal.SIGKILL)
    wait_for_none(lambda: Path(f"/proc/{pid}").exists(), what="the first run")
    (tmp_path / "1").touch()
    assert ftray.get(ref, timeout=LIMIT_S)[-1] == 1
    assert not (tmp_path / "2.begun").exists()


@pytest.mark.parametrize("force", [False, True])
def test_both_runs_of_a_cancelled_task_end(cluster: Cluster, tmp_path: Path, force: bool) -> None:
    ref, pids = begun_twice(tmp_path)
    ftray.cancel(ref, force=force)
    with pytest.raises(ftray.exceptions.TaskCancelledError):
        ftray.get(ref, timeout=LIMIT_S)
    if force:
        wait_for_none(lambda: [pid for pid in pids if Path(f"/proc/{pid}").exists()], what="their processes")
    else:
        for run in ("0", "1"):
            wait_for_file(tmp_path / f"{run}.over")
