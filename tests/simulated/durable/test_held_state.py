"""Where a durable actor's state is held: it survives each node, is never stale, and goes when the actor does."""

from __future__ import annotations

import random
import signal
import time

import pytest
from support.processes import wait_until
from support.simulated.committed_state import LIMIT_S, Checked, cycle_power, files_of, power_off
from support.simulation import id_of, simulated

import ftray
from ftray.base import system
from ftray.exceptions import ActorDiedError
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from property_tests.searches.cluster.scenario import Fault

pytestmark = pytest.mark.heavy


def counter_apart(cluster, **options):
    """A counter on the node after the head by id, so that the head, which cannot be killed, is its last choice."""
    ring = sorted(cluster.world.cluster.hosts, key=id_of)
    first = ring[(ring.index(cluster.world.cluster.home) + 1) % len(ring)]
    return Checked(cluster, scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(first), True), **options)


@pytest.mark.parametrize("ballast", [0, 700_000])
@simulated(nodes=3)
def test_the_state_survives_its_worker_its_replica_and_its_node_in_turn(cluster, ballast):
    counter = counter_apart(cluster, ballast=ballast)
    counter.worker().send_signal(signal.SIGKILL)
    counter.add()
    host = counter.host()
    if (replica := counter.other_replica()) in cluster.nodes:
        cluster.kill_node(replica)
        counter.await_replicas()  # without a call
    cluster.kill_node(host)
    counter.add()


@simulated(nodes=3, stable=True)
def test_the_worker_may_die_while_the_other_replica_is_down(cluster):
    counter = counter_apart(cluster)
    worker = counter.worker()
    power_off(cluster, counter.other_replica())
    worker.send_signal(signal.SIGKILL)
    counter.add()


@simulated(nodes=0, driver_cpus=1)
def test_the_state_of_a_single_node_spreads_to_one_that_joins(cluster):
    counter = Checked(cluster)
    counter.worker().send_signal(signal.SIGKILL)
    counter.add()
    node = cluster.add_node(0)
    counter.add()
    assert node in counter.replicas()
    cluster.kill_node(node)
    counter.add()


@simulated(nodes=3, stable=True)
def test_an_actor_dies_with_the_reason_when_all_copies_are_lost(cluster):
    counter = counter_apart(cluster)
    replicas = counter.replicas()
    for host in replicas:
        power_off(cluster, host)
    with pytest.raises(ActorDiedError, match="all its copies were lost") as caught:
        counter.add()
    assert all(id_of(host)[:6] in str(caught.value) for host in replicas)


@simulated(nodes=4, stable=True)
def test_a_copy_that_was_replaced_is_never_loaded(cluster):
    counter = counter_apart(cluster)
    stale = counter.other_replica()
    for process in stale.machine.alive():
        process.freeze()
    counter.add()
    assert stale not in counter.replicas() and stale.node.features.state_replica.copies
    for host in counter.replicas():
        power_off(cluster, host)
    for process in stale.machine.alive():
        process.thaw()
    with pytest.raises(ActorDiedError, match="all its copies were lost"):
        counter.add()


@simulated(nodes=3)
def test_a_cut_off_actor_is_replaced_long_before_its_node_is_dead_and_is_fenced(cluster):
    counter = Checked(cluster)
    host = counter.host()
    worker = counter.worker()
    began_s = time.monotonic()
    cluster.world.inject(Fault("outage", target=cluster.nodes.index(host), duration_ms=5_000))
    counter.add()
    assert time.monotonic() - began_s < 2.0 and counter.host() is not host
    wait_until(lambda: not worker.alive, 10.0, "the old incarnation exits")
    counter.add()
    replica = host.node.features.state_replica
    wait_until(lambda: host in counter.replicas() or not replica.copies, 10.0, "its copy is dropped")


@ftray.remote(num_cpus=0)
def keep_adding(actor, calls):
    counts = []
    for _ in range(calls):
        counts.append(ftray.get(actor.add.remote()))
        time.sleep(0.1)
    return counts


@simulated(nodes=3)
def test_an_old_incarnation_that_still_reaches_its_replicas_answers_no_call(cluster):
    counter = counter_apart(cluster)
    host = counter.host()
    head = cluster.world.cluster.home
    beside = keep_adding.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(host), False), max_retries=0)
    theirs = beside.remote(counter.actor, 30)
    time.sleep(0.5)
    directions = [(host.machine, head.machine), (head.machine, host.machine)]
    cluster.world.cluster.network.cut(directions)
    ours = ftray.get([counter.actor.add.remote() for _ in range(5)], timeout=3.0)
    time.sleep(1.0)
    cluster.world.cluster.network.heal(directions)
    assert sorted(ours + ftray.get(theirs, timeout=LIMIT_S)) == list(range(counter.count + 1, counter.count + 36))


@simulated(nodes=3, stable=True)
def test_both_replicas_may_drain_at_once(cluster):
    counter = counter_apart(cluster, ballast=300_000)
    replicas = counter.replicas()
    for host in replicas:
        cluster.begin_drain(host)
    for host in replicas:
        assert cluster.wait_for_exit(host) == 0 and host.node.raylet.drain.progress.lost == {}
    counter.add()


@simulated(nodes=3)
def test_the_replicas_repair_the_state_of_an_actor_that_waits_for_a_node(cluster):
    cluster.add_node(1, {"place": 1})
    counter = Checked(cluster, resources={"place": 1})
    cluster.kill_node(counter.host())
    for remove in (cluster.kill_node, cluster.drain):
        counter.await_replicas()
        remove(next(each for each in counter.replicas() if each in cluster.nodes))
    cluster.add_node(1, {"place": 1})
    counter.add()


