"""How a draining node transfers its contents, and when it exits."""

from __future__ import annotations

from math import inf

from ftray.raylet.scheduling.bundles import BundleToken
from ftray.raylet.scheduling.draining import (
    OWNERS_STUCK_MS,
    STUCK_MS,
    Drain,
    EndActor,
    EndTask,
    Finish,
    MoveActor,
    NodeContents,
    Primary,
    RecallLease,
    ReturnBundles,
    Send,
    StartOwnerTransfer,
)

NODES = {b"m": 0.1, b"n": 0.1}
GROUP = BundleToken(b"g", 1)


def test_a_node_with_nothing_goes_at_once() -> None:
    drain = Drain(0, 1_000)
    assert drain.plan(NodeContents(), NODES, 0) == [Finish({})]
    assert drain.plan(NodeContents(), NODES, 1) == []


def test_running_tasks_may_finish_in_time_and_are_recalled_once() -> None:
    drain = Drain(0, 1_000)
    here = NodeContents(tasks=[5], actors={"moves": True, "stays": False}, bundles={GROUP: True}, drivers=1)
    assert drain.plan(here, NODES, 0) == [RecallLease(5), MoveActor("moves", False)]
    assert drain.plan(here, NODES, 999) == []
    late = [EndTask(5), MoveActor("moves", True), EndActor("stays")]
    assert drain.plan(here, NODES, 1_000) == late
    assert drain.plan(here, NODES, 1_001) == []


def test_an_actor_that_no_other_node_could_host_waits_for_one_until_the_deadline() -> None:
    drain = Drain(0, 1_000)
    actors = {"lucky": True, "other": True}
    assert drain.plan(NodeContents(actors=actors, unschedulable=set(actors)), NODES, 0) == []
    assert drain.plan(NodeContents(actors=actors, unschedulable={"other"}), NODES, 1) == [MoveActor("lucky", False)]
    assert drain.plan(NodeContents(actors={"other": True}, unschedulable={"other"}), NODES, 1_000) == [
        MoveActor("other", True)
    ]


def test_idle_bundles_are_released() -> None:
    drain = Drain(0, 1_000)
    assert drain.plan(NodeContents(bundles={GROUP: True}), NODES, 0) == []
    assert drain.plan(NodeContents(bundles={GROUP: False}), NODES, 1) == [ReturnBundles(GROUP)]


def test_idle_owners_transfer_ownership() -> None:
    drain = Drain(0, 1_000)
    assert drain.plan(NodeContents(owners=[b"w"]), NODES, 0) == [StartOwnerTransfer(b"w")]
    assert drain.plan(NodeContents(owners=[b"w"]), NODES, 1) == []


def test_objects_go_where_a_copy_is_and_else_where_least_was_given() -> None:
    drain = Drain(0, 1_000)
    objects = {b"1": Primary(10), b"2": Primary(10), b"3": Primary(99, [b"n", b"gone"]), b"4": Primary(10)}
    sent = drain.plan(NodeContents(objects=objects), NODES, 0)
    assert sent == [Send(b"m", (b"1", b"4")), Send(b"n", (b"2", b"3"))]
    assert drain.plan(NodeContents(objects=objects), NODES, 1) == []
    full = Drain(0, 1_000).plan(NodeContents(objects=objects), {b"m": 0.9, b"o": 0.5}, 0)
    assert full == [Send(b"o", (b"1", b"2", b"3", b"4"))]


def test_a_refused_object_is_resent_or_goes_to_another_node() -> None:
    drain = Drain(0, 1_000)
    here = NodeContents(objects={b"1": Primary(10)})
    assert drain.plan(here, NODES, 0) == [Send(b"m", (b"1",))]
    drain.on_send_failed(b"1")
    assert drain.plan(here, NODES, 1) == [Send(b"n", (b"1",))]
    drain.unanswered(b"n")
    assert drain.plan(here, {b"n": 0.1}, 2) == [Send(b"n", (b"1",))]
    assert drain.plan(here, {b"m": 0.1}, 3) == [Send(b"m", (b"1",))]  # the other one is gone
    assert drain.plan(here, {}, 4) == []  # one may join


def test_a_stuck_drain_is_abandoned_after_a_while() -> None:
    drain = Drain(0, 1_000)
    two = NodeContents(objects={b"1": Primary(1), b"2": Primary(1)})
    one = NodeContents(objects={b"1": Primary(1)})
    drain.plan(two, NODES, 0)
    drain.plan(one, NODES, 5_000)
    assert drain.plan(one, NODES, 5_000 + STUCK_MS - 1) == []
    assert drain.plan(one, NODES, 5_000 + STUCK_MS) == [Finish({"objects": 1})]


def test_the_deadline_applies_regardless_of_remaining_work() -> None:
    drain = Drain(0, 1_000, 2_000)
    drain.plan(NodeContents(tasks=[1]), NODES, 0)
    assert drain.plan(NodeContents(tasks=[1]), NODES, 2_000) == [Finish({"tasks": 1})]


def test_programs_are_waited_for_until_the_deadline() -> None:
    drain = Drain(0, 1_000)
    assert drain.plan(NodeContents(drivers=1), NODES, 999) == []
    assert drain.plan(NodeContents(drivers=1), NODES, 1_000) == [Finish({"programs": 1})]


def test_without_a_deadline_tasks_are_waited_for() -> None:
    drain = Drain(0, inf)
    drain.plan(NodeContents(tasks=[1]), NODES, 0)
    assert drain.plan(NodeContents(tasks=[1]), NODES, 1e12) == []
    drain.tasks_ms = 1e12  # the deadline was changed
    assert drain.plan(NodeContents(tasks=[1]), NODES, 1e12 + 1) == [EndTask(1)]


def test_a_slow_owner_is_waited_for_longer_than_anything_else():
    drain = Drain(0, 0)
    here = NodeContents(owners=[b"w"])
    assert drain.plan(here, NODES, 0) == [StartOwnerTransfer(b"w")]
    assert drain.plan(here, NODES, 2 * STUCK_MS) == []
    assert drain.plan(here, NODES, OWNERS_STUCK_MS) == [Finish({"owners": 1})]


def test_a_large_folder_of_a_job_is_waited_for_while_it_moves() -> None:
    drain = Drain(0, 0)
    for step in range(4):
        assert drain.plan(NodeContents(job_folders=1, job_bytes_sent=step), NODES, step * STUCK_MS) == []
    assert drain.plan(NodeContents(job_folders=1, job_bytes_sent=3), NODES, 4 * STUCK_MS) == [
        Finish({"job folders": 1})
    ]


def test_a_machine_of_an_autoscaler_stays_while_it_has_the_only_copy_of_files() -> None:
    drain = Drain(0, 0)
    for now_ms in (0, 1_000 * STUCK_MS):
        assert drain.plan(NodeContents(job_folders=1, disk_ends=True), NODES, now_ms) == []
    assert drain.plan(NodeContents(disk_ends=True), NODES, 1_001 * STUCK_MS) == [Finish({})]
