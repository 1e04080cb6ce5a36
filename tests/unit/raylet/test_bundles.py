"""A node's bundles when the GCS refuses its commands, is unavailable, or removes bundles that are in use."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from ftray.base.ids import group_resource
from ftray.base.wire.group_messages import CommitBundles, PrepareBundles, ReturnBundles
from ftray.gcs.state.commands import BundlesPrepared, BundlesRefused
from ftray.gcs.state.tables import Code, Result
from ftray.raylet.base.clients import Clients
from ftray.raylet.base.node_info import NodeStatus
from ftray.raylet.leasing.placement_groups import RETRY_MS, PlacementGroups
from ftray.raylet.scheduling.bundles import PREPARE_WAIT_MS, BundleToken
from ftray.raylet.scheduling.leases import DedicatedGrant, LeaseScheduler

GROUP = b"g" * 16
NODE = b"n" * 16
OK = Result(Code.OK, "", 0)


class Node:
    """A node with two CPUs: its ledger, its commands to the GCS, what it ends, and its timers."""

    def __init__(self) -> None:
        self.now_ms = 0.0
        self.sent: list[Any] = []
        self.answers: list[Callable[[Result], None]] = []
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.ended: list[tuple[str, int, str]] = []
        self.scheduler = LeaseScheduler({"CPU": 2.0})
        self.leases: Any = SimpleNamespace(
            scheduler=self.scheduler, dispatch_soon=lambda: None, by_id={},
            revoke=lambda lease, reason: self.ended.append(("task", lease.lease_id, reason)),
        )  # fmt: skip
        reactor: Any = SimpleNamespace(now_ms=lambda: self.now_ms, call_later=lambda *timer: self.timers.append(timer))
        actors: Any = SimpleNamespace(revoke_lease=lambda lease, reason: self.ended.append(("actor", lease, reason)))
        gcs: Any = SimpleNamespace(node_id=NODE, command=self._command)
        self.clients = Clients()
        self.status = NodeStatus()
        self.groups = PlacementGroups(reactor, self.status, gcs, self.clients, self.leases, actors)

    def _command(self, command: Any, done: Callable[[Result], None]) -> None:
        self.sent.append(command)
        self.answers.append(done)

    def settle(self) -> list[int]:
        """As at the end of a loop iteration. Returns new leases of tasks and actors."""
        self.groups.finish_returns()
        given = []
        for grant in self.scheduler.dispatch(self.now_ms, 10):
            if isinstance(grant, DedicatedGrant) and isinstance(grant.token, BundleToken):
                self.groups.on_granted(grant.token, grant.lease_id)
            else:
                given.append(grant.lease_id)
        return given

    def prepare(self) -> None:
        self.groups.on_request(PrepareBundles(GROUP, 0, {0: {"CPU": 1.0}}))
        self.settle()

    def make(self) -> None:
        self.prepare()
        self.groups.on_request(CommitBundles(GROUP, 0))
        self.settle()
        for answer in self.answers:
            answer(OK)


def test_bundles_that_the_gcs_refuses_are_released() -> None:
    for commits in (False, True):
        node = Node()
        node.prepare()
        if commits:
            node.groups.on_request(CommitBundles(GROUP, 0))
        assert node.scheduler.available["CPU"] == 1.0
        node.answers[-1](Result(Code.STALE_INCARNATION, "it is to be given back", 0))
        assert node.scheduler.available == node.scheduler.total == {"CPU": 2.0}
        assert node.groups.bundles.rows() == []


def test_a_command_that_was_not_made_durable_is_retried() -> None:
    node = Node()
    node.prepare()
    node.answers[-1](Result(Code.UNAVAILABLE, "the disk is full", 0))
    ((ms, again),) = node.timers
    assert ms == RETRY_MS and node.sent == [BundlesPrepared(GROUP, 0, NODE)]
    again()
    assert node.sent == [BundlesPrepared(GROUP, 0, NODE)] * 2
    assert node.scheduler.available["CPU"] == 1.0


def test_a_reservation_that_waits_too_long_is_refused() -> None:
    node = Node()
    node.scheduler.set_demand(b"owner", 1, 2, {"CPU": 1.0})
    node.settle()
    node.prepare()
    node.now_ms = PREPARE_WAIT_MS - 1.0
    node.groups.tidy(node.now_ms)
    assert node.sent == []
    node.now_ms = PREPARE_WAIT_MS
    node.groups.tidy(node.now_ms)
    (sent,) = node.sent
    assert isinstance(sent, BundlesRefused) and "tasks have held its resources" in sent.reason


def test_tasks_and_actors_in_it_are_ended_before_a_bundle_is_returned() -> None:
    node = Node()
    node.make()
    name = group_resource("CPU", GROUP)
    node.scheduler.set_demand(b"owner", 1, 1, {name: 0.5})
    (task,) = node.settle()
    node.leases.by_id[task] = SimpleNamespace(lease_id=task, client_id=b"owner", worker_id=b"worker")
    asked: list[Any] = []
    node.leases.reclaim = asked.append
    node.clients.by_id[b"owner"] = SimpleNamespace()
    node.scheduler.allocate_dedicated(("actor", 0), {name: 0.5})
    (actor,) = node.settle()
    sent = len(node.sent)
    node.groups.on_request(ReturnBundles(GROUP, 0, "enough"))
    reason = "the placement group in which it ran is gone: enough"
    assert node.ended == [("actor", actor, reason)] and [each.lease_id for each in asked] == [task]
    node.timers.pop()[1]()  # its owner has not given it back
    assert node.ended[1:] == [("task", task, reason)]
    node.scheduler.set_demand(b"owner", 1, 0)
    for lease_id in (task, actor):
        assert len(node.sent) == sent and node.scheduler.available["CPU"] == 1.0
        node.scheduler.end_lease(lease_id)
        node.settle()
    assert [type(each).__name__ for each in node.sent[sent:]] == ["BundlesReturned"]
    assert node.scheduler.available == {"CPU": 2.0}
