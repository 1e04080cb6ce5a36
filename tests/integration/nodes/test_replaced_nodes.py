"""Nodes that die, are replaced, are broken or are full: retry budgets, waiting work, and what the user is told."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

import pytest
from support.processes import wait_for_file, wait_until

import ftray
from ftray.cluster_utils import Cluster
from ftray.exceptions import GetTimeoutError, OutOfDiskError, TaskUnschedulableError, WorkerCrashedError

pytestmark = pytest.mark.slow
LIMIT_S = 30.0
SPOT = {"resources": {"spot": 1}}


@pytest.fixture
def cluster():
    with Cluster(heads=1, nodes=1) as made:
        made.connect()
        yield made


def cli(cluster, *words):
    command = [sys.executable, "-m", "ftray.cli", *words]
    environ = os.environ | cluster.environ
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=True).stdout


def get(refs):
    return ftray.get(refs, timeout=LIMIT_S)


def here():
    return ftray.get_runtime_context().get_node_id()


def test_work_waits_with_a_reason_until_the_node_is_replaced(cluster, caplog):
    @ftray.remote(max_restarts=1, max_task_retries=1, **SPOT)
    class Service:
        def where(self):
            return here()

    node = cluster.add_node(resources={"spot": 2})
    service = Service.remote()
    get(service.where.remote())
    cluster.remove_node(node, allow_graceful=False)
    cluster.kill_head(0)
    cluster.restart_head(0)
    refs = [service.where.remote(), ftray.remote(num_cpus=0, **SPOT)(here).remote()]
    reason = "waits for a node with 1 spot to join"
    wait_until(lambda: caplog.text.count(reason) == 2, LIMIT_S, "a warning for the actor, and one for the task")
    with pytest.raises(TaskUnschedulableError, match="infeasible_timeout_ms"):
        get(ftray.remote(resources={"spot": 3})(here).remote())
    for ref in refs:
        with pytest.raises(GetTimeoutError, match=reason):
            ftray.get(ref, timeout=0)
    status = json.loads(cli(cluster, "status", "--json"))
    (actor,), (task,) = status["gcs"]["waiting_actors"], status["waiting_tasks"]
    assert reason in actor["reason"] and reason in task["reason"]
    assert reason in cli(cluster, "list", "actors", "--json")
    replacement = cluster.add_node(resources={"spot": 2})
    assert get(refs) == [replacement.node_id] * 2


def test_lost_nodes_spend_an_explicit_limit_but_not_the_default_one(cluster, tmp_path):
    @ftray.remote(num_cpus=0, **SPOT)
    def long(name):
        run = len(list(tmp_path.glob(f"{name}*")))
        (tmp_path / f"{name}{run}").touch()
        if run < 4:
            signal.pause()
        return run

    node = cluster.add_node(resources={"spot": 3})
    refs = {str(limit): long.options(max_retries=limit).remote(f"{limit}-") for limit in (None, 3, 4)}
    for run in range(4):
        for name in refs:
            wait_for_file(tmp_path / f"{name}-{run}")
        cluster.remove_node(node, allow_graceful=False)
        node = cluster.add_node(resources={"spot": 3})
    assert get([refs["None"], refs["4"]]) == [4, 4]
    with pytest.raises(WorkerCrashedError):
        get(refs["3"])


def test_one_death_costs_a_shared_input_one_retry_and_gives_one_warning(cluster, caplog):
    node = cluster.add_node(**SPOT)
    step = ftray.remote(max_retries=1, **SPOT)(lambda *inputs: bytes(200_000))
    shared = step.remote(step.remote())
    refs = [step.remote(step.remote(shared)) for _ in range(10)]
    del shared
    ftray.wait(refs, num_returns=len(refs), fetch_local=False)
    cluster.add_node(**SPOT)
    cluster.remove_node(node, allow_graceful=False)
    assert [len(get(ref)) for ref in refs] == [200_000] * len(refs)
    (warning,) = caplog.messages
    assert f"node {node.node_id[:12]} was lost" in warning and "10 stored objects" in warning


@pytest.mark.parametrize("crash", [False, True])
def test_retries_leave_a_broken_node_which_is_then_shown_as_avoided(cluster, crash):
    @ftray.remote(retry_exceptions=True)
    def convert(broken):
        if here() == broken:
            os._exit(1) if crash else os.stat("/missing/mount")
        return here()

    healthy = cluster.add_node().node_id
    assert set(get([convert.remote(here()) for _ in range(60)])) == {healthy}

    def is_shown():
        assert {get(convert.remote(here())) for _ in range(5)} == {healthy}
        return f"node {here()[:12]} is avoided" in cli(cluster, "status")

    wait_until(is_shown, LIMIT_S, "the status of the broken node")
    assert get(ftray.remote(here).remote()) == healthy


def test_a_full_node_leaves_results_and_arguments_to_the_others():
    config = {"spill_bytes_max": 1, "store_room_wait_ms": 100, "node_avoid_ms": 0}
    with Cluster(heads=1, nodes=1, config=config, node_args={"object_store_memory": 20 << 20}) as cluster:
        cluster.connect()
        cluster.add_node(object_store_memory=100 << 20)
        make = ftray.remote(lambda size: bytes(size))
        large = make.remote(30 << 20)
        assert get(ftray.remote(lambda refs: len(get(refs[0]))).remote([large])) == 30 << 20
        with pytest.raises(OutOfDiskError):
            get(make.remote(101 << 20))
