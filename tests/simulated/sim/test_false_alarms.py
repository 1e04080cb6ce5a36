"""Correct runs that the simulator's own checks could mistake for failures."""

from __future__ import annotations

import re

import pytest
from support.processes import wait_until
from support.simulation import TIMEOUT_S, simulated

import ftray
from chaos.programs import Probe, Program, Shape, run_program
from chaos.programs.steps import Actor, Arg, Call, Pause, Read, Wait, Where
from ftray.chaos.faults import Fault, FaultKind
from ftray.features.succession.worker.ownership_transfer import OwnershipTransfer
from property_tests.searches.cluster import invariants
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import run_scenario
from property_tests.searches.cluster.scenario import Scenario

pytestmark = pytest.mark.heavy

LARGE = 300_000


@simulated(nodes=2)
def test_a_program_that_ends_early_breaks_its_reference_cycles(cluster):
    """The actor keeps the result of a task whose lineage holds the actor's handle. The harness checks for leaks."""

    def fail(step):
        raise RuntimeError("the program ends early")

    steps = (
        Actor(1, restarts=-1, retries=-1, durable=True),
        Call(2, "caller", sizes=(LARGE,), handle="a1", count=1),
        Call(4, "pass_box", args=(Arg("r2", nested=True),), actor="a1"),
        Wait(5, ("r2", "r4"), count=2),
        Pause(6),
    )
    probe = Probe(fail)
    run_program(Program(Shape(durable=True), steps), probe)
    assert [(outcome.step, outcome.aborted) for outcome in probe.outcomes] == [(6, True)]


@simulated()
def test_the_audit_of_tasks_accepts_the_queued_calls_of_an_exiting_process(cluster):
    @ftray.remote(num_cpus=0)
    class Caller:
        def call(self, callee):
            self.callee = callee
            callee.call.remote(None)
            return [ftray.put("This value needs a successor.")]

    audits = []
    hand_over = OwnershipTransfer.hand_over

    def audit_before_the_exit(*arguments):
        hand_over(*arguments)
        audits.append(list(invariants.inconsistent_tables(cluster.world.cluster)))

    OwnershipTransfer.hand_over = audit_before_the_exit  # The simulation has a process of its own.
    never_starts = Caller.options(resources={"missing": 1}).remote()
    caller = Caller.remote()
    borrowed = ftray.get(caller.call.remote(never_starts))
    caller.__ray_terminate__.remote()
    wait_until(lambda: audits, TIMEOUT_S, "the caller exits")
    assert audits == [[]]
    del borrowed
    ftray.kill(never_starts)


def test_a_rerun_may_start_without_the_progress_of_one_that_was_abandoned():
    """The first rerun saves its progress, and is abandoned when the node with the result comes back."""
    steps = (
        Call(1, sizes=(LARGE,), saves=3, save_ms=1_500),
        Wait(2, ("r1",)),
        Pause(3),
        Call(4, args=(Arg("r1"),), where=Where("remote")),
        Read(5, ("r4",)),
        Pause(6),
        Read(7, ("r1",)),
    )
    faults = (
        Fault(FaultKind.OUTAGE, after="pause", step=3, duration_ms=3_500),
        Fault(FaultKind.KILL_NODES, after="pause", step=6),
    )
    logs = []
    for seed in range(4):  # In some schedules the driver's node relays the result and keeps a copy, so none is lost.
        scenario = Scenario(seed=seed, layout=Layout(), faults=faults, program=Program(Shape(nodes=2), steps))
        report = run_scenario(scenario)
        assert report.ok, report.message
        logs.append("\n".join(report.log))
    assert all("attempt 1 (counts): saved" in log for log in logs)
    assert any(re.search(r"attempt 2 \(counts\): loaded $", log, re.MULTILINE) for log in logs), "no second rerun"
