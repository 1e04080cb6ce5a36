"""Objects that reach a node at an unexpected moment of their owner's life. The harness checks for leaks."""

from __future__ import annotations

import signal
import time

import pytest
from support.aimed_faults import Messages, Partition, fork_server_of, time_out_connections
from support.processes import wait_for_file, wait_until
from support.simulation import TIMEOUT_S, id_of, simulated

import ftray
from ftray.exceptions import ActorDiedError
from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.heavy

LARGE = 300_000


@ftray.remote(num_cpus=0)
class Maker:
    def make(self, gate=None):
        if gate is not None:
            gate.with_name("started").touch()
            wait_for_file(gate)
        return bytes(LARGE)


def on(host):
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(id_of(host), soft=False)}


def primaries(host):
    return [object_id for object_id, _, _ in host.node.raylet.store.primaries()]


@simulated()
def test_a_result_that_arrives_while_its_owners_successor_starts_frees_nothing(cluster, tmp_path):
    @ftray.remote(num_cpus=0)
    class Owner:
        def call(self, makers, gate):
            finished = makers[0].make.remote()
            ftray.wait([finished], fetch_local=False)
            self.pending = makers[1].make.remote(gate)
            return [finished]

    (node,) = cluster.nodes
    head = cluster.world.cluster.home
    messages = Messages()
    makers = [Maker.options(**on(head)).remote() for _ in range(2)]
    owner = Owner.options(**on(node)).remote()
    (finished,) = ftray.get(owner.call.remote(makers, tmp_path / "gate"))
    wait_for_file(tmp_path / "started")

    # Until the successor is ready, the head's store places the owner on the node that has requested it.
    fork_server_of(head).freeze()
    cluster.begin_drain(node)
    owner.__ray_terminate__.remote()
    succession = head.node.features.succession.logic
    wait_until(succession.owners.pending, TIMEOUT_S, "the head starts a successor")
    cluster.kill_node(node)
    wait_until(lambda: head.node.raylet.peers.dead and not succession.undecided, TIMEOUT_S, "the death is settled")
    seal = messages.before("receive", "SealObject")
    (tmp_path / "gate").touch()
    seal.wait()
    fork_server_of(head).thaw()
    assert ftray.get(finished) == bytes(LARGE)


@simulated()
def test_a_durable_actors_result_that_arrives_after_it_was_freed_is_freed_again(cluster, tmp_path):
    (node,) = cluster.nodes
    head = cluster.world.cluster.home
    messages = Messages()
    maker = Maker.options(durable=True, **on(node)).remote()
    result = maker.make.remote(tmp_path / "gate")
    wait_for_file(tmp_path / "started")

    fork_server_of(node).freeze()  # The kill does not reach the actor's process.
    ftray.kill(maker)
    with pytest.raises(ActorDiedError):
        ftray.get(result)
    del result
    time.sleep(1)  # Virtual time, in which the driver frees the result.

    messages.before("receive", "ResultMoved", lambda process: process.send_signal(signal.SIGKILL))
    (tmp_path / "gate").touch()
    wait_until(lambda: primaries(head), TIMEOUT_S, "the result is moved")
    fork_server_of(node).thaw()
    wait_until(lambda: not primaries(head), TIMEOUT_S, "the result is freed")


@simulated(nodes=2, driver_on_head=False)
def test_an_owner_that_was_cut_off_during_a_drain_frees_the_moved_object(cluster):
    draining = cluster.nodes[0]
    home = cluster.world.cluster.home
    ref = ftray.remote(lambda: bytes(LARGE)).options(**on(draining)).remote()
    ftray.wait([ref], fetch_local=False)
    others = [host for host in cluster.world.cluster.hosts if host not in (home, draining)]
    partition = Partition(cluster, [draining, *others], [home])
    taken = Messages().before("receive", "ObjectsTaken", lambda process: partition.begin())
    cluster.begin_drain(draining)
    taken.wait()
    cluster.kill_node(draining)
    del ref  # The owner knows of neither the move nor the death, so it frees the object on the dead node.
    (heir,) = (host for host in others if primaries(host))
    wait_until(lambda: heir.node.raylet.peers.dead, TIMEOUT_S, "the new node tells the owner of the move")
    for sender in (draining, heir):  # The messages of both about the move are lost.
        time_out_connections(home.process, sender)
    partition.heal()
    wait_until(lambda: not primaries(heir), TIMEOUT_S, "the object is freed")
