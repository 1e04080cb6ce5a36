"""The loss of a node costs a pool no result, whatever its workers were doing."""

from __future__ import annotations

import signal
import time

import pytest
from support.aimed_faults import isolation_of
from support.simulation import QUICK_DEATHS, simulated

from chaos.programs import Program, Shape
from chaos.programs.steps import Survey
from ftray.base import system
from ftray.chaos.faults import Fault, FaultKind
from ftray.util.multiprocessing import Pool
from property_tests.searches.cluster.layout import Layout
from property_tests.searches.cluster.runner import run_scenario
from property_tests.searches.cluster.scenario import Scenario

pytestmark = pytest.mark.heavy

LATENCY_MS = 5.0


def run_with_node_loss(step, delay_ms):
    fault = Fault(FaultKind.KILL_NODE, "run", step.id, delay_ms, duration_ms=100.0)
    program = Program(Shape(nodes=1, driver_cpus=0, scarce=""), (step,))
    return run_scenario(Scenario(seed=0, layout=Layout(latency_ms=LATENCY_MS), faults=(fault,), program=program))


@pytest.mark.parametrize("interface", ["imap", "apply", "apply_async"])
def test_a_batch_runs_again_if_its_result_is_lost_before_it_is_fetched(interface):
    report = run_with_node_loss(Survey(1, odd=1, padding=500_000, interface=interface), LATENCY_MS)
    assert report.ok, report.message


def test_many_workers_that_die_together_in_their_initializers_are_replaced():
    report = run_with_node_loss(Survey(1, workers=8, prepares=True), 100.0)
    assert report.ok, report.message


def pid_after(delay_s):
    time.sleep(delay_s)
    return system.getpid()


@pytest.mark.parametrize("fault", ["workers", "node", "silence"])
@simulated(nodes=1, cpus=8, settings=QUICK_DEATHS)
def test_workers_that_die_while_they_are_idle_fail_no_call(cluster, fault):
    (node,) = cluster.nodes
    with Pool(8) as pool:
        pids = set(pool.map(pid_after, [1.0] * 8, 1))
        assert len(pids) == 8
        cluster.add_node(8)
        if fault == "workers":
            for pid in pids:
                node.machine.processes[pid].send_signal(signal.SIGKILL)
            time.sleep(1)  # Virtual time, in which the pool has nothing to do.
        elif fault == "node":
            cluster.kill_node(node)
        else:
            isolation_of(cluster, node).begin()
        assert pool.apply(abs, (-1,)) == 1
        if fault == "silence":
            cluster.kill_node(node)