@simulated(nodes=2, settings={"held_state_bytes_max": 500_000})
def test_a_full_replica_is_passed_over(cluster):
    counters = [Checked(cluster, ballast=200_000) for _ in range(3)]
    for counter in counters:
        counter.add()
    assert all(0 < host.node.features.state_replica.room.size_bytes <= 500_000 for host in cluster.world.cluster.hosts)


@pytest.mark.slow
@simulated(nodes=2, driver_on_head=False)
def test_a_detached_actor_survives_power_cuts_during_calls(cluster):
    counter = Checked(cluster, lifetime="detached", name="counter")
    for delay_s in (0.0, 0.001, 0.003):
        counts = [counter.actor.add.remote() for _ in range(20)]
        time.sleep(delay_s)
        cycle_power(cluster, cluster.world.cluster.heads)
        counter.count += 20
        assert ftray.get(counts, timeout=LIMIT_S)[-1] == counter.count
    counter.end()


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
@simulated(nodes=1, driver_on_head=False)
def test_a_detached_actor_survives_an_orderly_stop(cluster, signum):
    counter, (head,) = Checked(cluster, lifetime="detached", name="counter"), cluster.world.cluster.heads
    cluster.stop_node(cluster.nodes[0], signum)
    time.sleep(3.0)  # longer than an actor waits that no node has ever fitted
    head.expects_exit = True
    head.process.send_signal(signum)
    wait_until(lambda: not head.machine.alive(), LIMIT_S, "the head stops")
    head.start()
    time.sleep(3.0)
    cluster.add_node()
    counter.add()
    counter.end()


@pytest.mark.slow
@pytest.mark.parametrize("damaged", [0, 1])
@simulated(nodes=2, heads=3, driver_on_head=False)
def test_one_of_three_heads_may_lose_its_file(cluster, damaged):
    counter = Checked(cluster, lifetime="detached", name="counter")
    heads = cluster.world.cluster.heads
    files = [file for head in heads for file in files_of(head)]
    assert len(files) == 2
    cycle_power(cluster, heads, files[damaged].data.clear)
    counter.add()
    counter.end()


@pytest.mark.slow
@simulated(nodes=2, heads=3, driver_on_head=False)
def test_the_file_of_a_head_that_was_down_is_not_used(cluster):
    counter = Checked(cluster, lifetime="detached", name="counter")
    heads = cluster.world.cluster.heads
    stale = next(each for each in heads if files_of(each))
    stale.machine.power_off()
    counter.add()
    cycle_power(cluster, heads, lambda: [files_of(each)[0].data.clear() for each in heads if each is not stale])
    with pytest.raises(ActorDiedError, match="all its copies were lost"):
        counter.add()
    counter.end()


@simulated(nodes=2, driver_on_head=False)
def test_a_damaged_file_gives_an_error_and_no_earlier_state(cluster):
    counter, (head,) = Checked(cluster, lifetime="detached", name="counter"), cluster.world.cluster.heads
    counter.add(1)
    (file,) = files_of(head)
    file.sync(len(file.undo))
    file.data[-3] ^= 1
    cycle_power(cluster, [head])
    with pytest.raises(ActorDiedError, match=r"/gcs/actors/\w+\.state is damaged"):
        counter.add()
    counter.end()


@simulated(nodes=2)
def test_calls_wait_while_the_disk_is_full_and_the_file_stays_small(cluster):
    counter, (head,) = Checked(cluster, 100_000, lifetime="detached", name="counter"), cluster.world.cluster.heads
    time.sleep(2.0)  # The head has journaled all that it had to.
    head.machine.disk.full = True
    count = counter.actor.add.remote()
    assert ftray.wait([count], timeout=3.0)[0] == []
    head.machine.disk.full = False
    counter.count += 1
    for _ in range(30):
        counter.add(1)
    (file,) = files_of(head)
    assert len(file.data) < 1_600_000
    counter.end()


def survive_random_faults(cluster, ballasts=(0, 150_000), **options):
    """Crashes come one at a time, once the copies are repaired. All other faults overlap them and each other."""
    rng = random.Random(system.urandom(8))
    counter = Checked(cluster, rng.choice(ballasts), checkpoint_every=rng.choice((None, 5)), **options)
    for _ in range(6):
        counts = [counter.actor.add.remote() for _ in range(10)]
        time.sleep(rng.choice((0.0, 0.001, 0.3)))
        kind = rng.choice(("kill_node", "power_loss", "kill_worker", "kill_head", "drain", "sigterm"))
        for each in (kind, rng.choice(("outage", "partition", "freeze_node", "freeze_worker", "latency"))):
            duration_ms = rng.choice((10, 1_500, 3_000))
            cluster.world.inject(
                Fault(each, target=rng.randrange(4), other=4 + 6 * rng.randrange(9), duration_ms=duration_ms)
            )
            time.sleep(rng.choice((0.0, 0.002, 0.05)))
        assert ftray.get(counts, timeout=LIMIT_S) == list(range(counter.count + 1, counter.count + 11))
        counter.count += 10
        wait_until(lambda: not cluster.world.injector.active, LIMIT_S, "the faults end")
        counter.add()
    counter.end()


@pytest.mark.slow
@simulated(nodes=4, seeds=range(2))
def test_the_state_survives_random_faults(cluster):
    survive_random_faults(cluster)


@pytest.mark.slow
@simulated(nodes=3, heads=3, driver_on_head=False, seeds=range(2))
def test_the_state_of_a_detached_actor_survives_random_faults(cluster):
    survive_random_faults(cluster, lifetime="detached", name="counter")


@pytest.mark.slow
@simulated(nodes=3, heads=3, driver_on_head=False, settings={"held_state_memory_bytes": 340_000})
def test_a_state_that_just_fits_survives_random_faults(cluster):
    survive_random_faults(cluster, (150_000,), lifetime="detached", name="counter")
