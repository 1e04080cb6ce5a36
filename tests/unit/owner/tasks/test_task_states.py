"""The states of tasks: the transition table, its one writer, and the audit."""

from __future__ import annotations

import pytest

from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.dispatch import Lease, TaskDispatcher
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.states import ENDED, NEW, PAUSED, QUEUED, SENT, TRANSITIONS, WAITING, TaskState
from ftray.owner.tasks.table import IllegalMoveError, TaskTable
from property_tests.validators.tasks import check_tasks


def reachable(state):
    found = [state]
    for each in found:
        found += [x for x in TRANSITIONS[each] if x not in found]
    return set(found)


class Owner:
    """One task in flight, and one queued."""

    def __init__(self):
        self.table = TaskTable()
        self.dispatcher = TaskDispatcher(self.table, 8, 1, 4000.0)
        self.cls = self.dispatcher.class_for("c", {"CPU": 1.0}, "f")
        self.calls = ActorCalls(self.table, b"a", "A", b"h")
        self.sent, self.queued = (TaskRecord(x, FunctionInfo(b"f", "f"), 1, 3, cls=self.cls) for x in (b"1", b"2"))
        self.dispatcher.enqueue(self.sent)
        self.dispatcher.enqueue(self.queued)
        self.lease = Lease(1, self.cls, b"w", "", b"n", 1)
        self.dispatcher.grant(self.lease)

    def check(self):
        check_tasks(self.dispatcher, {}, [self.calls])


def test_each_state_is_reached_and_can_end():
    assert reachable(NEW) == set(TaskState)
    assert all(ENDED in reachable(state) for state in TaskState)


def test_an_illegal_move_changes_nothing():
    owner = Owner()
    with pytest.raises(IllegalMoveError, match="from SENT to QUEUED"):
        owner.dispatcher.enqueue(owner.sent)
    assert owner.sent.state is SENT
    owner.check()


def test_a_task_is_found_until_it_ends_but_not_while_its_fate_is_decided():
    owner = Owner()
    assert owner.table.find(b"1") is owner.sent and owner.table.find(b"2") is owner.queued
    owner.dispatcher.lost(owner.lease)
    assert owner.table.find(b"1") is None
    owner.table.park(owner.sent, PAUSED, "waits")
    assert owner.table.find(b"1") is owner.sent
    owner.check()
    owner.table.move(owner.sent, ENDED)
    assert list(owner.table.by_id) == [b"2"]


def test_the_end_of_an_abandoned_attempt_leaves_the_next_rerun_in_the_table():
    owner = Owner()
    rerun = owner.queued.for_lineage(())
    owner.table.abandon(owner.queued)
    owner.table.move(rerun, QUEUED)
    owner.dispatcher.cancel_queued(owner.queued)
    owner.table.move(owner.queued, ENDED)
    assert owner.table.find(b"2") is rerun


def test_a_call_that_ended_with_its_actor_is_not_taken_out_of_the_queue_again():
    calls = Owner().calls
    call = TaskRecord(b"3", FunctionInfo(b"", "A.m"), 1, 0, deps_left=1, actor=calls)
    calls.submit(call)
    assert call.state is WAITING and calls.take_all() == [call]
    assert not calls.take_out(call) and calls.idle


@pytest.mark.parametrize(
    ("mistake", "found"),
    [
        (lambda owner: owner.cls.queue.clear(), "QUEUED task .* is nowhere"),
        (lambda owner: owner.dispatcher.lost(owner.lease), "SETTLING task .* is nowhere"),
        (lambda owner: owner.cls.queue.append(owner.queued), "is in two places"),
        (lambda owner: owner.cls.queue.append(owner.sent), "SENT task .* is in the queue of its class"),
        (lambda owner: owner.calls.queue.append(owner.sent), "SENT task .* is in the queue of its actor"),
        (lambda owner: owner.table.by_id.pop(b"1"), "is not in the table"),
    ],
    ids=["dropped", "undecided", "twice", "queued in flight", "queued at an actor", "unlisted"],
)
def test_the_audit_finds_a_misplaced_task(mistake, found):
    owner = Owner()
    owner.check()
    mistake(owner)
    with pytest.raises(AssertionError, match=found):
        owner.check()
