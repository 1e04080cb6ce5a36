"""The lease scheduler: demand, fair order, CPU release, actors, infeasible demand, and reclaims."""

from __future__ import annotations

import sys
from typing import Any

import pytest

from ftray.raylet.scheduling.leases import (
    DedicatedGrant,
    DedicatedInfeasible,
    DemandError,
    Grant,
    Infeasible,
    LeaseScheduler,
)
from ftray.raylet.scheduling.reclaims import Reclaim
from ftray.raylet.scheduling.reservations import TURN_MS
from ftray.raylet.scheduling.resources import UNITS_PER_ONE

CPU = {"CPU": 1.0}


def grants(scheduler: LeaseScheduler, now_ms: float = 0, max_grants: int = 1000) -> list[Grant]:
    found = scheduler.dispatch(now_ms, max_grants)
    assert all(isinstance(grant, Grant) for grant in found)
    return [grant for grant in found if isinstance(grant, Grant)]


def test_a_revoked_lease_is_replaced_only_when_it_ends() -> None:
    scheduler = LeaseScheduler({"CPU": 2})
    scheduler.set_demand(b"a", 1, 1, CPU)
    (grant,) = grants(scheduler)
    scheduler.revoke(grant.lease_id)
    assert scheduler.available == {"CPU": 2.0}
    assert grants(scheduler) == []
    assert [(row.want, row.held) for row in scheduler.demands()] == [(1, scheduler.held(b"a", 1))] == [(1, 1)]
    scheduler.set_demand(b"a", 1, 2)
    assert len(grants(scheduler)) == 1
    scheduler.end_lease(grant.lease_id)
    assert len(grants(scheduler)) == 1
    assert scheduler.held(b"a", 1) == 2


def test_grants_up_to_want_and_resources() -> None:
    scheduler = LeaseScheduler({"CPU": 2})
    scheduler.set_demand(b"a", 1, 1, CPU, b"job")
    assert grants(scheduler) == [Grant(b"a", 1, 1, b"job", CPU)]
    assert grants(scheduler) == []
    scheduler.set_demand(b"a", 1, 3)
    assert [grant.lease_id for grant in grants(scheduler)] == [2]
    assert scheduler.available == {"CPU": 0.0}
    assert scheduler.waiting
    scheduler.set_demand(b"a", 1, 2)
    assert not scheduler.waiting


def test_demand_is_a_level_and_repeating_it_changes_nothing() -> None:
    scheduler = LeaseScheduler({"CPU": 4})
    for _ in range(3):
        scheduler.set_demand(b"a", 1, 2, CPU)
    assert len(grants(scheduler)) == 2
    for _ in range(3):
        scheduler.set_demand(b"a", 1, 2)
    assert grants(scheduler) == []


def test_max_grants_bounds_a_dispatch() -> None:
    scheduler = LeaseScheduler({"CPU": 4})
    scheduler.set_demand(b"a", 1, 4, CPU)
    assert len(grants(scheduler, max_grants=0)) == 0
    assert len(grants(scheduler, max_grants=3)) == 3
    assert len(grants(scheduler, max_grants=3)) == 1


def test_an_ended_lease_is_granted_again_while_demand_remains() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.set_demand(b"a", 1, 1, CPU)
    [first] = grants(scheduler)
    scheduler.end_lease(first.lease_id)
    [second] = grants(scheduler)
    assert second.lease_id != first.lease_id
    scheduler.set_demand(b"a", 1, 0)
    scheduler.end_lease(second.lease_id)
    assert grants(scheduler) == []
    scheduler.end_lease(second.lease_id)
    assert scheduler.available == scheduler.total


def test_turns_go_round_clients_then_classes() -> None:
    scheduler = LeaseScheduler({"CPU": 8})
    for client in (b"a", b"b"):
        scheduler.set_demand(client, 1, 9, CPU)
        scheduler.set_demand(client, 2, 9, {"CPU": 1, "disk": 0})
    order = [(grant.client, grant.class_id) for grant in grants(scheduler)]
    assert [client for client, _ in order] == [b"a", b"b"] * 4
    for client in (b"a", b"b"):
        assert [class_id for who, class_id in order if who == client] == [1, 2, 1, 2]


def test_a_newcomer_queues_behind_waiting_clients() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.set_demand(b"a", 1, 1, CPU)
    [held] = grants(scheduler)
    scheduler.set_demand(b"b", 1, 1, CPU)
    scheduler.set_demand(b"c", 1, 1, {"CPU": 0.5})
    scheduler.set_demand(b"a", 1, 0)
    scheduler.end_lease(held.lease_id)
    assert [grant.client for grant in grants(scheduler)] == [b"b"]


