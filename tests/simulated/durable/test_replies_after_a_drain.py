"""A durable actor's reply that is committed after a drain has sent its callers to the next incarnation."""

from __future__ import annotations

import pytest
from support.processes import wait_for_file, wait_until
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.features.current_core import get_core
from ftray.sim.kernel.scheduler import running
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from ftray.worker.execution.shutdown import EXIT_SIGNAL

pytestmark = pytest.mark.heavy


def wait_until_the_calls_are_returned(started):
    running.thread.process.blocked_signals.add(EXIT_SIGNAL)  # The call ends before the drain interrupts it.
    started.touch()
    wait_until(lambda: get_core().execution.state.calls_returned, TIMEOUT_S, "the drain returns the calls")


@ftray.remote(durable=True, num_cpus=1)
class Maker:
    def make(self, started):
        box = [ftray.put("value")]
        if not started.exists():
            wait_until_the_calls_are_returned(started)
        return box


@simulated(nodes=2)
def test_the_references_in_a_reply_that_nobody_reads_are_released(cluster, tmp_path):
    """The harness checks for leaks."""
    first = cluster.nodes[0]
    maker = Maker.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(first), soft=True)).remote()
    call = maker.make.remote(tmp_path / "started")
    wait_for_file(tmp_path / "started")
    cluster.begin_drain(first, deadline_s=0.0)
    assert ftray.get(ftray.get(call)) == ["value"]
    cluster.wait_for_exit(first)
