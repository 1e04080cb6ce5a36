"""An exiting owner tells its successor where all its borrowers are. Otherwise the successor could not learn of their
deaths, and would keep their objects for ever. The harness checks for leaks."""

from __future__ import annotations

import pytest
from support.aimed_faults import Messages, time_out_connections
from support.processes import wait_until
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.base import system
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.heavy


@ftray.remote(num_cpus=0)
class Actor:
    def pid(self):
        return system.getpid()

    def put(self):
        return [ftray.put("value")]

    def borrow_from(self, owner):
        self.borrowed = ftray.get(owner.put.remote())
        ftray.get(self.borrowed)


def actor_on(host):
    """Returns a new actor and its process."""
    actor = Actor.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(host), soft=False)).remote()
    return actor, host.machine.processes[ftray.get(actor.pid.remote())]


def exit_and_wait_for_successor(owner, host):
    owner.__ray_terminate__.remote()
    wait_until(host.node.features.succession.owners.serving, TIMEOUT_S, "the successor is ready")


def wait_until_successor_has_exited(host):
    wait_until(lambda: not host.node.features.succession.owners.serving(), TIMEOUT_S, "the successor exits")


@simulated(nodes=2)
def test_a_successor_notices_the_death_of_a_borrower_whose_link_had_broken(cluster):
    here, there = cluster.nodes
    owner, owner_process = actor_on(here)
    borrower, borrower_process = actor_on(there)
    ftray.get(borrower.borrow_from.remote(owner))
    borrower_process.freeze()  # It does not connect again.
    time_out_connections(owner_process, there)
    exit_and_wait_for_successor(owner, here)
    cluster.kill_node(there)
    wait_until_successor_has_exited(here)


@simulated(nodes=2)
def test_a_successor_notices_the_death_of_a_caller_that_has_not_read_its_reply(cluster):
    here, there = cluster.nodes
    owner, _ = actor_on(here)
    caller, caller_process = actor_on(there)
    # The owner knows this caller only by its task channel, because it has not registered as a borrower yet.
    reply = Messages().before("send", "TaskReturns", lambda process: caller_process.freeze(), on=here)
    caller.borrow_from.remote(owner)
    reply.wait()
    exit_and_wait_for_successor(owner, here)
    cluster.kill_node(there)
    wait_until_successor_has_exited(here)
