"""A node's bundles: prepared, committed, used by leases, and released."""

from __future__ import annotations

import pytest

from ftray.base.ids import BUNDLE, group_resource
from ftray.gcs.state.commands import BundlesCommitted, BundlesPrepared, BundlesRefused, BundlesReturned
from ftray.raylet.scheduling.bundles import (
    PREPARE_WAIT_MS,
    BundleEffect,
    BundleToken,
    EndLeases,
    NodeBundles,
)
from ftray.raylet.scheduling.leases import DedicatedGrant, DedicatedInfeasible, Grant, Infeasible, LeaseScheduler

G = b"g" * 16
H = b"h" * 16
OWNER = b"owner"
NODE = b"n" * 16
ONE = {0: {"CPU": 1.0}}


class Node:
    """A ledger of four CPUs and a disk, with the bundles on it."""

    def __init__(self, **more: float) -> None:
        self.scheduler = LeaseScheduler({"CPU": 4.0, "disk": 2.0, **more})
        self.bundles = NodeBundles(self.scheduler, NODE)
        self.now_ms = 0.0
        self.classes: dict[tuple[tuple[str, float], ...], int] = {}
        self.refused: list[str] = []

    def settle(self) -> tuple[list[BundleEffect], list[int]]:
        """One iteration of the shell. Returns the bundles' effects, and new leases."""
        effects: list[BundleEffect] = list(self.bundles.leases_ended()) if self.bundles.returning else []
        leases = []
        for grant in self.scheduler.dispatch(self.now_ms, 64):
            if isinstance(grant, DedicatedGrant):
                assert isinstance(grant.token, BundleToken)
                effects += self.bundles.granted(grant.token, grant.lease_id)
            else:
                assert isinstance(grant, Grant)
                leases.append(grant.lease_id)
        for found in self.scheduler.infeasible():
            if isinstance(found, DedicatedInfeasible):
                assert isinstance(found.token, BundleToken)
                effects += self.bundles.infeasible(found.token, found.missing)
            else:
                assert isinstance(found, Infeasible)
                self.refused.append(found.missing)
        return effects, leases

    def prepare(
        self, group: bytes = G, attempt: int = 0, bundles: dict[int, dict[str, float]] = ONE
    ) -> list[BundleEffect]:
        return [*self.bundles.prepare(group, attempt, bundles, self.now_ms), *self.settle()[0]]

    def make(self, group: bytes = G, attempt: int = 0, bundles: dict[int, dict[str, float]] = ONE) -> None:
        assert self.prepare(group, attempt, bundles) == [BundlesPrepared(group, attempt, NODE)]
        assert self.bundles.commit(group, attempt) == [BundlesCommitted(group, attempt, NODE)]

    def lease(self, want: int = 1, **resources: float) -> list[int]:
        shape = tuple(sorted(resources.items()))
        class_id = self.classes.setdefault(shape, len(self.classes) + 1)
        self.scheduler.set_demand(OWNER, class_id, want, resources)
        return self.settle()[1]

    @property
    def free(self) -> float:
        return self.scheduler.available["CPU"]


@pytest.fixture
def node() -> Node:
    return Node()


def test_resources_are_reserved_offered_and_released(node: Node) -> None:
    bundles = {0: {"CPU": 1.0}, 2: {"CPU": 2.0, "disk": 1.0}}
    assert node.prepare(bundles=bundles) == [BundlesPrepared(G, 0, NODE)]
    assert node.free == 1.0 and node.scheduler.total == {"CPU": 4.0, "disk": 2.0}
    assert node.bundles.commit(G, 0) == [BundlesCommitted(G, 0, NODE)]
    offered = node.scheduler.available
    assert offered[group_resource("CPU", G, 0)] == 1.0 and offered[group_resource("CPU", G, 2)] == 2.0
    assert offered[group_resource("CPU", G)] == 3.0 and offered[group_resource("disk", G)] == 1.0
    assert offered[group_resource(BUNDLE, G, 2)] == 1000.0 and offered[group_resource(BUNDLE, G)] == 2000.0
    assert node.bundles.held() == (BundleToken(G, 0),)
    assert node.bundles.give_back(G, 0, "removed") == [BundlesReturned(G, 0, NODE, "removed")]
    assert node.scheduler.available == node.scheduler.total == {"CPU": 4.0, "disk": 2.0}
    assert node.bundles.held() == ()


