"""The judge of random programs accepts what the documentation allows, and catches planted outcomes and runs."""

from __future__ import annotations

import pytest

from chaos.programs import FaultSummary, Outcome, Program, Run, Shape, expected_values, judge, judge_resumed
from chaos.programs.expectations import (
    ACTOR_DIED,
    CANCELLED,
    CRASHED,
    EXHAUSTED,
    LOST,
    NODE_DIED,
    NOT_REBUILT,
    OWNER_DIED,
    PLANNED,
    TIMED_OUT,
    UNAVAILABLE,
    Expectations,
)
from chaos.programs.steps import ALWAYS, Actor, Arg, Call, Cancel, Drop, Exit, Kill, Put, Read, Take, Where
from ftray.base.config import Config
from ftray.chaos.faults import FaultKind
from ftray.chaos.workloads.fault_log import FaultLog, LoggedFault
from ftray.chaos.workloads.random_programs import summarize

BIG = (200_000,)
NONE = FaultSummary()
DEATH = FaultSummary(node_deaths=1)
KILL = FaultSummary(worker_kills=1)
DRAIN = FaultSummary(drains=1, drain_deadline_s=5)
MANY = FaultSummary(worker_kills=9, node_deaths=9, drains=9, silences=9)
TWO_DEATHS = FaultSummary(node_deaths=2)
SINGLE = (DEATH, KILL, DRAIN, FaultSummary(node_deaths=1, silences=1, outages=1))
DURABLE = Actor(1, restarts=-1, retries=-1, durable=True)
USE = Call(5, args=(Arg("r1"),), sizes=BIG, retries=-1)


def program(*steps):
    return Program(Shape(), steps)


def kinds(steps, outcomes, runs, faults=NONE):
    runs = [Run(run) if isinstance(run, int) else run for run in runs]
    return [(each.kind, each.step) for each in judge(program(*steps), outcomes, runs, faults)]


def right(*steps):
    return [Outcome(step, value) for step, value in expected_values(program(*steps)).items()]


