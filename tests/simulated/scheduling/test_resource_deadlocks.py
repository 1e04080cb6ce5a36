"""Programs that have enough resources in the cluster as a whole must not hang."""

from __future__ import annotations

import time

from support.simulation import id_of, simulated

import ftray
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@simulated(nodes=2, cpus=1)
def test_a_spread_task_leaves_a_node_whose_lent_cpu_an_actor_has_taken(cluster):
    @ftray.remote(scheduling_strategy="SPREAD")
    def run(box):
        return ftray.get(box[0]) if box else ftray.get_runtime_context().get_node_id()

    @ftray.remote(num_cpus=1)
    class Hog:
        def ping(self):
            return True

    gate = ftray.remote(num_cpus=0)(lambda: time.sleep(2) or []).remote()
    late = [run.remote(gate) for _ in range(4)]
    blocked = run.remote([late[-1]])  # It keeps its lease, and lends its CPU.
    time.sleep(0.5)
    (node,) = (x for x in cluster.nodes if x.node.raylet.leases.by_id and any(map(_is_blocked, _cores(cluster, x))))
    hog = Hog.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(node), soft=False)).remote()
    assert ftray.get(hog.ping.remote())
    assert ftray.get(blocked) != id_of(node)


@simulated(nodes=1, cpus=1, driver_cpus=1)
def test_a_task_leaves_the_drivers_node_when_its_lease_there_cannot_be_replaced(cluster):
    here = ftray.get_runtime_context().get_node_id()

    @ftray.remote(num_cpus=1, scheduling_strategy=NodeAffinitySchedulingStrategy(here, soft=False))
    class Hog:
        def ping(self):
            return True

    @ftray.remote(max_calls=1, scheduling_strategy="SPREAD")
    def run(*after):
        time.sleep(0.2)
        ftray.get(ftray.get_actor("hog").ping.remote())  # The actor takes the CPU that this task lends.
        return ftray.get_runtime_context().get_node_id()

    first = run.remote()
    second = run.remote(first)
    time.sleep(0.1)
    hog = Hog.options(name="hog").remote()
    assert ftray.get(first) == here != ftray.get(second)
    ftray.kill(hog)


def _cores(cluster, host):
    return [core for process, core in cluster.world.cluster.cores() if process.machine is host.machine]


def _is_blocked(core):
    return core.execution.cpu.blocked_threads > 0