def test_repeats_are_answered_and_do_nothing(node: Node) -> None:
    node.make()
    assert node.prepare() == [BundlesPrepared(G, 0, NODE)]
    assert node.bundles.commit(G, 0) == [BundlesCommitted(G, 0, NODE)]
    assert node.free == 3.0
    node.bundles.give_back(G, 0, "")
    assert node.bundles.give_back(G, 0, "again") == [BundlesReturned(G, 0, NODE, "again")]
    assert node.bundles.commit(G, 0) == [BundlesReturned(G, 0, NODE, "the node does not hold it")]
    assert node.bundles.not_wanted(G, 0, "") == []


def test_a_bundle_waits_for_resources_that_tasks_hold(node: Node) -> None:
    leases = node.lease(4, CPU=1.0)
    assert node.prepare(bundles={0: {"CPU": 2.0}}) == []
    assert node.prepare(bundles={0: {"CPU": 2.0}}) == []
    assert [row.stage for row in node.bundles.rows()] == ["QUEUED"]
    node.scheduler.set_demand(OWNER, 1, 0)
    node.scheduler.end_lease(leases[0])
    assert node.settle()[0] == []
    node.scheduler.end_lease(leases[1])
    assert node.settle()[0] == [BundlesPrepared(G, 0, NODE)]


def test_a_reservation_that_waits_too_long_is_refused(node: Node) -> None:
    node.lease(4, CPU=1.0)
    node.prepare()
    node.now_ms = PREPARE_WAIT_MS - 1
    assert node.bundles.expire(node.now_ms) == []
    node.now_ms = PREPARE_WAIT_MS
    (refused,) = node.bundles.expire(node.now_ms)
    assert isinstance(refused, BundlesRefused) and "tasks have held its resources for 5 s" in refused.reason
    assert node.bundles.held() == ()
    node.scheduler.set_demand(OWNER, 1, 0)
    for row in node.scheduler.leases():
        node.scheduler.end_lease(row.lease_id)
    assert node.settle() == ([], [])
    assert node.free == 4.0


def test_a_bundle_that_the_node_cannot_fit_is_refused(node: Node) -> None:
    (refused,) = node.prepare(bundles={0: {"GPU": 1.0}})
    assert refused == BundlesRefused(G, 0, NODE, "1 GPU requested, the node has none")
    (refused,) = node.prepare(bundles={0: {"CPU": -1.0}})
    assert isinstance(refused, BundlesRefused) and "negative" in refused.reason
    assert node.bundles.held() == ()


def test_nothing_is_committed_that_was_not_prepared(node: Node) -> None:
    node.lease(4, CPU=1.0)
    node.prepare()
    assert node.bundles.commit(G, 0) == [BundlesReturned(G, 0, NODE, "it was committed before it was prepared")]
    assert node.bundles.held() == ()


def test_leases_run_in_bundles_beside_the_nodes_own(node: Node) -> None:
    node.make(bundles={0: {"CPU": 2.0}})
    inside = {group_resource("CPU", G, 0): 1.0, group_resource("CPU", G): 1.0}
    assert len(node.lease(3, **inside)) == 2
    assert len(node.lease(4, CPU=1.0)) == 2
    assert node.free == 0.0


def test_leases_in_bundles_have_the_gpus_of_their_group() -> None:
    node = Node(GPU=4.0)
    (outside,) = node.lease(1, GPU=1.0)
    node.make(bundles={0: {"GPU": 1.0}, 1: {"GPU": 1.0}})
    inside = [*node.lease(1, **{group_resource("GPU", G, 0): 1.0, group_resource("GPU", G): 1.0})]
    inside += node.lease(2, **{group_resource("GPU", G): 0.5})
    assert node.lease(2, GPU=1.0) and not node.lease(1, GPU=0.5)
    gpus = {row.lease_id: row.gpus for row in node.scheduler.leases()}
    assert gpus[outside] == (0,) and [gpus[lease_id] for lease_id in inside] == [(1,), (2,), (2,)]
    node.bundles.give_back(G, 0, "removed")
    for lease_id in inside:
        node.scheduler.end_lease(lease_id)
    node.settle()
    assert list(node.scheduler.accelerators._pools) == ["GPU"] and node.lease(4, GPU=1.0)


def test_a_blocked_lease_lends_the_cpu_of_its_bundle(node: Node) -> None:
    node.make()
    inside = {group_resource("CPU", G, 0): 1.0}
    (first,) = node.lease(2, **inside)
    node.scheduler.block(first)
    assert len(node.settle()[1]) == 1
    assert node.free == 3.0


