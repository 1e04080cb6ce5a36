"""What holds back demand that fits: priorities, measured memory, and blocked workers."""

from __future__ import annotations

import msgspec
import pytest

from ftray.base.config import Config
from ftray.base.wire import messages
from ftray.base.wire.placement import AWAITS_ANYTHING, AWAITS_CALL, AWAITS_RUNNING, BLOCKED_MIN, Awaited
from ftray.raylet.scheduling.cluster import ClusterView
from ftray.raylet.scheduling.demands import Demands
from ftray.raylet.scheduling.leases import Grant, LeaseScheduler
from ftray.raylet.scheduling.resources import ResourceSet

CPU = {"CPU": 1.0}


def grants(scheduler: LeaseScheduler, now_ms: float = 0) -> list[Grant]:
    return [grant for grant in scheduler.dispatch(now_ms, 1000) if isinstance(grant, Grant)]


def served(scheduler: LeaseScheduler, now_ms: float = 0) -> list[bytes]:
    return [grant.client for grant in grants(scheduler, now_ms)]


def recalled(scheduler: LeaseScheduler, now_ms: float = 0) -> list[int]:
    return [each.lease_id for each in scheduler.reclaims(now_ms) if each.lease_id]


def reason(scheduler: LeaseScheduler, client: bytes) -> str:
    return next(row.missing for row in scheduler.demands() if row.client == client)


# --- priorities -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("priority", [float("nan"), float("inf"), float("-inf")])
def test_a_priority_that_is_not_finite_is_bad_input(priority: float) -> None:
    with pytest.raises(msgspec.ValidationError):
        messages.decode(messages.encode(messages.LeaseDemand(1, 1, priority=priority)))


def test_lower_leases_are_recalled_at_once_and_the_spare_ones_granted_again() -> None:
    scheduler = LeaseScheduler({"CPU": 4})
    scheduler.set_demand(b"usual", 1, 2, CPU)
    scheduler.set_demand(b"low", 1, 9, CPU, priority=-1)
    assert served(scheduler) == [b"usual", b"usual", b"low", b"low"]
    scheduler.set_demand(b"high", 1, 3, CPU, priority=1)
    assert recalled(scheduler) == [1, 2, 3, 4]
    assert recalled(scheduler) == []
    assert "higher priority" in reason(scheduler, b"low")
    for lease_id in (1, 2, 3, 4):
        scheduler.end_lease(lease_id)
    assert served(scheduler) == [b"high", b"high", b"high", b"usual"]


def test_a_higher_lease_is_not_recalled_until_its_priority_falls() -> None:
    scheduler = LeaseScheduler({"CPU": 4})
    scheduler.set_demand(b"high", 1, 9, CPU, priority=1)
    grants(scheduler)
    scheduler.set_demand(b"usual", 1, 1, CPU)
    scheduler.allocate_dedicated("actor", CPU)
    assert not any(recalled(scheduler, now_ms) for now_ms in range(0, 5_000, 50))
    scheduler.set_demand(b"high", 1, 9, priority=0)
    assert any(recalled(scheduler, now_ms) for now_ms in range(5_000, 10_000, 50))


def test_small_lower_requests_leave_room_for_a_large_one_but_not_for_ever() -> None:
    scheduler = LeaseScheduler({"CPU": 2})
    scheduler.set_demand(b"usual", 1, 9, CPU)
    grants(scheduler)
    scheduler.set_demand(b"high", 1, 1, {"CPU": 2}, priority=1)
    assert recalled(scheduler) == [1, 2]
    scheduler.end_lease(1)
    for now_ms in range(0, 30_001, 50):
        assert served(scheduler, now_ms) == recalled(scheduler, now_ms) == []
    served(scheduler, 30_100)
    recalled(scheduler, 30_100)
    assert served(scheduler, 31_000) == [b"usual"], "the running task may be polling for this one"
    scheduler.end_lease(2)
    assert served(scheduler, 45_000) == []
    scheduler.end_lease(3)
    assert served(scheduler, 45_000) == [b"high"]


def test_a_request_that_lacks_what_a_blocked_task_holds_lets_its_child_run() -> None:
    scheduler = LeaseScheduler({"CPU": 1, "GPU": 1})
    scheduler.set_demand(b"driver", 1, 9, {"CPU": 1, "GPU": 1}, priority=1)
    scheduler.block(grants(scheduler)[0].lease_id)
    scheduler.set_demand(b"parent", 1, 1, CPU)
    assert served(scheduler) == [b"parent"]
    assert recalled(scheduler) == []


