"""Scheduling strategies and placement groups: what runs where, and what waits for a node."""

from __future__ import annotations

import time
from typing import Any

import pytest
from support.processes import wait_until
from support.simulation import id_of, simulated

import ftray
from ftray import exceptions
from ftray.util import get_current_placement_group, placement_group_table
from ftray.util.placement_group import PlacementGroup, placement_group, remove_placement_group
from ftray.util.scheduling_strategies import (
    DoesNotExist,
    Exists,
    In,
    NodeAffinitySchedulingStrategy,
    NodeLabelSchedulingStrategy,
    NotIn,
    PlacementGroupSchedulingStrategy,
)

LIMIT_S = 20.0
LABELS = {"a": {"zone": "a"}, "b": {"zone": "b", "disk": "ssd"}, "c": {"zone": "c"}}

on_empty_cluster = simulated(nodes=0, settings={"infeasible_timeout_ms": 300})


def add_zones(cluster):
    """Adds one node for each zone, and returns their IDs."""
    return [id_of(cluster.add_node(2, labels=labels)) for labels in LABELS.values()]


def here() -> str:
    return ftray.get_runtime_context().get_node_id()


@ftray.remote
def where() -> tuple[str, PlacementGroup | None]:
    return here(), get_current_placement_group()


@ftray.remote
def where_children_are(count: int) -> set[str]:
    found = ftray.get([where.remote() for _ in range(count)])
    return {node for node, group in found if group is not None}


@ftray.remote(num_cpus=1)
class Keeper:
    def where(self) -> str:
        return here()


def value(ref: Any) -> Any:
    return ftray.get(ref, timeout=LIMIT_S)


def inside(group: PlacementGroup, index: int = -1, captures: bool | None = None) -> dict[str, Any]:
    return {"scheduling_strategy": PlacementGroupSchedulingStrategy(group, index, captures)}


def nodes_of(group: PlacementGroup) -> dict[int, str]:
    found: dict[int, str] = placement_group_table(group)["bundles_to_node_id"]
    return found


@on_empty_cluster
def test_a_group_captures_what_is_submitted_in_it(cluster):
    add_zones(cluster)
    group = placement_group([{"CPU": 2}], strategy="PACK")
    (node,) = set(nodes_of(group).values()) if group.wait(LIMIT_S) else ()
    parent = where_children_are.options(num_cpus=0, **inside(group, captures=True))
    assert value(parent.remote(4)) == {node}
    assert value(where_children_are.options(num_cpus=0, **inside(group)).remote(4)) == set()
    remove_placement_group(group)


@on_empty_cluster
def test_a_group_that_has_no_room_says_why_and_comes_when_there_is(cluster):
    add_zones(cluster)
    group = placement_group([{"CPU": 1, "tape": 1}])
    task = where.options(**inside(group)).remote()
    keeper = Keeper.options(**inside(group)).remote()
    assert placement_group_table(group)["reason"] and not group.wait(0.5)
    row = wait_until(lambda: "tape" in (found := placement_group_table(group))["reason"] and found)
    assert row["state"] == "PENDING"
    with pytest.raises(exceptions.GetTimeoutError, match="its placement group is not ready yet"):
        ftray.get(task, timeout=0.5)  # longer than what can never be may take
    node = id_of(cluster.add_node(2, resources={"tape": 1}))
    assert value(task)[0] == node
    remove_placement_group(group)
    with pytest.raises(exceptions.ActorPlacementGroupRemoved):
        value(keeper.where.remote())