@pytest.mark.parametrize(
    ("steps", "faults", "allowed"),
    [
        ([Call(1, sizes=BIG, retries=-1), USE], MANY, {"value"}),
        ([Put(1, *BIG), USE], MANY, {"value"}),
        ([Put(1, *BIG), USE], FaultSummary(corruptions=1), {"value", "ObjectLostError"}),
        ([Call(1, sizes=BIG), USE], FaultSummary(node_deaths=9, worker_kills=3), {"value"}),
        ([Call(1, sizes=BIG), USE], FaultSummary(worker_kills=4), {"value", CRASHED}),
        ([Call(1, sizes=BIG, retries=1), USE], DEATH, {"value"}),
        ([Call(1, sizes=BIG, retries=1), USE], FaultSummary(node_deaths=2), {"value", CRASHED, NODE_DIED, EXHAUSTED}),
        ([Call(1, sizes=BIG, retries=0), USE], DEATH, {"value", CRASHED, NODE_DIED, NOT_REBUILT}),
        ([Call(1, retries=0), USE], DEATH, {"value", CRASHED, NODE_DIED}),
        ([Call(1, sizes=BIG, retries=0, where=Where("driver")), USE], DEATH, {"value"}),
        ([Call(1, sizes=BIG, retries=0), USE], FaultSummary(silences=3), {"value"}),
        ([Call(1, sizes=BIG, retries=0), USE], DRAIN, {"value"}),
        ([Call(1, retries=0, sleep_ms=9000), USE], DRAIN, {"value", CRASHED, NODE_DIED}),
        ([Call(1, "put_box", sizes=BIG), USE], DRAIN, {"value"}),
        *(([Call(1, box, sizes=BIG), USE], fault, {"value"}) for box in ("put_box", "task_box") for fault in SINGLE),
        ([Call(1, "put_box", sizes=BIG), USE], TWO_DEATHS, {"value", OWNER_DIED, LOST, NOT_REBUILT}),
        ([Actor(1), Call(5, "put_box", actor="a1"), Kill(6, "a1")], NONE, {"value", OWNER_DIED, ACTOR_DIED}),
        ([Call(1, sizes=BIG, retries=0, copies=2), USE], DEATH, {"value", CRASHED, NODE_DIED}),
        ([Call(1, timeout_ms=9, hangs=1), USE], DEATH, {"value"}),
        ([Call(1, timeout_ms=9, hangs=1, retries=0), USE], NONE, {TIMED_OUT}),
        *(([DURABLE, Call(5, sizes=BIG, actor="a1")], fault, {"value"}) for fault in SINGLE),
        ([DURABLE, Call(5, actor="a1")], TWO_DEATHS, {"value", ACTOR_DIED}),
        ([DURABLE, Call(2, "put_box", actor="a1"), Kill(3, "a1", True), Call(5, "recall", actor="a1", source="r2")],
         NONE, {"value"}),
        ([Call(1, "nested", sizes=BIG, count=2), USE], KILL, {"value"}),
        ([Call(1, fails=ALWAYS), USE], KILL, {PLANNED}),
        ([Call(1, fails=1), USE], NONE, {PLANNED}),
        ([Call(1, fails=1), USE], KILL, {"value", PLANNED}),
        ([Call(1, fails=2, retry_exceptions="all"), USE], NONE, {"value"}),
        ([Call(1, fails=2, retries=1, retry_exceptions="all"), USE], NONE, {PLANNED}),
        ([Call(1), USE, Cancel(6, "r1")], NONE, {"value", CANCELLED}),
        ([Call(1, "stream", sizes=BIG, count=4), Take(2, "g1"), Drop(3, "g1"), Call(5, args=(Arg("r2"),))],
         DEATH, {"value"}),
        ([Call(1, "stream", count=4, recut=1), Take(5, "g1", rest=True)],
         DEATH, {"value", "AttemptsDifferError"}),
        ([Actor(1, restarts=-1, retries=-1), Call(5, sizes=BIG, actor="a1")], MANY, {"value"}),
        ([Actor(1, restarts=1, retries=1), Call(5, sizes=BIG, actor="a1")], DEATH, {"value"}),
        ([Actor(1, restarts=1), Call(5, actor="a1")], KILL, {"value", ACTOR_DIED, UNAVAILABLE}),
        ([Actor(1, restarts=1), Call(5, actor="a1")], DRAIN, {"value"}),
        ([Actor(1), Call(5, actor="a1")], DRAIN, {"value", ACTOR_DIED}),
        ([Actor(1), Call(5, actor="a1")], FaultSummary(silences=2), {"value"}),
        ([Actor(1), Kill(2, "a1"), Call(5, actor="a1")], NONE, {ACTOR_DIED}),
        ([Actor(1), Call(5, actor="a1"), Exit(6, "a1")], NONE, {"value"}),
    ],
)  # fmt: skip
def test_allowed_outcomes(steps, faults, allowed):
    expected = Expectations(program(*steps, Read(9, ("r5",))), faults).of_reads()[9]
    assert {*["value"] * expected.value, *expected.errors} == allowed


@pytest.mark.parametrize(
    ("steps", "error"),
    [
        ([Call(1, sizes=BIG, retries=0), USE], NOT_REBUILT),
        ([Actor(1), Call(5, actor="a1")], ACTOR_DIED),
    ],
)
def test_what_cannot_be_recovered_is_lost_only_with_its_own_node(steps, error):
    steps = (*steps, Read(9, ("r5",)))
    outcomes = [Outcome(9, error=error)]
    runs = [Run(1, node="a"), Run(5, node="b", sequence=0)]
    assert kinds(steps, outcomes, runs, FaultSummary(node_deaths=1, dead_nodes=("a",))) == []
    assert kinds(steps, outcomes, runs, FaultSummary(node_deaths=1, dead_nodes=("b",))) == [("error", 9)]


def test_planted_outcomes_are_caught():
    steps = (Call(1), Read(2, ("r1",)))
    assert kinds(steps, right(*steps), [1]) == []
    assert kinds(steps, [Outcome(2, "16:00000000")], [1], MANY) == [("value", 2)]
    assert kinds(steps, [Outcome(2, error="ObjectFreedError")], [1], MANY) == [("error", 2)]
    assert kinds(steps, [], [1]) == [("missing", 2)]
    assert kinds(steps, right(*steps), []) == [("runs", 1)]
    assert kinds((Call(1, fails=1), steps[1]), right(*steps), [1]) == [("value", 2)]


