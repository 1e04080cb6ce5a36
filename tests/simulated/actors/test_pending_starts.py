"""A node never starts an incarnation that the GCS has given up while the node was still preparing its start."""

from __future__ import annotations

import time
from functools import partial

import pytest
from support.aimed_faults import Messages, Partition, fork_server_of, isolation_of, time_out_connections
from support.processes import wait_until
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from property_tests.searches.cluster.scenario import Fault

pytestmark = pytest.mark.heavy

QUICK_DEATHS = {"heartbeat_timeout_ms": 2_000, "heartbeat_timeout_protected_ms": 2_000}
FATAL_OUTAGE = Fault("outage", target=0, duration_ms=2_500)


@ftray.remote(num_cpus=0)
class Actor:
    def node(self):
        return ftray.get_runtime_context().get_node_id()


def start_on(node, **options):
    return Actor.options(scheduling_strategy=NodeAffinitySchedulingStrategy(id_of(node), soft=True), **options).remote()


def assert_no_worker_is_told_to_start(creation, within_s=1):
    time.sleep(within_s)  # This is virtual time. A start takes a few milliseconds.
    assert creation.process is None, f"{creation.process} has started the actor"


def delayed(node, method, delay_ms):
    """A replacement for a method of the node's raylet, which calls that method later."""
    return lambda *arguments: node.node.reactor.call_later(delay_ms, partial(method, *arguments))


def delay_reading_jobs(node, delay_ms):
    """The node needs so long to learn a job's settings, for which the start of an actor waits."""
    jobs = node.node.raylet.jobs
    jobs.with_job = delayed(node, jobs.with_job, delay_ms)


def wait_until_fenced(node):
    wait_until(lambda: node.node.membership.incarnation == 2, TIMEOUT_S, "the node is fenced")


@simulated()
def test_an_actor_that_is_killed_while_its_node_reads_its_job_never_starts(cluster):
    (node,) = cluster.nodes
    messages = Messages()
    to_the_gcs = Partition(cluster, [node], cluster.world.cluster.heads)
    start = messages.before("receive", "StartActor", lambda process: to_the_gcs.begin())
    stop = messages.before("receive", "StopActor")
    creation = messages.before("send", "CreateActor", on=node)
    actor = start_on(node)
    start.wait()
    ftray.kill(actor)
    stop.wait()
    to_the_gcs.heal()
    assert_no_worker_is_told_to_start(creation)


@simulated(settings=QUICK_DEATHS)
def test_a_fenced_node_starts_no_actor_that_waited_for_its_job(cluster):
    (node,) = cluster.nodes
    messages = Messages()
    delay_reading_jobs(node, 4_000)
    start = messages.before("receive", "StartActor", lambda process: cluster.world.inject(FATAL_OUTAGE))
    creation = messages.before("send", "CreateActor", on=node)
    actor = start_on(node)
    start.wait()
    wait_until_fenced(node)
    assert_no_worker_is_told_to_start(creation, within_s=2)
    ftray.kill(actor)


@simulated(cpus=0, settings=QUICK_DEATHS)
def test_a_fenced_node_starts_no_actor_that_waited_for_a_worker(cluster):
    (node,) = cluster.nodes
    messages = Messages()
    time.sleep(0.1)  # Virtual time, in which the node starts its idle workers.
    fork_server_of(node).freeze()
    occupants = [start_on(node) for _ in node.workers()]
    ftray.get([occupant.node.remote() for occupant in occupants])
    creation = messages.before("send", "CreateActor", on=node)
    actor = start_on(node)
    actors = node.node.raylet.actors
    wait_until(lambda: len(actors.hosted) > len(occupants), TIMEOUT_S, "the actor waits for a worker")
    actors.stop = delayed(node, actors.stop, 500)  # The GCS stops the actor too, but its request may be late.
    cluster.world.inject(FATAL_OUTAGE)
    wait_until_fenced(node)
    fork_server_of(node).thaw()
    assert_no_worker_is_told_to_start(creation)
    ftray.kill(actor)


@simulated(nodes=2)
def test_a_node_that_reconnects_starts_no_actor_that_has_failed_over_meanwhile(cluster):
    node = cluster.nodes[0]
    actor = start_on(node, durable=True)
    assert ftray.get(actor.node.remote()) == id_of(node)
    messages = Messages()
    isolation = isolation_of(cluster, node)
    delay_reading_jobs(node, 3_000)
    start = messages.before("receive", "StartActor", lambda process: isolation.begin(), on=node)
    creation = messages.before("send", "CreateActor", on=node)
    ftray.kill(actor, no_restart=False)
    start.wait()
    assert ftray.get(actor.node.remote()) != id_of(node)
    time_out_connections(node.process, cluster.world.cluster.home)  # The request to stop the actor is lost.
    isolation.heal()
    assert_no_worker_is_told_to_start(creation, within_s=2.5)
