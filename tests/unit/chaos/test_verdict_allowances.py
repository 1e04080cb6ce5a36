"""Rare outcomes of random programs that the manual allows. The judge accepts each, and only under its condition."""

from __future__ import annotations

from chaos.programs import FaultSummary, Program, Run, Shape, judge
from chaos.programs.expectations import EVICTED, NOT_REBUILT, Expectations
from chaos.programs.steps import Actor, Arg, Call, Read

LARGE = (200_000,)
DURABLE = Actor(1, restarts=-1, retries=-1, durable=True)


def allowed_errors(steps, faults, **shape):
    """The errors that a read of the last step's result may raise."""
    read = Read(9, steps[-1].defines)
    return Expectations(Program(Shape(**shape), (*steps, read)), faults).of_reads()[read.id].errors


def test_a_chain_of_two_thousand_calls_is_judged():
    steps = (Call(10), *(Call(number + 1, args=(Arg(ref=f"r{number}"),)) for number in range(10, 2_010)))
    assert not allowed_errors(steps, FaultSummary())


def test_a_recalled_result_may_have_lost_its_lineage_only_if_lineage_is_limited():
    steps = (DURABLE, Call(2, "task_box", sizes=LARGE, actor="a1"), Call(4, "recall", actor="a1", source="r2"))
    faults = FaultSummary(node_deaths=1)
    assert EVICTED in allowed_errors(steps, faults, lineage_bytes=10_000)
    assert EVICTED not in allowed_errors(steps, faults)


def test_a_result_with_copies_may_be_lost_with_one_node_only_if_it_lacked_them():
    steps = (Call(1, sizes=LARGE, retries=0, copies=2),)
    assert NOT_REBUILT in allowed_errors(steps, FaultSummary(node_deaths=1, lacked_copies=True))
    assert NOT_REBUILT not in allowed_errors(steps, FaultSummary(node_deaths=1))


def test_a_durable_actors_task_may_run_again_for_its_successor_and_its_next_incarnation():
    def is_allowed(actor, count):
        program = Program(Shape(), (actor, Call(2, "task_box", actor="a1")))
        runs = [Run(2, sequence=0), *[Run(3)] * count]
        return not judge(program, [], runs, FaultSummary(worker_kills=1))

    assert is_allowed(DURABLE, 3)
    assert not is_allowed(DURABLE, 4)
    assert not is_allowed(Actor(1, restarts=-1, retries=-1), 3)
