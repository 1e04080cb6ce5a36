"""A cluster with one head is given three while a program runs, and then outlives the first."""

from __future__ import annotations

import random
import time

import pytest
from support.processes import wait_until
from support.simulated.committed_state import LIMIT_S, Checked, cycle_power
from support.simulation import simulated

import ftray
from ftray.exceptions import FtrayError
from ftray.experimental import internal_kv
from ftray.raylet.session.spec import NodeSpec
from ftray.sim.cluster import nodes
from ftray.sim.cluster.nodes import MEMORY_BYTES, PORT, TOKEN, Host

pytestmark = pytest.mark.heavy


def endpoint_of(host):
    return f"tcp:{host.machine.address}:{PORT}"


def ask(cluster, what, **arguments):
    """Asks the leader, again and again while there is none, as the commands do."""

    def attempt():
        try:
            leader = cluster.world.cluster.leader()
            return leader and [cluster.query(leader, what, **arguments)]
        except OSError, FtrayError:
            return None

    return wait_until(attempt, LIMIT_S, what)[0]


def resume_as_replicated(head):
    """What `ftray start` does when it finds a Raft journal."""
    if "/gcs/heads.journal" in head.machine.disk.names:
        head.spec.head_endpoint = endpoint_of(head)


def all_vote(status):
    return status["members_committed"] and all(each["voter"] for each in status["members"])


def add_heads(cluster):
    machines = cluster.world.cluster
    first = cluster.world.cluster.heads[0]
    for number in (1, 2):
        spec = NodeSpec(
            num_cpus=0, num_gpus=0, memory=MEMORY_BYTES, object_store_bytes=1 << 20, token=TOKEN, port=PORT,
            gcs_dir="/gcs", heads=[endpoint_of(first)], join=True, cluster_id=ask(cluster, "replicate")["cluster_id"],
            config=first.spec.config,
        )  # fmt: skip
        head = Host(f"head{number}", spec, machines._new_machine)
        spec.head_endpoint = endpoint_of(head)
        machines.heads.append(head)
        head.start()
        wait_until(lambda head=head: head.running, LIMIT_S, "the new head runs")
        ask(cluster, "add", endpoint=spec.head_endpoint)
        wait_until(lambda: all_vote(ask(cluster, "heads")), LIMIT_S, "it votes")
    resume_as_replicated(first)
    for node in cluster.nodes:
        node.spec.address = ",".join(f"{head.machine.address}:{PORT}" for head in machines.heads)
    return machines.heads


@ftray.remote
def write_keys(count):
    for number in range(count):
        assert not internal_kv._internal_kv_put(f"key{number}", b"value", overwrite=False), "it took effect twice"
        time.sleep(0.005)
    return count


def assert_keys(count):
    assert len(internal_kv._internal_kv_list("key")) == count


@simulated(nodes=2, driver_on_head=False, seeds=range(3))
def test_state_and_running_work_outlive_the_first_head(cluster):
    counter = Checked(cluster, lifetime="detached", name="counter")
    writing = write_keys.remote(100)
    wait_until(lambda: internal_kv._internal_kv_exists("key5"), LIMIT_S)
    first = add_heads(cluster)[0]
    first.expects_exit = True
    first.machine.power_off()
    assert ftray.get(writing, timeout=LIMIT_S) == 100
    assert_keys(100)
    assert ftray.get_actor("counter") is not None
    counter.add()
    Checked(cluster).end()
    first.start()
    wait_until(lambda: first.running, LIMIT_S, "the first head is back")
    counter.end()


@pytest.fixture(params=[True, False])
def has_directory(request, monkeypatch):
    """Whether the first head is started with --gcs-dir."""
    if not request.param:
        monkeypatch.setattr(nodes, "NodeSpec", lambda **fields: NodeSpec(**fields | {"gcs_dir": None}))
    return request.param


@simulated(nodes=2, driver_on_head=False)
def test_an_idle_durable_actor_moves_to_the_disks_of_a_majority(cluster, has_directory):
    first = cluster.world.cluster.heads[0]
    counter = Checked(cluster, lifetime="detached")
    assert any(each.on_disk for each in counter.record().members) == has_directory
    heads = add_heads(cluster)
    wait_until(lambda: sum(each.on_disk for each in counter.record().members) == 2, LIMIT_S, "two disks have it")
    if has_directory:
        cycle_power(cluster, heads[1:])
        counter.add()
        first.start()
    else:  # The first head's disk must count, or the loss of another would stop all calls.
        heads[1].machine.power_off()
        counter.add()
        heads[1].start()
    counter.end()


@simulated(nodes=1, driver_on_head=False, seeds=range(8))
def test_a_power_cut_during_the_conversion_loses_no_write(cluster):
    first = cluster.world.cluster.heads[0]
    rng = random.Random(cluster.world.cluster.sim.seed)
    writing = write_keys.remote(40)
    wait_until(lambda: internal_kv._internal_kv_exists("key5"), LIMIT_S)
    names = first.machine.disk
    sim = cluster.world.cluster.sim
    names.fsync_ms = (2.0, 2.0)

    def cut_once_begun():
        if any("draft" in name for name in names.names):
            sim.later(rng.uniform(0.0, 16.0), first.machine.power_off)
        else:
            sim.later(0.1, cut_once_begun)

    sim.later(0.0, cut_once_begun)
    try:
        with cluster.connect(first, timeout_s=1.0) as tool:  # A machine without power does not answer.
            tool.query("replicate")
    except OSError, FtrayError:
        pass
    wait_until(lambda: not first.machine.powered, LIMIT_S)
    resume_as_replicated(first)
    first.start()
    add_heads(cluster)
    assert ftray.get(writing, timeout=LIMIT_S) == 40
    assert_keys(40)
    assert not any("gcs.journal" in name or "draft" in name for name in names.names)


@simulated(nodes=1, driver_on_head=False)
def test_a_head_with_a_full_disk_stays_the_only_one_and_can_be_asked_again(cluster):
    first = cluster.world.cluster.heads[0]
    assert ftray.get(write_keys.remote(3), timeout=LIMIT_S) == 3
    time.sleep(10.0)  # Virtual time, in which the history is written.
    first.machine.disk.full = True
    with pytest.raises(FtrayError, match="could not be prepared for replication"):
        cluster.query(first, "replicate")
    first.machine.disk.full = False
    assert first.node.hosting.host is None
    add_heads(cluster)
    assert_keys(3)