@on_empty_cluster
def test_strategies_choose_nodes(cluster):
    a, b, c = add_zones(cluster)

    def ran(**options: Any) -> set[str]:
        tasks = [where.options(**options).remote() for _ in range(6)]
        actors = [Keeper.options(num_cpus=0.1, **options).remote() for _ in range(2)]
        return {node for node, _ in value(tasks)} | set(value([each.where.remote() for each in actors]))

    for node in (a, c):
        assert ran(scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False)) == {node}
        assert ran(scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=True)) == {node}
    for hard, soft, expected in (
        ({"zone": In("b", "x")}, None, {b}),
        ({"disk": Exists()}, None, {b}),
        ({"zone": NotIn("a", "c"), "x": DoesNotExist()}, {"zone": In("y")}, {b}),
        ({"zone": NotIn("a")}, {"disk": DoesNotExist()}, {c}),
    ):
        assert ran(scheduling_strategy=NodeLabelSchedulingStrategy(hard, soft=soft)) == expected
    assert ran(label_selector={"zone": "!in(a, b)"}) == {c}
    assert ran(label_selector={"disk": "ssd"}) == {b}
    with pytest.raises(exceptions.TaskUnschedulableError, match="its label zone is x"):
        value(where.options(label_selector={"zone": "x"}).remote())
    with pytest.raises(exceptions.ActorUnschedulableError, match="its label zone is x"):
        value(Keeper.options(label_selector={"zone": "x"}).remote().where.remote())


@on_empty_cluster
def test_a_lease_is_over_when_its_worker_elsewhere_stays_for_what_it_owns(cluster):
    """If it counted as held, the next task would wait for that node though another one is free."""
    add_zones(cluster)
    far = cluster.add_node(1, resources={"rare": 1})
    owner = ftray.remote(max_calls=1, resources={"rare": 1})(lambda: [ftray.put(here())])
    kept = [value(owner.remote()) for _ in range(2)]
    near = cluster.add_node(1, resources={"rare": 1})
    blocker = Keeper.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(far), soft=False)).remote()
    assert value(blocker.where.remote()) == id_of(far)
    assert value([*kept[0], *value(owner.remote())]) == [id_of(far), id_of(near)]


@on_empty_cluster
def test_a_dead_node_is_waited_for_by_nobody(cluster):
    add_zones(cluster)
    dead = cluster.nodes[0]
    cluster.kill_node(dead)
    wait_until(lambda: ftray.cluster_resources()["CPU"] == 4)
    hard = NodeAffinitySchedulingStrategy(id_of(dead), soft=False)
    with pytest.raises(exceptions.TaskUnschedulableError, match="its node is dead"):
        value(where.options(scheduling_strategy=hard).remote())
    soft = NodeAffinitySchedulingStrategy(id_of(dead), soft=True)
    assert value(where.options(scheduling_strategy=soft).remote())[0] != id_of(dead)
    assert value(Keeper.options(scheduling_strategy=soft).remote().where.remote()) != id_of(dead)


@on_empty_cluster
def test_tasks_that_are_submitted_one_by_one_spread(cluster) -> None:
    nodes = add_zones(cluster)
    spreading = where.options(scheduling_strategy="SPREAD")
    assert sorted(value(spreading.remote())[0] for _ in range(6)) == sorted(nodes * 2)


@on_empty_cluster
def test_actors_spare_a_node_with_gpus_unless_they_spread(cluster) -> None:
    with_gpu = id_of(cluster.add_node(8, num_gpus=1))
    plain = id_of(cluster.add_node(2))
    first = Keeper.remote()
    assert value(first.where.remote()) == plain
    assert value(Keeper.options(scheduling_strategy="SPREAD").remote().where.remote()) == with_gpu
    more = [Keeper.remote(), Keeper.remote()]
    assert sorted(value([each.where.remote() for each in more])) == sorted([plain, with_gpu])


@simulated(nodes=0)
def test_children_of_a_task_with_gpus_leave_gpu_nodes_while_others_have_room(cluster) -> None:
    plain = 9

    @ftray.remote
    def chore() -> str:
        time.sleep(3)
        return here()

    @ftray.remote(num_gpus=0.5)
    def trainer() -> list[str]:
        helper = Keeper.options(num_cpus=1).remote()
        return ftray.get([*(chore.remote() for _ in range(plain - 1)), helper.where.remote()])

    with_gpus = {id_of(cluster.add_node(2, num_gpus=1)) for _ in range(2)}
    for _ in range(plain):
        cluster.add_node(1)
    assert with_gpus.isdisjoint(value(trainer.remote()))