def test_only_a_full_disk_excuses_a_put_that_raises():
    steps = (Put(1, *BIG), Read(2, ("r1",)))
    outcomes = [Outcome(1, error="OutOfDiskError", aborted=True)]
    assert kinds(steps, outcomes, [], FaultSummary(disk_full=1)) == []
    assert kinds(steps, outcomes, [], DEATH) == [("error", 1)]


def test_a_cancellation_excuses_neither_earlier_reads_nor_a_task_that_had_ended():
    steps = (Call(1), Read(2, ("r1",)), Cancel(3, "r1"), Read(4, ("r1",)))
    first = right(*steps)[0]
    assert kinds(steps, [first, Outcome(4, error=CANCELLED)], [1]) == [("error", 4)]
    assert kinds(steps, [Outcome(2, error=CANCELLED), Outcome(4, error=CANCELLED)], [1]) == [("error", 2)]


@pytest.mark.parametrize(
    ("steps", "faults", "most"),
    [
        ([Call(5, retries=-1)], NONE, 1),
        ([Call(5, retries=-1)], DEATH, 2),
        ([Call(5, retries=0)], MANY, 1),
        ([Call(5, retries=2)], FaultSummary(node_deaths=9, silences=9), 3),
        ([Call(5, retries=2)], FaultSummary(node_deaths=9, drains=1), 4),
        ([Call(5, fails=2, retry_exceptions="listed")], NONE, 3),
        ([Actor(1, restarts=-1), Call(5, actor="a1")], MANY, 1),
        ([Actor(5, restarts=1)], FaultSummary(worker_kills=9), 2),
        ([Call(4, "nested", count=1)], NONE, 1),
        ([Actor(1), Call(4, "task_box", actor="a1")], NONE, 1),
        ([Actor(1), Call(4, "task_box", actor="a1"), Exit(6, "a1")], NONE, 2),
        ([Actor(1), Call(4, "task_box", actor="a1")], FaultSummary(drains=1), 3),
        ([Actor(1), Actor(2), Call(4, "task_box", actor="a1"), Exit(6, "a2")], NONE, 1),
    ],
)
def test_run_counts_are_limited(steps, faults, most):
    def runs(count):
        return [Run(4, sequence=0), *(Run(5, incarnation=n, sequence=0) for n in range(count))]

    assert kinds(steps, [], runs(most), faults) == []
    assert kinds(steps, [], runs(most + 1), faults) == [("runs", 5)]


def test_a_task_that_gives_up_early_is_caught():
    steps = (Call(1, fails=ALWAYS, retries=2, retry_exceptions="all"), Read(2, ("r1",)))
    outcomes = [Outcome(2, error=PLANNED, text="step 1 fails on purpose")]
    assert kinds(steps, outcomes, [1, 1, 1]) == []
    assert kinds(steps, outcomes, [1, 1]) == [("runs", 1)]


def life(incarnation, *steps):
    return [Run(step, incarnation=incarnation, sequence=position) for position, step in enumerate(steps)]


def test_calls_out_of_order_are_caught_unless_they_may_overtake():
    calls = (Call(2, actor="a1"), Call(3, actor="a1"))
    assert kinds((Actor(1), *calls), [], life(0, 2, 3)) == []
    assert kinds((Actor(1), *calls), [], life(0, 3, 2)) == [("order", 2)]
    assert kinds((Actor(1, "threaded"), *calls), [], life(0, 3, 2)) == []
    restarting = Actor(1, restarts=1, retries=1)
    assert kinds((restarting, *calls), [], life(0, 2) + life(1, 3, 2), DEATH) == [("order", 2)]
    rebuilt = Call(2, sizes=BIG, actor="a1")
    assert kinds((restarting, rebuilt, calls[1]), [], life(0, 2) + life(1, 3, 2), DEATH) == []


