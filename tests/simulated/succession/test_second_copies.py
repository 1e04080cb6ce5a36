"""A reference that leaves a worker waits for a second copy of its value, and says so if it cannot have one."""

from __future__ import annotations

import time

import pytest
from support.simulation import simulated

import ftray
from ftray.owner.shell.objects.copies import SECOND_COPY_WAIT_MS

LARGE = 200_000
TIMEOUT_S = 60.0


@ftray.remote(num_cpus=0, resources={"far": 1})
class Maker:
    def make(self, delay_s=0.0):
        time.sleep(delay_s)
        return [ftray.put(bytes(LARGE)), ftray.put(bytes(LARGE))]


def warnings_of(cluster):
    return [line for line in cluster.world.sim.log if "has no second copy" in line]


@pytest.mark.parametrize(("outage_s", "warnings"), [(0.5, 0), (SECOND_COPY_WAIT_MS / 1000 + 3, 1)])
@simulated(nodes=0)
def test_a_second_copy_that_is_late_is_reported_once_and_made_later(cluster, outage_s, warnings):
    node = cluster.add_node(0, resources={"far": 1})
    maker = Maker.remote()
    ftray.get(maker.make.remote(), timeout=TIMEOUT_S)
    made = maker.make.remote(0.2)
    time.sleep(0.1)
    network = cluster.world.cluster.network
    directions = [(node.machine, machine) for machine in network.machines.values() if machine is not node.machine]
    network.cut(directions)
    time.sleep(outage_s)
    network.heal(directions)
    refs = ftray.get(made, timeout=TIMEOUT_S)
    assert len(warnings_of(cluster)) == warnings
    time.sleep(10)
    cluster.kill_node(node)
    assert ftray.get(refs, timeout=TIMEOUT_S) == [bytes(LARGE)] * 2


@simulated(nodes=0, driver_cpus=1)
def test_a_single_node_does_not_warn_of_missing_copies(cluster):
    maker = Maker.options(resources={}).remote()
    assert ftray.get(ftray.get(maker.make.remote(), timeout=TIMEOUT_S), timeout=TIMEOUT_S) == [bytes(LARGE)] * 2
    time.sleep(2 * SECOND_COPY_WAIT_MS / 1000)
    assert warnings_of(cluster) == []
