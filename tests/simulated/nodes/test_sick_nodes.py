"""Nodes with a full disk, and nodes that cannot start workers. Sleeps are virtual."""

from __future__ import annotations

import contextlib
import errno
import logging
import signal
import time

import pytest
from support.processes import wait_until
from support.simulation import id_of, simulated

import ftray
from ftray.exceptions import ActorDiedError, TaskUnschedulableError
from ftray.operations.admin.heads import heads_report
from ftray.raylet.workers.pool import GIVE_UP_MS
from ftray.sim.kernel.descriptors import os_error
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

LIMIT_S = 60.0
GIVE_UP_S = GIVE_UP_MS / 1000
NO_WORKERS = "workers do not start"


def here():
    return ftray.get_runtime_context().get_node_id()


@ftray.remote(max_retries=0)
def task(seconds=0.0):
    time.sleep(seconds)
    return here()


@ftray.remote(num_cpus=1)
class Actor:
    def describe(self):
        return here(), ftray.get_runtime_context().was_current_actor_reconstructed


def get(refs):
    return ftray.get(refs, timeout=LIMIT_S)


def on(host, soft):
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(id_of(host), soft=soft)}


def avoided(cluster):
    """The reasons that `ftray status` shows, by node id."""
    rows = cluster.query(cluster.world.cluster.home, "status")["gcs"]["nodes"]
    return {row["node_id"]: row["reason"] for row in rows if row["avoided"]}


def await_avoided(cluster, *hosts):
    def is_shown():
        time.sleep(1)
        return avoided(cluster).keys() == set(map(id_of, hosts))

    wait_until(is_shown, LIMIT_S, "the status")


@contextlib.contextmanager
def full_disk(host):
    host.machine.disk.full = True
    yield "No space left on device"
    host.machine.disk.full = False


def refuse(child):
    raise os_error(errno.EAGAIN)


@contextlib.contextmanager
def no_forks(forking):
    logging.getLogger("ftray.raylet").disabled = True  # Its errors would fail the run.
    forking.fork = refuse
    yield NO_WORKERS
    del forking.fork


@contextlib.contextmanager
def no_children(parent):
    with no_forks(parent) as cause:
        for process in list(parent.children.values()):
            process.send_signal(signal.SIGKILL)
        time.sleep(0.1)  # In this virtual time the raylet learns of it. Otherwise an actor may get a dead worker.
        yield cause


def no_workers(host):
    (server,) = host.process.children.values()
    return no_children(server)


def no_fork_server(host):
    return no_children(host.process)


@pytest.mark.parametrize("fault", [full_disk, no_workers, no_fork_server])
@simulated(nodes=2, settings={"node_avoid_ms": 2_000})
def test_a_sick_node_is_shown_and_avoided_until_it_recovers(cluster, fault):
    sick, healthy = cluster.nodes
    with fault(sick) as cause:
        await_avoided(cluster, sick)
        time.sleep(3)  # A report would have expired.
        assert cause in avoided(cluster)[id_of(sick)]
        assert set(get([task.options(**on(sick, soft=True)).remote(0.1) for _ in range(8)])) == {id_of(healthy)}
        assert get(Actor.options(**on(sick, soft=True)).remote().describe.remote()) == (id_of(healthy), False)
    await_avoided(cluster)
    assert get(task.options(**on(sick, soft=True)).remote()) == id_of(sick)
    assert get(Actor.options(**on(sick, soft=True)).remote().describe.remote()) == (id_of(sick), False)


@simulated(nodes=2)
def test_an_actor_leaves_a_node_that_falls_sick_and_that_is_no_restart(cluster):
    sick, healthy = cluster.nodes
    with no_workers(sick):
        actor = Actor.options(**on(sick, soft=True)).remote()
        assert get(actor.describe.remote()) == (id_of(healthy), False)


@simulated(nodes=2, cpus=1)
def test_work_waits_for_a_busy_healthy_node(cluster):
    sick, healthy = cluster.nodes
    busy = Actor.options(**on(healthy, soft=False)).remote()
    get(busy.describe.remote())
    with no_workers(sick):
        refs = [task.remote(), Actor.remote().describe.remote()]
        assert not ftray.wait(refs, timeout=GIVE_UP_S + 20)[0]
        del busy
        assert get(refs) == [id_of(healthy), (id_of(healthy), False)]


@simulated(nodes=2, cpus=1)
def test_an_actor_returns_to_a_node_that_has_recovered(cluster):
    sick, healthy = cluster.nodes
    busy = Actor.options(**on(healthy, soft=False)).remote()
    get(busy.describe.remote())
    with no_workers(sick):
        call = Actor.remote().describe.remote()
        await_avoided(cluster, sick)
    assert get(call) == (id_of(sick), False)


@simulated(nodes=2)
def test_work_fails_with_the_cause_if_no_node_starts_workers(cluster):
    first, second = cluster.nodes
    with no_workers(first), no_workers(second):
        refs = task.remote(), Actor.remote().describe.remote()
        for ref, kind in zip(refs, (TaskUnschedulableError, ActorDiedError), strict=True):
            with pytest.raises(kind, match=f"on node ({id_of(first)[:12]}|{id_of(second)[:12]}) .*{NO_WORKERS}"):
                get(ref)
    await_avoided(cluster)
    assert get(task.remote())


@simulated(nodes=1, cpus=2)
def test_a_task_waits_for_a_running_worker_on_a_node_that_starts_no_more(cluster):
    (host,) = cluster.nodes
    (server,) = host.process.children.values()
    long = [task.remote(GIVE_UP_S + 15) for _ in range(2)]
    time.sleep(1)
    with no_forks(server):
        more = [task.options(num_cpus=0).remote(GIVE_UP_S + 15) for _ in range(3)]
        assert len(ftray.get(long + more, timeout=5 * LIMIT_S)) == 5


@simulated(heads=3)
def test_a_leader_with_a_full_disk_is_shown_as_sick_and_not_as_a_second_leader(cluster):
    logging.getLogger("ftray.gcs").disabled = logging.getLogger("ftray.gcs.replica").disabled = True
    heads = cluster.world.cluster.heads
    leader = cluster.world.cluster.leader()
    with full_disk(leader):
        assert get(Actor.remote().describe.remote())
        await_avoided(cluster, leader)
        statuses = [cluster.query(head, "heads") for head in heads]
        assert [each["role"] for each in statuses].count("leader") == 1
        report = heads_report({each["endpoint"]: each for each in statuses}, {})
        assert [row["role"] for row in report["heads"] if row["disk_full"]] == ["follower"]
    await_avoided(cluster)