def test_a_bundle_is_returned_when_the_last_lease_in_it_has_ended(node: Node) -> None:
    node.make(bundles={0: {"CPU": 2.0}})
    inside = {group_resource("CPU", G, 0): 1.0}
    first, second = node.lease(2, **inside)
    (outside,) = node.lease(1, CPU=1.0)
    (end,) = node.bundles.give_back(G, 0, "removed")
    assert end == EndLeases((first, second), "the placement group in which it ran is gone: removed")
    assert node.bundles.give_back(G, 0, "again") == [] and node.bundles.commit(G, 0) == []
    assert node.prepare() == []
    assert node.bundles.not_wanted(G, 0, "") == []
    node.scheduler.end_lease(first)
    assert node.settle() == ([], []) and node.free == 1.0
    node.scheduler.block(second)
    node.scheduler.end_lease(second)
    assert node.settle()[0] == [BundlesReturned(G, 0, NODE, "removed")]
    assert node.scheduler.total == {"CPU": 4.0, "disk": 2.0} and node.free == 3.0
    assert node.refused == [f"1 {group_resource('CPU', G, 0)} requested, the node has none"]
    node.scheduler.end_lease(outside)


def test_work_in_any_bundle_ends_with_the_last_local_bundle(node: Node) -> None:
    node.make(attempt=0, bundles={0: {"CPU": 1.0}})
    node.make(attempt=1, bundles={1: {"CPU": 1.0}})
    (anywhere,) = node.lease(1, **{group_resource("CPU", G): 1.0})
    assert node.bundles.give_back(G, 0, "lost") == [BundlesReturned(G, 0, NODE, "lost")]
    (end,) = node.bundles.give_back(G, 1, "removed")
    assert isinstance(end, EndLeases) and end.lease_ids == (anywhere,)


def test_a_new_attempt_replaces_the_old_bundle(node: Node) -> None:
    node.make(attempt=1, bundles={0: {"CPU": 1.0}, 1: {"CPU": 1.0}})
    assert node.bundles.prepare(G, 0, ONE, 0.0) == []  # long delayed
    effects = node.prepare(attempt=2, bundles={1: {"CPU": 3.0}})
    assert effects == [BundlesReturned(G, 1, NODE, "its bundles are being rescheduled"), BundlesPrepared(G, 2, NODE)]
    assert node.free == 1.0
    node.make(attempt=3, bundles={5: {"CPU": 1.0}})  # another bundle of the group is no matter
    assert node.free == 0.0


def test_an_old_request_takes_nothing_back() -> None:
    """Not even what is older still."""
    node = Node()
    node.bundles.prepare(G, 3, {0: {"CPU": 1.0}, 1: {"CPU": 1.0}}, 0.0)
    node.bundles.prepare(G, 5, {2: {"CPU": 1.0}}, 0.0)
    node.settle()
    assert node.bundles.prepare(G, 4, {1: {"CPU": 1.0}, 2: {"CPU": 1.0}}, 0.0) == []
    assert sorted(each.attempt for each in node.bundles.held()) == [3, 5]


def test_bundles_that_the_gcs_rejects_are_freed(node: Node) -> None:
    node.prepare()
    assert node.bundles.not_wanted(G, 0, "the group is gone") == [BundlesReturned(G, 0, NODE, "the group is gone")]
    assert node.free == 4.0


def test_a_late_grant_is_released(node: Node) -> None:
    node.bundles.prepare(G, 0, ONE, 0.0)
    (grant,) = node.scheduler.dispatch(0.0, 1)
    assert isinstance(grant, DedicatedGrant)
    node.bundles.give_back(G, 0, "")
    assert node.bundles.granted(BundleToken(G, 0), grant.lease_id) == []
    assert node.free == 4.0


def test_a_fenced_node_drops_all_bundles_without_replies(node: Node) -> None:
    node.make()
    node.prepare(H)
    (lease,) = node.lease(1, **{group_resource("CPU", G, 0): 1.0})
    assert node.bundles.drop_all("fenced") == [
        EndLeases((lease,), "the placement group in which it ran is gone: fenced")
    ]
    node.scheduler.end_lease(lease)
    node.settle()
    assert node.bundles.held() == () and node.free == 4.0


def test_removing_a_group_ends_the_tasks_that_a_preemption_spared(node: Node) -> None:
    node.make()
    (lease,) = node.lease(1, **{group_resource("CPU", G, 0): 1.0})
    for preempted in (True, False):
        (effect,) = node.bundles.give_back(G, 0, "why", preempted)
        assert isinstance(effect, EndLeases) and (effect.lease_ids, effect.preempted) == ((lease,), preempted)
        assert node.bundles.give_back(G, 0, "why", preempted) == []
    node.scheduler.end_lease(lease)
    assert node.settle()[0] == [BundlesReturned(G, 0, NODE, "why")] and node.free == 4.0
