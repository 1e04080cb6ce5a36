"""A restarted head continues the incidents that its predecessor has recorded."""

from __future__ import annotations

import pytest
from support.aimed_faults import Partition
from support.processes import wait_until
from support.simulation import TIMEOUT_S, simulated

from property_tests.searches.cluster.history_check import untruths
from property_tests.searches.cluster.scenario import Fault

pytestmark = pytest.mark.heavy


@simulated(driver_on_head=False)
def test_a_node_that_was_suspect_before_the_restart_ends_its_incident_with_a_heartbeat(cluster):
    def open_incidents():
        return [text for text in untruths(cluster.world.cluster, driver_lost=False) if "incident does not end" in text]

    heartbeats = Partition(cluster, cluster.nodes, cluster.world.cluster.heads)
    heartbeats.begin()
    wait_until(open_incidents, TIMEOUT_S, "the suspicion is stored")
    cluster.world.inject(Fault("kill_head"))
    wait_until(cluster.world.cluster.leader, TIMEOUT_S, "the head is back")
    assert open_incidents()
    heartbeats.heal()
    wait_until(lambda: not open_incidents(), 5, "the incident ends")