def test_a_new_priority_is_sent_to_the_nodes_though_their_levels_stay() -> None:
    view = ClusterView(b"own")
    view.report(b"own", CPU, {"CPU": 0.0})
    demands = Demands(view, lambda client, class_id: 0)
    key = (b"a", 1)
    demands.declare(key, ResourceSet.of(CPU))
    for priority, sent in ((0, 1), (0, 0), (3, 1), (3, 0)):
        demands.want(key, 1, priority=priority)
        assert len(demands.divide()) == sent


# --- measured memory --------------------------------------------------------------------------------------------------


def node_with(budget_bytes: int) -> LeaseScheduler:
    scheduler = LeaseScheduler({"CPU": 8})
    scheduler.heap.budget_bytes = budget_bytes
    return scheduler


@pytest.mark.parametrize(("budget", "admitted"), [(350, 3), (50, 1), (-50, 1)])
def test_as_many_are_admitted_as_fit_and_always_one(budget: int, admitted: int) -> None:
    scheduler = node_with(budget)
    scheduler.set_demand(b"hungry", 1, 9, CPU, heap_bytes=100)
    scheduler.set_demand(b"usual", 1, 2, CPU)
    assert sorted(served(scheduler)) == [b"hungry"] * admitted + [b"usual"] * 2
    assert "measured to need" in reason(scheduler, b"hungry")


def test_a_blocked_hungry_task_lets_its_child_in_at_once_and_its_sibling_later() -> None:
    scheduler = node_with(150)
    scheduler.set_demand(b"driver", 1, 9, CPU, heap_bytes=100)
    scheduler.block(grants(scheduler)[0].lease_id)
    scheduler.set_demand(b"parent", 1, 1, CPU, heap_bytes=100)
    (child,) = grants(scheduler)
    assert child.client == b"parent"
    scheduler.set_demand(b"parent", 1, 0)
    scheduler.end_lease(child.lease_id)
    assert served(scheduler, 100) == served(scheduler, 1_000) == []
    assert served(scheduler, 1_200) == [b"driver"]


def test_smaller_tasks_do_not_starve_a_large_one() -> None:
    scheduler = node_with(350)
    scheduler.set_demand(b"small", 1, 9, CPU, heap_bytes=100)
    running = grants(scheduler)
    scheduler.set_demand(b"large", 1, 1, CPU, heap_bytes=300)
    for _ in range(10):
        scheduler.end_lease(running.pop(0).lease_id)
        running += grants(scheduler)
        if running[-1].client == b"large":
            return
    pytest.fail("it was never admitted")


# --- blocked workers --------------------------------------------------------------------------------------------------


def blocked_after(duration_ms: float, awaited: Awaited, a_task_runs: bool, free_bytes: int = 0) -> int:
    scheduler = LeaseScheduler({"CPU": 2})
    scheduler.blocked_limit.on_measured([100 << 20], free_bytes)
    scheduler.set_demand(b"other", 1, int(a_task_runs), CPU)
    scheduler.set_demand(b"driver", 1, 100, CPU)
    for now_ms in range(0, int(duration_ms), 10):
        for grant in grants(scheduler, now_ms):
            if grant.client == b"driver":
                scheduler.block(grant.lease_id, awaited)
    return scheduler.held(b"driver", 1)


@pytest.mark.parametrize(
    ("awaited", "runs"), [(AWAITS_RUNNING, False), (AWAITS_RUNNING, True), (AWAITS_ANYTHING, True)]
)
def test_workers_start_slowly_while_the_awaited_work_goes_on(awaited: Awaited, runs: bool) -> None:
    assert BLOCKED_MIN < blocked_after(25_000, awaited, runs) <= 12


@pytest.mark.parametrize(("awaited", "runs"), [(AWAITS_ANYTHING, False), (AWAITS_CALL, False), (AWAITS_CALL, True)])
def test_tasks_that_may_wait_for_each_other_all_start_soon(awaited: Awaited, runs: bool) -> None:
    assert blocked_after(15 * Config().stall_after_ms, awaited, runs) == 100


def test_blocked_workers_may_take_half_of_the_memory() -> None:
    assert blocked_after(900, AWAITS_RUNNING, True, free_bytes=5_900 << 20) == 30


def test_the_limit_on_blocked_workers_holds_no_class_without_blocked_leases() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.blocked_limit.on_measured([], free_bytes=0)
    scheduler.set_demand(b"driver", 1, 100, CPU)
    while found := grants(scheduler):
        scheduler.block(found[0].lease_id)
    assert scheduler.held(b"driver", 1) == BLOCKED_MIN and scheduler.waiting
    assert "8 workers are blocked" in reason(scheduler, b"driver")
    scheduler.set_demand(b"parent", 1, 1, CPU)
    assert served(scheduler) == [b"parent"]