def test_a_client_without_leases_precedes_those_that_want_more() -> None:
    scheduler = LeaseScheduler({"CPU": 2})
    scheduler.set_demand(b"driver", 1, 100, CPU)
    [parent, _] = grants(scheduler)
    # The worker of `parent` submits a task of its own and waits for it: its CPU goes there.
    scheduler.set_demand(b"worker", 1, 1, CPU)
    scheduler.block(parent.lease_id)
    [child] = grants(scheduler)
    assert child.client == b"worker"
    # When the child is done and the driver's lease ends, all is the driver's again.
    scheduler.set_demand(b"worker", 1, 0)
    scheduler.end_lease(child.lease_id)
    assert [grant.client for grant in grants(scheduler)] == [b"driver"]


def test_a_client_that_lost_its_last_lease_comes_first_again() -> None:
    scheduler = LeaseScheduler({"CPU": 3})
    scheduler.set_demand(b"a", 1, 9, CPU)
    scheduler.set_demand(b"b", 1, 9, CPU)
    held = grants(scheduler)
    [last] = [grant.lease_id for grant in held if grant.client == b"b"]
    scheduler.end_lease(last)
    assert [grant.client for grant in grants(scheduler)] == [b"b"]


def test_a_request_that_does_not_fit_blocks_no_other() -> None:
    scheduler = LeaseScheduler({"CPU": 2, "GPU": 1})
    scheduler.set_demand(b"a", 1, 2, {"GPU": 1})
    scheduler.set_demand(b"b", 1, 2, CPU)
    assert [grant.client for grant in grants(scheduler)] == [b"a", b"b", b"b"]


def test_requests_for_nothing_always_fit() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.set_demand(b"a", 1, 5, {})
    assert len(grants(scheduler)) == 5
    assert scheduler.available == {"CPU": 1.0}


def test_a_blocked_worker_lends_its_cpu_and_nothing_else() -> None:
    scheduler = LeaseScheduler({"CPU": 1, "GPU": 1, "memory": 100})
    scheduler.set_demand(b"a", 1, 1, {"CPU": 1, "GPU": 1, "memory": 100})
    [lease] = grants(scheduler)
    scheduler.block(lease.lease_id)
    scheduler.block(lease.lease_id)
    assert scheduler.available == {"CPU": 1.0, "GPU": 0.0, "memory": 0.0}
    scheduler.set_demand(b"b", 1, 1, CPU)
    [other] = grants(scheduler)
    scheduler.unblock(lease.lease_id)
    scheduler.unblock(lease.lease_id)
    assert scheduler.available["CPU"] == -1.0
    scheduler.set_demand(b"b", 1, 0)
    scheduler.end_lease(other.lease_id)
    scheduler.block(lease.lease_id)
    scheduler.set_demand(b"a", 1, 0)
    scheduler.end_lease(lease.lease_id)
    assert scheduler.available == scheduler.total
    scheduler.block(lease.lease_id)
    scheduler.unblock(lease.lease_id)


def test_a_dropped_client_keeps_resources_until_its_leases_end() -> None:
    scheduler = LeaseScheduler({"CPU": 2})
    scheduler.set_demand(b"a", 1, 9, CPU)
    ids = [grant.lease_id for grant in grants(scheduler)]
    scheduler.set_demand(b"b", 1, 1, CPU)
    assert scheduler.drop_client(b"a") == ids
    assert scheduler.drop_client(b"a") == []
    assert grants(scheduler) == []
    assert scheduler.reclaims(1000) == []
    scheduler.block(ids[0])
    scheduler.unblock(ids[0])
    scheduler.end_lease(ids[0])
    assert [grant.client for grant in grants(scheduler)] == [b"b"]
    scheduler.end_lease(ids[1])
    assert grants(scheduler) == []
    assert [row.client for row in scheduler.demands()] == [b"b"]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ((b"a", 2, 1), "class 2 is new"),
        ((b"a", 1, -1), "want=-1"),
        ((b"a", 1, True), "want=True"),
        ((b"a", 1, 1, {"CPU": 2}), "was declared with"),
        ((b"a", 3, 1, {"CPU": -1}), "CPU=-1 is negative"),
        ((b"a", 3, 1, {"CPU": float("nan")}), "not a finite"),
    ],
)
def test_demand_that_makes_no_sense_is_refused_and_changes_nothing(arguments: Any, text: str) -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.set_demand(b"a", 1, 1, CPU)
    with pytest.raises(DemandError, match=text):
        scheduler.set_demand(*arguments)
    assert [(row.class_id, row.want) for row in scheduler.demands()] == [(1, 1)]


