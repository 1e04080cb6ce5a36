"""When a raylet divides its owners' demand over the nodes."""

from __future__ import annotations

import time

import pytest
from support.aimed_faults import Messages
from support.processes import wait_for_file
from support.simulation import simulated

import ftray

pytestmark = pytest.mark.heavy


@simulated(cpus=1, driver_cpus=1)
def test_a_dispatch_that_changes_nothing_causes_no_division(cluster, tmp_path):
    """A division may cause a dispatch. If each dispatch caused a division too, two `SPREAD` classes could swap their
    nodes for ever, and the raylet would spin."""
    task = ftray.remote(scheduling_strategy="SPREAD")(lambda: wait_for_file(tmp_path / "gate"))
    refs = [task.remote() for _ in range(4)]
    time.sleep(1)  # Virtual time. Afterwards two tasks run, and two wait.

    node = cluster.world.cluster.home.node
    divisions = []
    node.raylet.demand.on_divided.subscribe(lambda: divisions.append(time.monotonic()))
    dispatches = []

    def dispatch_again():
        dispatches.append(time.monotonic())
        if len(dispatches) < 20:
            node.reactor.call_later(1, node.raylet.leases.dispatch_soon)

    node.raylet.dispatcher.on_dispatched.subscribe(dispatch_again)
    # Only the raylet's own thread may start the first dispatch.
    Messages().before("receive", "ToolQuery", lambda process: node.raylet.leases.dispatch_soon())
    cluster.query(cluster.world.cluster.home, "peers")
    time.sleep(0.5)
    assert len(dispatches) >= 20
    assert divisions == []
    (tmp_path / "gate").touch()
    ftray.get(refs)
