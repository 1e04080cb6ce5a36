"""Work that kills its nodes fails after a few of them, and work that only loses nodes goes on."""

from __future__ import annotations

import signal
import time

import pytest
from support.simulation import id_of, simulated

import ftray
from ftray.base.wire.domains import MARKET_LABEL, SPOT
from ftray.exceptions import ActorDiedError, ActorUnavailableError, WorkerCrashedError

pytestmark = pytest.mark.heavy

FATAL = "appears to kill the node that runs it"
THREE_LOSSES = {"fatal_node_losses": 3}
"""Settings for tests that do not depend on the default of five. Each node that starts costs CPU time."""


def kill_own_node(folder):
    """`serve` carries it out."""
    time.sleep(0.3)
    (folder / ftray.get_runtime_context().get_node_id()).touch()
    time.sleep(600)


def serve(cluster, folder, refs, replacement_cpus=0, is_silent=False):
    """Kills the nodes that ask for it until the results are ready, and returns their number."""
    killed = []
    deadline_s = time.monotonic() + 120
    while ftray.wait(refs, num_returns=len(refs), timeout=0.1)[1]:
        assert time.monotonic() < deadline_s, f"{len(killed)} nodes are dead"
        for host in [each for each in cluster.nodes if (folder / id_of(each)).exists() and each not in killed]:
            killed.append(host)
            if is_silent:
                host.process.send_signal(signal.SIGSTOP)
            else:
                cluster.kill_node(host)
            if replacement_cpus:
                cluster.add_node(replacement_cpus)
    for host in killed if is_silent else ():
        cluster.kill_node(host)
    return len(killed)


@pytest.mark.parametrize("is_silent", [False, True])
@simulated(nodes=2, cpus=1)
def test_a_fatal_task_fails_after_five_nodes(cluster, tmp_path, is_silent):
    ref = ftray.remote(kill_own_node).remote(tmp_path)
    assert serve(cluster, tmp_path, [ref], 1, is_silent) == 5
    with pytest.raises(WorkerCrashedError, match=f"kill_own_node.* {FATAL}.* 5 nodes"):
        ftray.get(ref)


@simulated(nodes=13, cpus=1)
def test_two_fatal_tasks_do_not_excuse_each_other(cluster, tmp_path):
    refs = [ftray.remote(kill_own_node).remote(tmp_path) for _ in range(2)]
    assert serve(cluster, tmp_path, refs) <= 12
    for ref in refs:
        with pytest.raises(WorkerCrashedError, match=FATAL):
            ftray.get(ref)


@simulated(cpus=4)
def test_the_tasks_that_were_beside_it_on_each_node_succeed(cluster, tmp_path):
    innocent = ftray.remote(lambda: time.sleep(3))
    here = {"ftray.io/node-id": ftray.get_runtime_context().get_node_id()}
    other_owner = ftray.remote(num_cpus=0, label_selector=here)(lambda: ftray.get(innocent.remote()))
    refs = [innocent.remote(), other_owner.remote(), innocent.remote()]
    fatal = ftray.remote(kill_own_node).remote(tmp_path)
    assert serve(cluster, tmp_path, [*refs, fatal], 4) == 5
    assert ftray.get(refs) == [None] * 3
    with pytest.raises(WorkerCrashedError, match=FATAL):
        ftray.get(fatal)


@pytest.mark.parametrize("reason", ["spot", "progress", "max_retries"])
@simulated(nodes=0, settings=THREE_LOSSES)
def test_a_task_survives_many_losses(cluster, tmp_path, reason):
    cluster.labels = {MARKET_LABEL: SPOT} if reason == "spot" else {}
    cluster.add_node(1)

    @ftray.remote(max_retries=5 if reason == "max_retries" else None)
    def train():
        if reason == "progress":
            ftray.save_progress(ftray.load_progress(0) + 1)
        if len(list(tmp_path.iterdir())) < 5:
            kill_own_node(tmp_path)

    ref = train.remote()
    assert serve(cluster, tmp_path, [ref], 1) == 5
    assert ftray.get(ref) is None


@simulated(cpus=1, settings=THREE_LOSSES)
def test_saving_the_same_progress_again_is_no_excuse(cluster, tmp_path):
    ref = ftray.remote(lambda: (ftray.save_progress(3), kill_own_node(tmp_path))).remote()
    assert serve(cluster, tmp_path, [ref], 1) == 4
    with pytest.raises(WorkerCrashedError, match=FATAL):
        ftray.get(ref)


@pytest.mark.parametrize("cpus", [1, 2])
@simulated(nodes=0)
def test_a_parent_does_not_repeat_its_fatal_child(cluster, tmp_path, cpus):
    for _ in range(8):
        cluster.add_node(cpus)
    child = ftray.remote(kill_own_node)
    ref = ftray.remote(retry_exceptions=True)(lambda: ftray.get(child.remote(tmp_path))).remote()
    assert 5 <= serve(cluster, tmp_path, [ref]) < 8  # A parent that dies with its child counts from zero again.
    with pytest.raises(WorkerCrashedError, match=FATAL):
        ftray.get(ref)


@simulated(cpus=1, settings=THREE_LOSSES)
def test_a_fatal_reconstruction_fails(cluster, tmp_path):
    ref = ftray.remote(lambda: kill_own_node(tmp_path) if (tmp_path / "again").exists() else bytes(1 << 20)).remote()
    ftray.wait([ref], fetch_local=False)
    (tmp_path / "again").touch()
    cluster.kill_node(cluster.nodes[0])
    cluster.add_node(1)
    assert serve(cluster, tmp_path, [ftray.remote(len).remote(ref)], 1) == 3
    for _ in range(2):
        with pytest.raises(WorkerCrashedError, match=FATAL):
            ftray.get(ref, timeout=1)


@ftray.remote(num_cpus=1)
class Model:
    def __init__(self, folder=None, seconds=0):
        time.sleep(seconds)
        self.run(folder)

    def run(self, folder=None):
        if folder is not None:
            kill_own_node(folder)


@simulated(cpus=2, settings=THREE_LOSSES)
def test_a_fatal_constructor_fails_alone(cluster, tmp_path):
    innocent = Model.remote(seconds=10)
    fatal = Model.remote(tmp_path)
    refs = [innocent.run.remote(), fatal.run.remote()]
    assert serve(cluster, tmp_path, refs, 2) == 3
    assert ftray.get(refs[0]) is None
    with pytest.raises(ActorDiedError, match=f"constructor of Model {FATAL}"):
        ftray.get(refs[1])


@pytest.mark.parametrize(
    ("options", "nodes"), [({"max_restarts": -1, "max_task_retries": 1}, 6), ({"durable": True}, 5)]
)
@simulated(cpus=1)
def test_a_fatal_call_fails_alone(cluster, tmp_path, options, nodes):
    """From the fifth node on, each loss counts against a limit."""
    model = Model.options(**options).remote()
    refs = [model.run.remote(tmp_path if index == 2 else None) for index in range(5)]
    assert serve(cluster, tmp_path, refs, 1) == nodes
    with pytest.raises((ActorUnavailableError, WorkerCrashedError)):
        ftray.get(refs.pop(2))
    assert ftray.get(refs) == [None] * 4
