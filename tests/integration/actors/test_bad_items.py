"""A call that crashes its actor and a task that kills its node fail alone, with real processes."""

from __future__ import annotations

import os
import signal
import time

import pytest

import ftray
from ftray.cluster_utils import Cluster
from ftray.exceptions import ActorUnavailableError, WorkerCrashedError


def test_calls_that_crash_their_actor_fail_alone(tmp_path):
    @ftray.remote(max_restarts=-1, max_task_retries=1)
    class Divider:
        def invert(self, number):
            if not number:
                with (tmp_path / "crashes").open("a") as file:
                    file.write("x")
                os._exit(1)
            return 1 / number

    with ftray.init(num_cpus=1):
        divider = Divider.remote()
        numbers = [index % 40 for index in range(1, 100)]
        for number, ref in [(number, divider.invert.remote(number)) for number in numbers]:
            if number:
                assert ftray.get(ref, timeout=30) == 1 / number
            else:
                with pytest.raises(ActorUnavailableError):
                    ftray.get(ref, timeout=30)
    assert (tmp_path / "crashes").read_text() == "xxxx", "each of the two has had its own retry"


@pytest.mark.slow
def test_a_task_that_kills_its_nodes_leaves_the_rest(monkeypatch):
    monkeypatch.setenv("FTRAY_FATAL_NODE_LOSSES", "2")

    @ftray.remote
    def kill_node(pids):
        os.kill(pids[ftray.get_runtime_context().get_node_id()], signal.SIGKILL)
        time.sleep(60)

    with Cluster(initialize_head=True, head_node_args={"num_cpus": 0}) as cluster:
        nodes = [cluster.add_node(num_cpus=1) for _ in range(4)]
        cluster.connect()
        with pytest.raises(WorkerCrashedError, match="appears to kill the node that runs it"):
            ftray.get(kill_node.remote({node.node_id: node.process.pid for node in nodes}), timeout=40)
        assert ftray.get(ftray.remote(abs).remote(-1), timeout=10) == 1
