"""Scheduling state does not grow with the number of past classes, although each placement group has one."""

from __future__ import annotations

import gc
from collections.abc import Callable

import pytest

from ftray.owner.tasks.dispatch import CLASSES_KEPT, RECLAIMED_EARLY_MAX, TaskDispatcher
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.table import TaskTable
from ftray.raylet.scheduling.cluster import ClusterView
from ftray.raylet.scheduling.demands import Demands, LeaseTarget
from ftray.raylet.scheduling.leases import LeaseScheduler
from ftray.raylet.scheduling.resources import ResourceSet


def reachable(root: object) -> int:
    """How many references there are in what it holds."""
    seen = {id(root)}
    left = [root]
    count = 0
    while left:
        for each in gc.get_referents(left.pop()):
            count += 1
            if id(each) not in seen and not callable(each):
                seen.add(id(each))
                left.append(each)
    return count


def growth(root: object, step: Callable[[int], None], steps: int = 50) -> int:
    sizes = []
    for begin in (1, 1 + steps):
        for number in range(begin, begin + steps):
            step(number)
        gc.collect()
        sizes.append(reachable(root))
    return sizes[1] - sizes[0]


@pytest.mark.parametrize("forgets", [True, False], ids=["as it is", "planted"])
def test_a_node_keeps_nothing_of_groups_that_are_gone(forgets: bool) -> None:
    scheduler = LeaseScheduler({"CPU": 1})

    def group(number: int) -> None:
        units = ResourceSet.of({f"bundle{number}": 2}).units
        scheduler.change_total(units, 1)
        scheduler.set_demand(b"a", number, 1, {f"bundle{number}": 1})
        scheduler.allocate_dedicated(number, {f"bundle{number}": 1})
        first, second = scheduler.dispatch(number, 10)
        scheduler.set_demand(b"a", number, 0)
        if forgets:
            scheduler.forget_class(b"a", number)
        scheduler.end_lease(first.lease_id)
        scheduler.end_lease(second.lease_id)
        scheduler.change_total(units, -1)

    assert (growth(scheduler, group) == 0) is forgets


def test_other_nodes_are_notified_when_their_last_lease_is_returned() -> None:
    demands = Demands(ClusterView(b"own"), lambda client, class_id: 0)

    def group(number: int) -> None:
        key = (b"a", number)
        needs = {f"bundle{number}": 1.0}
        demands.view.report(b"far", needs, needs)
        demands.declare(key, ResourceSet.of(needs))
        demands.want(key, 1)
        assert demands.divide() == [LeaseTarget(key, b"far", 1)] and demands.granted(key, b"far", number)
        demands.want(key, 0, last=True)
        assert demands.divide() == []
        demands.ended(number)
        assert demands.divide() == [LeaseTarget(key, b"far", 0, True), LeaseTarget(key, b"own", 0, True)]
        assert not demands.granted(key, b"far", -number)

    assert growth(demands, group) == 0


def test_an_owner_forgets_idle_classes_and_gives_them_new_ids_on_reuse() -> None:
    dispatcher = TaskDispatcher(TaskTable(), want_max=64, depth_max=4, pipeline_work_us=4000.0)
    busy, idle = (dispatcher.class_for(name, {"CPU": 1.0}, name) for name in ("busy", "idle"))
    dispatcher.class_for("never used", {}, "f")
    function = FunctionInfo(b"f", "f")
    former = idle.class_id
    dispatcher.enqueue(TaskRecord(b"1", function, 1, 0, cls=busy))
    busy.declared = idle.declared = True
    assert dispatcher.forget_idle() == [former]
    assert list(dispatcher.by_id.values()) == [busy] and set(dispatcher.classes) == {"busy", "idle"}
    assert dispatcher.classes_max == CLASSES_KEPT and dispatcher.withdraw(idle.class_id) == []
    dispatcher.enqueue(TaskRecord(b"2", function, 1, 0, cls=idle))
    assert idle.class_id != former and not idle.declared
    assert dispatcher.by_id[idle.class_id] is dispatcher.changes.demands[idle.class_id] is idle


def test_leases_that_are_asked_back_after_their_return_do_not_pile_up() -> None:
    dispatcher = TaskDispatcher(TaskTable(), want_max=64, depth_max=4, pipeline_work_us=4000.0)
    assert growth(dispatcher, dispatcher.reclaim, RECLAIMED_EARLY_MAX) == 0
