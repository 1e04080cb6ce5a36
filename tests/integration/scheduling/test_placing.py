"""Placement groups and strategies on a cluster: what runs where, and what becomes of it when nodes die."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from support.processes import is_running, wait_for_file, wait_for_none, wait_until

import ftray
from ftray import exceptions
from ftray.cluster_utils import Cluster
from ftray.features.current_core import get_core
from ftray.owner.tasks.dispatch import CLASSES_KEPT
from ftray.util import get_current_placement_group, get_placement_group, placement_group_table
from ftray.util.placement_group import PlacementGroup, placement_group, remove_placement_group
from ftray.util.scheduling_strategies import (
    PlacementGroupSchedulingStrategy,
)

pytestmark = pytest.mark.heavy

LIMIT_S = 20.0


LABELS = {"a": {"zone": "a"}, "b": {"zone": "b", "disk": "ssd"}, "c": {"zone": "c"}}


@pytest.fixture(scope="module")
def all_tests() -> Iterator[Cluster]:
    with Cluster(heads=1, config={"infeasible_timeout_ms": 300}) as made:
        made.connect()
        yield made


@pytest.fixture
def cluster(all_tests: Cluster) -> Cluster:
    """With one node in each zone, whatever tests before have killed."""
    zones = {node["Labels"]["zone"]: node["NodeID"] for node in ftray.nodes() if node["Alive"] and node["Labels"]}
    for zone in LABELS.keys() - zones.keys():
        all_tests.add_node(2, labels=LABELS[zone])
    wait_until(lambda: ftray.available_resources().get("CPU") == 6, what="that all is free again")
    return all_tests


def here() -> str:
    return ftray.get_runtime_context().get_node_id()


@ftray.remote
def where() -> tuple[str, PlacementGroup | None]:
    return here(), get_current_placement_group()


@ftray.remote
def until(path: str) -> str:
    Path(path).with_suffix(".begun").touch()
    wait_for_file(path)
    return here()


@ftray.remote(num_cpus=1)
class Keeper:
    def where(self) -> str:
        return here()

    def pid(self) -> int:
        return os.getpid()


def value(ref: Any) -> Any:
    return ftray.get(ref, timeout=LIMIT_S)


def inside(group: PlacementGroup, index: int = -1, captures: bool | None = None) -> dict[str, Any]:
    return {"scheduling_strategy": PlacementGroupSchedulingStrategy(group, index, captures)}


def nodes_of(group: PlacementGroup) -> dict[int, str]:
    found: dict[int, str] = placement_group_table(group)["bundles_to_node_id"]
    return found


def test_tasks_and_actors_run_in_their_bundles(cluster: Cluster) -> None:
    group = placement_group([{"CPU": 1}] * 3, strategy="STRICT_SPREAD", name="three")
    assert value(group.ready()) == group and get_placement_group("three") == group
    nodes = nodes_of(group)
    assert set(nodes.values()) == {node.node_id for node in cluster.nodes}
    for index, node in nodes.items():
        assert value(where.options(**inside(group, index)).remote()) == (node, group)
        keeper = Keeper.options(**inside(group, index)).remote()
        assert value(keeper.where.remote()) == node
    together = placement_group([{"CPU": 0.5}] * 2, strategy="STRICT_PACK")
    assert together.wait(LIMIT_S) and len(set(nodes_of(together).values())) == 1
    remove_placement_group(group)
    remove_placement_group(together)


def test_a_removed_group_ends_what_runs_in_it(cluster: Cluster, tmp_path: Path) -> None:
    group = placement_group([{"CPU": 1}, {"CPU": 1}])
    keeper = Keeper.options(**inside(group, 0), max_restarts=-1).remote()
    assert value(keeper.where.remote())
    path = tmp_path / "never"
    for retries in (0, 3):
        begun = path.with_suffix(".begun")
        begun.unlink(missing_ok=True)
        running = until.options(max_retries=retries, **inside(group, 1)).remote(str(path))
        wait_for_file(begun)
        queued = where.options(**inside(group, 1)).remote()
        remove_placement_group(group)
        for ref in (running, queued, where.options(**inside(group, 1)).remote()):
            with pytest.raises(exceptions.TaskPlacementGroupRemoved, match="removed by request"):
                value(ref)
        if retries:
            break
        with pytest.raises(exceptions.ActorPlacementGroupRemoved, match="removed by request"):
            value(keeper.where.remote())
        with pytest.raises(exceptions.ActorPlacementGroupRemoved):
            value(Keeper.options(**inside(group, 0)).remote().where.remote())
        group = placement_group([{"CPU": 1}, {"CPU": 1}])
    wait_until(lambda: ftray.available_resources()["CPU"] == 6)
    assert placement_group_table(group)["state"] == "REMOVED"


def test_a_bundle_is_not_given_to_who_names_it_and_to_who_takes_any(cluster: Cluster) -> None:
    group = placement_group([{"CPU": 1}] * 2, strategy="STRICT_SPREAD")
    keeper = Keeper.options(**inside(group, 0)).remote()
    value(keeper.where.remote())
    found = value([where.options(**inside(group)).remote() for _ in range(20)])
    assert {node for node, _ in found} == {nodes_of(group)[1]}
    remove_placement_group(group)


def test_the_context_knows_the_group(cluster: Cluster) -> None:
    @ftray.remote
    def told() -> tuple[Any, ...]:
        context = ftray.get_runtime_context()
        captures = context.should_capture_child_tasks_in_placement_group
        return context.get_placement_group_id(), captures, context.get_assigned_resources()

    group = placement_group([{"CPU": 1}])
    assert value(told.options(**inside(group, 0, True)).remote()) == (group.id.hex(), True, {"CPU": 1})
    assert value(told.remote()) == (None, False, {"CPU": 1})
    remove_placement_group(group)


def test_what_tasks_have_returned_outlives_their_group(cluster: Cluster) -> None:
    group = placement_group([{"CPU": 1}])
    (kept,) = value(ftray.remote(lambda: [ftray.put(bytes(200_000))]).options(**inside(group)).remote())
    remove_placement_group(group)
    wait_until(lambda: ftray.available_resources()["CPU"] == 6)
    assert len(value(kept)) == 200_000


def test_nobody_waits_for_a_group_that_is_gone(cluster: Cluster, tmp_path: Path) -> None:
    group = placement_group([{"CPU": 1}])
    late = ftray.remote(lambda each: each).options(**inside(group)).remote(until.remote(str(tmp_path / "go")))
    remove_placement_group(group)
    (tmp_path / "go").touch()  # its argument comes after the end
    forgotten = PlacementGroup(bytes(range(16)), [{"CPU": 1}])
    for ref in (late, forgotten.ready(), where.options(**inside(forgotten)).remote()):
        with pytest.raises(exceptions.TaskPlacementGroupRemoved):
            value(ref)


def test_who_shares_a_bundle_shares_its_gpu(cluster: Cluster) -> None:
    @ftray.remote(num_cpus=0, num_gpus=0.5)
    class Half:
        def devices(self) -> list[Any]:
            return ftray.get_gpu_ids()

    node = cluster.add_node(0, num_gpus=2)
    group = placement_group([{"GPU": 1}] * 2)
    halves = [Half.options(**inside(group, index)).remote() for index in (1, 0, 1, 0)]
    assert value([each.devices.remote() for each in halves]) == [[1], [0], [1], [0]]
    remove_placement_group(group)
    cluster.remove_node(node, True)  # as Ray has it: in good order
    assert node.process.returncode == 0


def test_a_group_that_loses_a_node_gets_its_bundles_back(cluster: Cluster, tmp_path: Path) -> None:
    group = placement_group([{"CPU": 1}, {"CPU": 1}], strategy="STRICT_SPREAD")
    assert group.wait(LIMIT_S)
    first, second = nodes_of(group).values()
    path = tmp_path / "go"
    running = until.options(**inside(group, 0)).remote(str(path))
    keeper = Keeper.options(num_cpus=0, max_restarts=1, max_task_retries=1, **inside(group, 0)).remote()
    wait_for_file(path.with_suffix(".begun"))
    (lost,) = [node for node in cluster.nodes if node.node_id == first]
    workers = psutil.Process(lost.pid).children(recursive=True)
    cluster.remove_node(lost, signal.SIGKILL)
    wait_for_none(lambda: [each for each in workers if is_running(each.pid)])  # One could still finish the task.
    path.touch()
    (third,) = {node.node_id for node in cluster.nodes} - {second}
    assert value(running) == third and nodes_of(group) == {0: third, 1: second}
    assert value(keeper.where.remote()) == third
    remove_placement_group(group)


def test_functions_run_as_before_when_their_classes_were_forgotten(cluster: Cluster) -> None:
    group = placement_group([{"CPU": 1}])
    removed = placement_group([{"CPU": 1}])
    in_group = where.options(**inside(group))
    in_removed = where.options(**inside(removed))
    options = {"num_cpus": 0, "label_selector": {"zone": "b"}, "runtime_env": {"env_vars": {"SHOP": "7"}}}
    shop = ftray.remote(**options)(lambda: (here(), os.environ["SHOP"]))
    before = value([in_group.remote(), shop.remote()])
    value(in_removed.remote())
    remove_placement_group(removed)
    for amount in range(1, 2 * CLASSES_KEPT):
        value(where.options(memory=amount).remote())
        if not amount % 16:
            ftray.available_resources()  # which gives back idle leases
    known = get_core().submitter.dispatcher.by_id
    assert len(known) <= CLASSES_KEPT and shop._ftray_class.class_id not in known
    assert value([in_group.remote(), shop.remote()]) == before
    for function in (in_removed, where.options(num_cpus=0.5, **inside(removed))):
        with pytest.raises(exceptions.TaskPlacementGroupRemoved):
            value(function.remote())
    remove_placement_group(group)