def test_state_must_be_that_of_one_incarnation():
    steps = (Actor(1, restarts=1), Call(2, actor="a1"), Call(3, "history", actor="a1"), Read(4, ("r3",)))
    assert kinds(steps, [Outcome(4, history=(2, 3))], life(0, 2, 3)) == []
    assert kinds(steps, [Outcome(4, history=(3,))], life(0, 2, 3)) == [("state", 4)]
    assert kinds(steps, [Outcome(4, history=(3,))], life(0, 2) + life(1, 3), KILL) == []
    assert kinds(steps, [Outcome(4, history=(2, 3))], life(0, 2) + life(1, 3), KILL) == [("state", 4)]
    assert kinds(steps[:3], [], life(0, 2) + life(0, 3)) == [("state", 3)]


@pytest.mark.parametrize(
    ("history", "is_right"),
    [((2, 3, 4), True), ((3, 4), False), ((2, 2, 3, 4), False), ((3, 2, 4), False), ((2, 3), False)],
)
def test_a_durable_actor_remembers_each_call_once_however_often_it_ran(history, is_right):
    steps = (DURABLE, Call(2, actor="a1"), Call(3, actor="a1"), Call(4, "history", actor="a1"), Read(5, ("r4",)))
    found = kinds(steps, [Outcome(5, history=history)], life(0, 2, 3) + life(0, 2, 3, 4), KILL)
    assert found == ([] if is_right else [("state", 5)])


def test_a_generator_that_is_dropped_need_not_take_effect():
    stream = Call(2, "stream", actor="a1", count=2)
    rest = (Call(4, "history", actor="a1"), Read(5, ("r4",)))
    assert kinds((DURABLE, stream, *rest), [Outcome(5, history=(4,))], life(0, 4)) == [("state", 5)]
    assert kinds((DURABLE, stream, Drop(3, "g2"), *rest), [Outcome(5, history=(4,))], life(0, 4)) == []


def test_a_resumed_program_skips_what_was_read_and_gives_the_same_values():
    steps = (Call(1, checkpoint=True), Call(2, args=(Arg("r1"),)), Read(3, ("r1", "r2")))

    def resumed(earlier, outcomes, *runs):
        return [(x.kind, x.step) for x in judge_resumed(program(*steps), earlier, outcomes, list(map(Run, runs)))]

    assert resumed(right(*steps), right(*steps), 2) == resumed([], right(*steps), 1, 2) == []
    assert resumed(right(*steps), right(*steps), 1, 2) == [("runs", 1)]
    assert resumed(right(*steps), [Outcome(3, "32:00000000")], 2) == [("value", 3)]


def test_the_workload_counts_the_faults_that_overlap_a_program(tmp_path):
    writer = FaultLog(str(tmp_path))
    reader = FaultLog(str(tmp_path))
    writer.append(LoggedFault(0, FaultKind.KILL_NODE, 1, 100))
    writer.append(LoggedFault(1, FaultKind.KILL_PROCESS, 1, 100, 110))
    assert summarize(reader.since(105), 200, Config(), 0).total == 2
    writer.append(LoggedFault(0, FaultKind.KILL_NODE, 1, 100, 900))
    writer.append(LoggedFault(2, FaultKind.FREEZE_NODE, 1, 1_000, 20_000))
    writer.append(LoggedFault(3, FaultKind.FREEZE_NODE, 1, 20_000))
    writer.append(LoggedFault(4, FaultKind.RESTART_NODES, 3, 20_000))
    summary = summarize(reader.since(1_000), 21_000, Config(), 0)
    assert summary == FaultSummary(node_deaths=1, silences=1, drains=3, drain_deadline_s=2, stalls=1)


def test_the_outcomes_of_a_long_program_are_evaluated_once(monkeypatch):
    evaluated = []
    evaluate = Expectations._evaluate
    monkeypatch.setattr(Expectations, "_evaluate", lambda *args: evaluated.append(args[1]) or evaluate(*args))
    calls = [Call(step, actor=DURABLE.defines[0]) for step in range(2, 52)]
    expectations = Expectations(program(DURABLE, *calls, Read(52, tuple(call.defines[0] for call in calls))), NONE)
    assert all(expectations.must_take_effect(call) for call in calls)
    assert len(evaluated) == 1 + len(calls)
