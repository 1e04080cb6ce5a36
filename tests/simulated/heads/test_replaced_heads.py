"""A driver rides out a restart of its heads, and gives up within seconds when other heads have taken their place."""

from __future__ import annotations

import signal
import time

import pytest
from support.processes import wait_until
from support.simulation import TIMEOUT_S, simulated

import ftray
from ftray.exceptions import LocalRayletDiedError

pytestmark = pytest.mark.heavy


@ftray.remote(num_cpus=0)
class Actor:
    def answer(self):
        return 42


def stop(heads):
    for head in heads:
        head.expects_exit = True
        head.process.send_signal(signal.SIGINT)
    wait_until(lambda: not any(head.machine.alive() for head in heads), TIMEOUT_S, "the heads end")


def start(heads, **spec):
    for head in heads:
        for name, value in spec.items():
            setattr(head.spec, name, value)
        head.start()
    wait_until(lambda: all(head.running for head in heads), TIMEOUT_S, "the heads run")


def ride_out_a_restart(heads):
    stop(heads)
    call = Actor.remote().answer.remote()
    time.sleep(5)
    start(heads)
    assert ftray.get(call) == 42


@simulated(heads=3, driver_on_head=False)
def test_a_driver_rides_out_a_restart_of_three_heads(cluster):
    ride_out_a_restart(cluster.world.cluster.heads)


@simulated(driver_on_head=False)
def test_a_driver_rides_out_a_restart_of_an_only_head_with_a_directory(cluster):
    ride_out_a_restart(cluster.world.cluster.heads)


@simulated(driver_on_head=False)
def test_a_head_without_its_directory_ends_the_session_and_the_nodes_wait_for_the_right_one(cluster):
    heads = cluster.world.cluster.heads
    status = cluster.world.cluster.home.node.raylet.status
    stop(heads)
    call = Actor.remote().answer.remote()
    start(heads, gcs_dir=None)
    with pytest.raises(LocalRayletDiedError, match="replaced"):
        ftray.get(call, timeout=4)
    assert status.orphaned and not ftray.is_initialized()
    stop(heads)
    start(heads, gcs_dir="/gcs")
    wait_until(lambda: not status.orphaned, TIMEOUT_S, "the node is a member again")