def test_withdrawing_an_unknown_class_is_nothing() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.set_demand(b"a", 1, 0)
    assert scheduler.demands() == []


def test_infeasible_demand_is_reported_once_until_the_total_changes_or_it_is_withdrawn() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.set_demand(b"a", 1, 2, {"CPU": 2})
    assert not scheduler.waiting
    report = Infeasible(b"a", 1, "2 CPU requested, the node has 1 in total", {"CPU": 2.0})
    assert scheduler.infeasible() == [report]
    scheduler.set_demand(b"a", 1, 3)
    assert scheduler.infeasible() == []
    scheduler.set_demand(b"a", 1, 0)
    scheduler.set_demand(b"a", 1, 1)
    assert scheduler.infeasible() == [report]
    scheduler.change_total({"CPU": UNITS_PER_ONE}, 1)
    assert scheduler.infeasible() == []
    [lease] = grants(scheduler)
    scheduler.set_demand(b"a", 1, 2)
    scheduler.change_total({"CPU": UNITS_PER_ONE}, -1)
    assert scheduler.infeasible() == [report]
    assert scheduler.available == {"CPU": -1.0}
    scheduler.end_lease(lease.lease_id)
    assert scheduler.available == {"CPU": 1.0}


def test_infeasible_demand_withdrawn_in_time_is_not_reported() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.set_demand(b"a", 1, 1, {"GPU": 1})
    scheduler.set_demand(b"a", 1, 0)
    scheduler.set_demand(b"b", 1, 1, {"GPU": 1})
    scheduler.drop_client(b"b")
    assert scheduler.infeasible() == []


def test_dedicated_allocations_are_granted_in_order() -> None:
    scheduler = LeaseScheduler({"CPU": 2})
    for token in ("x", "y", "z"):
        scheduler.allocate_dedicated(token, CPU)
    scheduler.allocate_dedicated("x", CPU)
    assert scheduler.dispatch(0, 9) == [DedicatedGrant("x", 1, CPU), DedicatedGrant("y", 2, CPU)]
    assert [row.token for row in scheduler.demands()] == ["z"]
    scheduler.end_lease(1)
    assert scheduler.dispatch(0, 9) == [DedicatedGrant("z", 3, CPU)]
    scheduler.allocate_dedicated("x", {})
    assert scheduler.dispatch(0, 9) == [DedicatedGrant("x", 4, {})]
    assert [(row.lease_id, row.token) for row in scheduler.leases()] == [(2, "y"), (3, "z"), (4, "x")]


def test_cancelling_a_dedicated_allocation() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    assert scheduler.cancel_dedicated("x") is None
    scheduler.allocate_dedicated("x", CPU)
    assert scheduler.cancel_dedicated("x") is None
    assert not scheduler.waiting
    assert scheduler.dispatch(0, 9) == []
    scheduler.allocate_dedicated("x", CPU)
    [granted] = scheduler.dispatch(0, 9)
    assert scheduler.cancel_dedicated("x") == granted.lease_id
    scheduler.end_lease(granted.lease_id)
    assert scheduler.cancel_dedicated("x") is None
    assert scheduler.available == scheduler.total


def test_infeasible_dedicated_allocations_are_reported_and_come_true() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.allocate_dedicated("x", {"TPU": 1})
    assert scheduler.infeasible() == [DedicatedInfeasible("x", "1 TPU requested, the node has none")]
    assert scheduler.infeasible() == []
    scheduler.change_total({"TPU": UNITS_PER_ONE}, 1)
    assert [type(grant) for grant in scheduler.dispatch(0, 9)] == [DedicatedGrant]
    with pytest.raises(DemandError):
        scheduler.allocate_dedicated("y", {"CPU": -1})


def test_actors_and_clients_take_turns() -> None:
    scheduler = LeaseScheduler({"CPU": 4})
    for token in range(9):
        scheduler.allocate_dedicated(token, CPU)
    scheduler.set_demand(b"a", 1, 9, CPU)
    kinds = [type(grant).__name__ for grant in scheduler.dispatch(0, 9)]
    assert sorted(kinds) == ["DedicatedGrant", "DedicatedGrant", "Grant", "Grant"]


