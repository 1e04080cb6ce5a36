"""An executor's calls are placed as tasks with the same options are."""

from __future__ import annotations

import time

import pytest
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.exceptions import TaskPlacementGroupRemoved
from ftray.util.executor import FtrayExecutor
from ftray.util.placement_group import placement_group, remove_placement_group
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

pytestmark = pytest.mark.heavy


def node_here():
    return ftray.get_runtime_context().get_node_id()


@simulated(nodes=0)
def test_calls_follow_labels_and_affinity(cluster):
    for host in [cluster.add_node(1, labels={"zone": zone}) for zone in "ab"]:
        affinity = NodeAffinitySchedulingStrategy(id_of(host), soft=False)
        for options in ({"label_selector": host.spec.labels}, {"scheduling_strategy": affinity}):
            with FtrayExecutor(**options) as executor:
                assert executor.submit(node_here).result(TIMEOUT_S) == id_of(host)


@simulated(nodes=1)
def test_calls_wait_for_their_placement_group_and_fail_with_it(cluster):
    group = placement_group([{"CPU": 1, "late": 1}])
    with FtrayExecutor(scheduling_strategy=PlacementGroupSchedulingStrategy(group)) as executor:
        first = executor.submit(node_here)
        second = executor.submit(time.sleep, 100)
        time.sleep(10)
        host = cluster.add_node(1, {"late": 1})
        assert first.result(TIMEOUT_S) == id_of(host)
        remove_placement_group(group)
        assert isinstance(second.exception(TIMEOUT_S), TaskPlacementGroupRemoved)
