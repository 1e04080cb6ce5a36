"""Damaged placement groups: their priority, its limits, and preemption among them."""

from __future__ import annotations

from math import inf

import pytest
from support.gcs.gcs_states import CAUSE, JOB, N1, N2, N3, A, ident
from support.gcs.group_leader import G, H, Leader

from ftray.base.ids import group_resource
from ftray.base.wire.group_messages import ReturnBundles
from ftray.gcs.state import commands as c
from ftray.gcs.state import group_manager
from ftray.gcs.state.effects import Effect, Submit, ToNode
from ftray.gcs.state.group_repair import PARTIAL_CLAIM_MS, PREEMPT_AFTER_MS
from ftray.gcs.state.groups import reason_of, unplaced

K = ident("k")
NEW = ident("new")


def run(leader: Leader, ms: float = 0.0) -> list[Effect]:
    """Lets time pass, planning only when the manager asks to be woken."""
    until_ms = leader.now_ms + ms
    told = leader.answer(leader.plan())
    while (wake_ms := leader.groups.next_wake_ms()) <= until_ms:
        leader.now_ms = max(leader.now_ms, wake_ms)
        told += leader.answer(leader.plan())
    leader.now_ms = until_ms
    return told


def kill(leader: Leader, *nodes: bytes) -> None:
    for node_id in nodes:
        assert leader.do(c.MarkNodeDead(node_id, 1, CAUSE)).ok


def complete(leader: Leader) -> set[bytes]:
    return {key for key, group in leader.state.store.placement_groups.items() if group.state.name == "CREATED"}


def spread(leader: Leader, *groups: bytes, bundles: int = 2) -> Leader:
    for group_id in groups:
        leader.create(group_id, *[1] * bundles)
        run(leader)
    assert complete(leader) >= set(groups)
    return leader


def start_actor_on_first_node(leader: Leader, group_id: bytes, max_restarts: int) -> None:
    index = [bundle.node_id for bundle in leader.group(group_id).bundles].index(N1)
    asked = {group_resource("CPU", group_id, index): 1.0}
    leader.do(c.RegisterActor(group_id, JOB, None, b"", "X", detached=True, resources=asked, max_restarts=max_restarts))
    run(leader)
    assert leader.state.store.actors[group_id].node_id == N1


def about_to_preempt() -> Leader:
    leader = spread(Leader(2, 2), G, H)
    kill(leader, N2)
    assert run(leader, PREEMPT_AFTER_MS - 1) == []
    leader.now_ms += 1
    return leader


@pytest.mark.parametrize("new_leader", [False, True])
def test_a_replacement_node_goes_to_the_damaged_group_before_older_requests(new_leader: bool) -> None:
    leader = spread(Leader(1, 1), G)
    leader.create(NEW, 1)
    leader.do(c.RegisterActor(A, JOB, None, b"", "X", detached=True, resources={"CPU": 1.0}))
    run(leader)
    kill(leader, N2)
    run(leader, 3_600_000)
    assert "lost 1 of 2 bundles" in reason_of(leader.group()) and "1 CPU" in reason_of(leader.group())
    leader.node(N3, 1)
    if new_leader:
        leader.lead()
    run(leader)
    assert complete(leader) == {G} and not leader.state.store.actors[A].node_id


@pytest.mark.parametrize("strategy", ["PACK", "STRICT_SPREAD"])
@pytest.mark.parametrize(("gap_ms", "winner"), [(PARTIAL_CLAIM_MS - 1, G), (PARTIAL_CLAIM_MS, NEW)])
def test_the_first_of_two_replacements_is_set_aside_for_a_while(strategy: str, gap_ms: float, winner: bytes) -> None:
    leader = Leader(1, 1, 1)
    leader.create(G, 1, 1, 1, strategy=strategy)
    leader.create(NEW, 1)
    run(leader)
    kill(leader, N2, N3)
    run(leader, 60_000)
    leader.node(ident("n4"), 1)
    run(leader)
    assert "repaired first" in leader.groups.pending_reason(NEW)
    run(leader, gap_ms)
    leader.node(ident("n5"), 1)
    run(leader)
    assert complete(leader) == {winner}


def test_resources_that_cannot_help_a_damaged_group_are_not_set_aside() -> None:
    leader = Leader(1, 2, 2)
    leader.create(G, 2, 2)
    run(leader)
    kill(leader, N2, N3)
    leader.create(NEW, 1)
    run(leader)
    assert complete(leader) == {NEW}