def test_an_owner_is_told_once_of_each_lease_that_is_awaited() -> None:
    scheduler = LeaseScheduler({"CPU": 2})
    scheduler.set_demand(b"a", 1, 2, CPU)
    grants(scheduler)
    assert scheduler.reclaims(0) == []
    scheduler.set_demand(b"b", 1, 1, CPU)
    assert scheduler.reclaims(1) == [Reclaim(b"a", 1, None)]
    assert scheduler.reclaims(2) == []
    scheduler.set_demand(b"c", 1, 1, CPU)
    assert scheduler.reclaims(3) == []
    scheduler.end_lease(1)
    [grant] = grants(scheduler)
    assert not scheduler.is_awaited(grant.lease_id)
    assert scheduler.reclaims(4) == [Reclaim(grant.client, 1, None)]
    assert scheduler.is_awaited(grant.lease_id)


def test_a_client_that_waits_alone_is_asked_only_for_other_classes() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.set_demand(b"a", 1, 5, CPU)
    grants(scheduler)
    assert scheduler.reclaims(0) == []
    assert scheduler.reclaims(1000) == []
    scheduler.set_demand(b"a", 1, 1)
    scheduler.set_demand(b"a", 2, 1, CPU)
    assert scheduler.reclaims(1000) == [Reclaim(b"a", 1, None)]


def test_owners_of_something_else_are_left_alone() -> None:
    scheduler = LeaseScheduler({"CPU": 1, "GPU": 1})
    scheduler.set_demand(b"a", 1, 1, CPU)
    scheduler.set_demand(b"b", 1, 1, {"GPU": 1})
    grants(scheduler)
    scheduler.set_demand(b"c", 1, 1, {"GPU": 1})
    scheduler.reclaims(0)
    assert Reclaim(b"a", 1, None) not in scheduler.reclaims(1000)
    assert all(reclaim.client == b"b" for reclaim in scheduler.reclaims(2000))


