"""The rendered source of random programs agrees with the oracle on real processes, and leaves nothing behind."""

from __future__ import annotations

import pytest

from chaos.programs import Program, Shape
from chaos.programs.steps import (
    Account,
    Actor,
    Arg,
    Audit,
    Call,
    Drop,
    Open,
    Pause,
    Payment,
    Put,
    Read,
    Take,
    Transfer,
    Wait,
    Where,
)
from chaos.programs.trials import Trials
from ftray.chaos.faults import Fault, FaultKind

pytestmark = pytest.mark.heavy


def test_a_program_is_judged_by_the_faults_at_its_pauses():
    shape = Shape(nodes=1, driver_cpus=1)
    steps = (
        Put(1),
        Call(2, args=(Arg("r1", nested=True),), sizes=(200_000, 20), where=Where("remote")),
        Wait(3, ("r2_0",)),
        Pause(4),
        Actor(5, "async", (Arg("r2_0"),), where=Where("driver")),
        Call(6, "stream", actor="a5", count=3),
        Take(7, "g6"),
        Call(8, "caller", (Arg("r7"),), handle="a5", count=1),
        Call(10, "task_box", (Arg("r8"),), where=Where("driver")),
        Open(12, "r10"),
        Drop(13, "r10"),
        Call(14, fails=1),
        Call(15, "history", actor="a5"),
        *(Read(16 + n, (name,)) for n, name in enumerate(("r12", "g6", "r2_0", "r14", "r15"))),
        Call(21, "stream", count=1),
        Take(22, "g21"),
        Read(23, ("g21",)),
        Call(24, "stream", (Arg("r14"),), count=2),
        Take(25, "g24"),
        Take(26, "g24", rest=True),
        Read(27, ("r26",)),
        Account(28),
        Account(29, detached=True),
        Transfer(30, "b28", (Payment(("b29", "b28"), 10, "put"),), "keep"),
        Audit(33),
    )
    trials = Trials(shape)
    try:
        summary, problems = trials.run(Program(shape, steps), [Fault(FaultKind.KILL_NODE, "pause", 4, target=0)])
    finally:
        trials.close()
    assert problems == []
    assert summary.node_deaths == 1