def test_a_damaged_group_keeps_its_claim_while_its_next_attempt_is_delayed() -> None:
    leader = spread(Leader(1, 1), G)
    kill(leader, N2)
    leader.create(NEW, 1)
    leader.node(N3, 1)
    leader.plan()
    assert leader.do(c.BundlesRefused(G, leader.group().attempt, N3, "busy")).ok
    assert leader.plan() == [] and "delayed" in leader.groups.pending_reason(G)
    run(leader, 1_000)
    assert complete(leader) == {G}


@pytest.mark.parametrize("budget", [1, group_manager.SEARCH_COST_MAX])
@pytest.mark.parametrize("count", [2, 3, 8])
def test_as_many_damaged_groups_as_fit_become_complete(
    count: int, budget: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    groups = [ident(f"g{number}") for number in range(count)]
    leader = spread(Leader(count, count), *groups)
    monkeypatch.setattr(group_manager, "SEARCH_COST_MAX", budget)
    leader.create(NEW, 1)
    kill(leader, N2)
    told = run(leader, 120_000)
    assert len(complete(leader)) == count // 2 and NEW not in complete(leader)
    assert sum(isinstance(each, ToNode) and isinstance(each.message, ReturnBundles) for each in told) == count // 2
    assert sum("preempted to repair" in reason_of(leader.group(each)) for each in groups) == count // 2
    assert leader.groups.next_wake_ms() == inf
    leader.node(N3, count)
    run(leader, 10_000)
    assert complete(leader) == set(groups)


def test_resources_of_the_first_victim_are_kept_until_the_last_one_has_returned_its_own() -> None:
    leader = spread(Leader(3, 3, 3), G, H, K, bundles=3)
    leader.create(NEW, 1)
    kill(leader, N2, N3)
    run(leader)
    leader.now_ms += PREEMPT_AFTER_MS
    first, last = leader.plan()
    leader.answer([first])
    assert run(leader, 60_000) == []
    leader.answer([last])
    assert complete(leader) == {G}


def test_nothing_is_preempted_if_that_completes_no_group() -> None:
    leader = spread(Leader(2, 2, 2), G, H, bundles=3)
    kill(leader, N2, N3)
    assert run(leader, 60_000) == []


def test_a_complete_group_is_never_preempted() -> None:
    leader = spread(spread(Leader(2, 1), G), H, bundles=1)
    kill(leader, N2)
    assert run(leader, 60_000) == [] and complete(leader) == {H}


@pytest.mark.parametrize(
    ("restarts", "winners"),
    [({G: -1}, {G}), ({H: -1}, {H}), ({G: 1, H: 0}, {H}), ({G: 0, H: 1}, {G}), ({G: 0, H: 0}, set())],
)
def test_preemption_prefers_idle_bundles_and_loses_no_actor(restarts: dict[bytes, int], winners: set[bytes]) -> None:
    leader = spread(Leader(2, 2), G, H)
    for group_id, max_restarts in restarts.items():
        start_actor_on_first_node(leader, group_id, max_restarts)
    kill(leader, N2)
    run(leader, 60_000)
    assert complete(leader) == winners


def test_a_preemption_is_dropped_if_it_is_unnecessary_by_the_time_it_is_committed() -> None:
    leader = about_to_preempt()
    (announcement,) = leader.plan_once()
    assert isinstance(announcement, Submit)
    leader.do(c.RemoveGroup(G))
    leader.groups.on_result(leader.state, announcement.command, leader.do(announcement.command))
    run(leader)
    assert complete(leader) == {H} and leader.group(H).attempt == 1


def test_a_preemption_is_repeated_on_a_new_link() -> None:
    leader = about_to_preempt()
    (request,) = leader.plan()
    leader.groups.on_node_connected(leader.state, N1)
    assert leader.plan() == [request]


@pytest.mark.parametrize("delivered", [False, True])
def test_a_new_leader_finishes_a_preemption(delivered: bool) -> None:
    leader = about_to_preempt()
    leader.create(NEW, 1)
    requests = leader.plan()
    leader.lead()
    leader.answer(requests if delivered else [])
    run(leader, 0 if delivered else PREEMPT_AFTER_MS)
    assert complete(leader) == {G} and unplaced(leader.group(H)) == [0, 1]