def test_after_a_while_the_oldest_lease_of_the_greatest_holder_is_recalled() -> None:
    scheduler = LeaseScheduler({"CPU": 3})
    scheduler.set_demand(b"a", 1, 1, CPU)
    scheduler.set_demand(b"b", 1, 9, CPU)
    held = {grant.lease_id: grant.client for grant in grants(scheduler)}
    oldest = min(lease for lease, client in held.items() if client == b"b")
    scheduler.set_demand(b"c", 1, 1, CPU)
    scheduler.dispatch(10, 9)
    assert all(reclaim.lease_id is None for reclaim in scheduler.reclaims(TURN_MS // 2))
    named = [reclaim for reclaim in scheduler.reclaims(11 + TURN_MS) if reclaim.lease_id is not None]
    assert named == [Reclaim(b"b", 1, oldest)]
    # The same lease is never named again, and the next one only after a pause.
    later = [reclaim for reclaim in scheduler.reclaims(12 + TURN_MS) if reclaim.lease_id is not None]
    assert later == []
    scheduler.end_lease(oldest)
    assert [grant.client for grant in grants(scheduler, 300)] == [b"c"]


def test_even_one_lease_on_one_cpu_changes_hands() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.set_demand(b"a", 1, 9, CPU)
    scheduler.set_demand(b"b", 1, 9, CPU)
    now = 0.0
    served = []
    for _ in range(6):
        [grant] = grants(scheduler, now)
        served.append(grant.client)
        now += TURN_MS + 1
        recalled = [reclaim for reclaim in scheduler.reclaims(now) if reclaim.lease_id is not None]
        assert [reclaim.lease_id for reclaim in recalled] == [grant.lease_id]
        scheduler.end_lease(grant.lease_id)
    assert served == [b"a", b"b"] * 3


def test_shares_become_equal() -> None:
    scheduler = LeaseScheduler({"CPU": 8})
    scheduler.set_demand(b"a", 1, 100, CPU)
    grants(scheduler)
    scheduler.set_demand(b"b", 1, 100, CPU)
    for now in range(0, 10_000, 50):
        for reclaim in scheduler.reclaims(now):
            if reclaim.lease_id is not None:
                scheduler.end_lease(reclaim.lease_id)
        scheduler.dispatch(now, 100)
    held = [row.client for row in scheduler.leases()]
    assert held.count(b"a") == held.count(b"b") == 4
    assert all(reclaim.lease_id is None for reclaim in scheduler.reclaims(20_000))


def test_a_class_yields_to_another_class_of_its_client() -> None:
    scheduler = LeaseScheduler({"CPU": 2})
    scheduler.set_demand(b"a", 1, 100, CPU)
    [first, _] = grants(scheduler)
    scheduler.set_demand(b"a", 2, 100, {"CPU": 1, "disk": 0})
    scheduler.dispatch(0, 9)
    assert Reclaim(b"a", 1, first.lease_id) in scheduler.reclaims(TURN_MS + 1)


def test_an_actor_has_busy_leases_recalled_but_no_actor_is() -> None:
    scheduler = LeaseScheduler({"CPU": 2})
    scheduler.allocate_dedicated("x", CPU)
    scheduler.set_demand(b"a", 1, 5, CPU)
    scheduler.dispatch(0, 9)
    scheduler.allocate_dedicated("y", CPU)
    [lease_id] = [row.lease_id for row in scheduler.leases() if row.client == b"a"]
    assert scheduler.reclaims(TURN_MS + 1) == [Reclaim(b"a", 1, None), Reclaim(b"a", 1, lease_id)]
    scheduler.set_demand(b"a", 1, 0)
    scheduler.end_lease(lease_id)
    scheduler.dispatch(0, 9)
    scheduler.allocate_dedicated("z", CPU)
    assert scheduler.reclaims(5_000) == []


def test_blocked_leases_are_not_recalled_for_their_cpu() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.set_demand(b"a", 1, 1, CPU)
    [blocked] = grants(scheduler)
    scheduler.block(blocked.lease_id)
    scheduler.set_demand(b"b", 1, 1, CPU)
    [busy] = grants(scheduler)
    scheduler.set_demand(b"c", 1, 1, CPU)
    scheduler.dispatch(0, 1)
    assert scheduler.reclaims(101) == [Reclaim(b"b", 1, None), Reclaim(b"b", 1, busy.lease_id)]


def test_a_large_request_is_not_starved_by_small_ones() -> None:
    scheduler = LeaseScheduler({"CPU": 4})
    scheduler.set_demand(b"small", 1, 100, CPU)
    grants(scheduler)
    scheduler.set_demand(b"large", 1, 1, {"CPU": 4})
    for now in range(0, 2_000, 10):
        # Each step one small lease ends by itself, long before four are free together by chance.
        rows = [row for row in scheduler.leases() if row.client == b"small"]
        scheduler.end_lease(rows[now // 10 % len(rows)].lease_id)
        scheduler.reclaims(now)
        if any(grant.client == b"large" for grant in grants(scheduler, now)):
            return
    pytest.fail("the large request was never granted")


def test_no_reservation_against_actors() -> None:
    scheduler = LeaseScheduler({"CPU": 4})
    scheduler.allocate_dedicated("x", CPU)
    scheduler.dispatch(0, 1)
    scheduler.set_demand(b"small", 1, 100, CPU)
    scheduler.set_demand(b"large", 1, 1, {"CPU": 4})
    others: list[int] = []
    for now in range(0, 3_000, 10):
        for lease in others:
            scheduler.end_lease(lease)
        scheduler.reclaims(now)
        others = [grant.lease_id for grant in grants(scheduler, now)]
        assert len(others) == 3


def test_work_per_event_does_not_grow_with_the_number_of_waiters() -> None:
    def visits(clients: int) -> int:
        scheduler = LeaseScheduler({"CPU": 1})
        for number in range(clients):
            scheduler.set_demand(number.to_bytes(4, "big"), 1, 10, CPU)
        counter = 0

        def count(*_: object) -> None:
            nonlocal counter
            counter += 1

        [grant] = grants(scheduler)
        scheduler.reclaims(0)  # Only the periodic review visits all waiters.
        sys.setprofile(count)
        try:
            for _ in range(20):
                scheduler.end_lease(grant.lease_id)
                [grant] = grants(scheduler)
                scheduler.reclaims(0)
        finally:
            sys.setprofile(None)
        return counter

    # The heap's depth is inside one call, so the number of calls is the same but for chance.
    assert visits(5_000) <= visits(50) * 1.5


def test_many_clients_come_and_go_while_nothing_fits() -> None:
    scheduler = LeaseScheduler({"CPU": 1})
    scheduler.set_demand(b"a", 1, 2, CPU)
    grants(scheduler)
    for number in range(2_000):
        client = number.to_bytes(4, "big")
        scheduler.set_demand(client, 1, 1, CPU)
        scheduler.drop_client(client)
    [shape] = scheduler._policy.waiting
    assert len(shape._heap) < 50
