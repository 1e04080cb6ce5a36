"""An incarnation of a durable actor that has been fenced, but whose process has not ended yet."""

from __future__ import annotations

import time

import pytest
from support.aimed_faults import fork_server_of, isolation_of
from support.processes import wait_for_file, wait_until
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.features.current_core import get_core
from ftray.features.durable.actor.replicated_state import ReplicatedState
from ftray.sim.kernel.scheduler import running
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from ftray.worker.execution.shutdown import EXIT_SIGNAL

pytestmark = pytest.mark.heavy

STATES = {}
"""The replicated state of each simulated process."""


def remember_states():
    """The simulation has a process of its own, so nothing has to be undone."""
    commit = ReplicatedState.commit

    def remembering_commit(state, *arguments):
        STATES[running.thread.process] = state
        commit(state, *arguments)

    ReplicatedState.commit = remembering_commit


def commit_after_the_fence(folder):
    """Commits as the handler of a message may do, while a critical section defers the exit of the process."""
    process = running.thread.process
    core = get_core()
    process.blocked_signals.add(EXIT_SIGNAL)
    (folder / "started").touch()
    wait_until(lambda: core.execution.state.exit_reason, TIMEOUT_S, "this incarnation is fenced")
    with core.runtime.lock:
        STATES[process].commit(b"", False, (folder / "confirmed").touch)
    (folder / "survived").touch()


@ftray.remote(durable=True, num_cpus=1)
class Counter:
    def __init__(self):
        self.count = 0

    def add(self, old_node=None, folder=None):
        if ftray.get_runtime_context().get_node_id() == old_node:
            commit_after_the_fence(folder)
        self.count += 1
        return self.count


@simulated(nodes=2)
def test_a_commit_after_the_fence_neither_crashes_nor_counts(cluster, tmp_path):
    remember_states()
    first = cluster.nodes[0]
    counter = Counter.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(first), soft=True)).remote()
    call = counter.add.remote(id_of(first), tmp_path)
    wait_for_file(tmp_path / "started")
    isolation = isolation_of(cluster, first)
    isolation.begin()
    assert ftray.get(call) == 1

    fork_server_of(first).freeze()  # The node cannot kill the old process first.
    isolation.heal()
    wait_for_file(tmp_path / "survived")
    time.sleep(0.1)  # This is virtual time, in which the replicas would confirm the commit.
    assert not (tmp_path / "confirmed").exists()
    assert ftray.get(counter.add.remote()) == 2
    fork_server_of(first).thaw()
