"""The last replies of a worker that exits arrive, however long their reader or another process is silent."""

from __future__ import annotations

import time

import pytest
from support.processes import wait_until
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.exceptions import ActorDiedError
from ftray.features.current_core import get_core
from property_tests.searches.threads import hold_gil

SILENCE_S = 25.0
TIMEOUT_S = 120.0
REPLY_BYTES = 90_000
"""Below the size at which a result goes to the object store."""


@ftray.remote(num_cpus=0)
class Leaver:
    def where(self):
        return ftray.get_runtime_context().get_node_id(), system.getpid()

    def answer(self, size_bytes, delay_s=0.0):
        time.sleep(delay_s)
        return bytes(size_bytes)

    def leave(self):
        ftray.exit_actor()

    def lend(self):
        return [ftray.put("lent")]

    def keep(self, box):
        self.kept = box
        return "kept"

    def flood(self, other):
        self.replies = ask_and_dismiss(other)


def ask_and_dismiss(actor):
    """Asks for more replies than a socket holds, and then for the exit. The first reply comes after a second."""
    replies = [actor.answer.remote(REPLY_BYTES, delay_s=0.0 if number else 1.0) for number in range(40)]
    actor.leave.remote()
    return replies


def hold_replies(cluster, actor, duration_s):
    """Delays all that the actor sends to the driver. The news of its death takes another connection."""
    channel = get_core().actors.calls[actor._actor_id.binary()].link.sock._end
    until_ms = cluster.world.sim.now_ms + duration_s * 1000
    cluster.world.cluster.network.hold(lambda end: until_ms if end.peer is channel else 0.0, duration_s * 1000)


@simulated(nodes=0)
def test_replies_count_long_after_the_news_of_their_actors_exit(cluster):
    cluster.add_node(0, resources={"far": 1})
    actor = Leaver.options(resources={"far": 1}).remote()
    ftray.get(actor.where.remote(), timeout=TIMEOUT_S)
    hold_replies(cluster, actor, SILENCE_S)
    reply = actor.answer.remote(3)
    exit_call = actor.leave.remote()
    assert ftray.get(reply, timeout=TIMEOUT_S) == bytes(3)
    with pytest.raises(ActorDiedError):
        ftray.get(exit_call, timeout=TIMEOUT_S)


@simulated(nodes=0)
def test_the_wait_for_an_exited_actors_replies_ends_with_its_node(cluster):
    node = cluster.add_node(0, resources={"far": 1})
    actor = Leaver.options(resources={"far": 1}).remote()
    process = cluster.process(*ftray.get(actor.where.remote(), timeout=TIMEOUT_S))
    hold_replies(cluster, actor, 10 * TIMEOUT_S)
    reply = actor.answer.remote(3)
    actor.leave.remote()
    wait_until(lambda: not process.alive and get_core().actors._exits, TIMEOUT_S, "the driver hears of the exit")
    cluster.kill_node(node)
    with pytest.raises(ActorDiedError):
        ftray.get(reply, timeout=TIMEOUT_S)


@simulated(nodes=0, driver_cpus=1)
def test_an_exiting_actor_waits_for_a_caller_that_does_not_read(cluster):
    actor = Leaver.remote()
    ftray.get(actor.where.remote(), timeout=TIMEOUT_S)
    replies = ask_and_dismiss(actor)
    time.sleep(0.5)
    hold_gil(SILENCE_S)
    assert ftray.get(replies, timeout=TIMEOUT_S) == [bytes(REPLY_BYTES)] * len(replies)


@simulated(nodes=0, settings={"heartbeat_timeout_protected_ms": 12_000})
def test_an_exiting_actor_stops_waiting_for_a_caller_whose_node_is_dead(cluster):
    node = cluster.add_node(0, resources={"far": 1})
    actor = Leaver.remote()
    process = cluster.process(*ftray.get(actor.where.remote(), timeout=TIMEOUT_S))
    caller = Leaver.options(resources={"far": 1}).remote()
    ftray.get(caller.flood.remote(actor), timeout=TIMEOUT_S)
    time.sleep(0.5)
    node.expects_exit = True
    cluster.world.cluster.network.isolate(node.machine)
    time.sleep(5)
    assert process.alive
    wait_until(lambda: not process.alive, TIMEOUT_S, "the actor has exited")
    cluster.kill_node(node)


@simulated(nodes=0, driver_cpus=1)
def test_an_exiting_actor_answers_a_call_whose_kept_reference_has_a_frozen_owner(cluster):
    lender = Leaver.remote()
    actor = Leaver.remote()
    process = cluster.process(*ftray.get(lender.where.remote(), timeout=TIMEOUT_S))
    box = ftray.get(lender.lend.remote(), timeout=TIMEOUT_S)
    assert ftray.get(box[0], timeout=TIMEOUT_S) == "lent"
    process.freeze()
    reply = actor.keep.remote(box)
    actor.leave.remote()
    time.sleep(SILENCE_S)
    process.thaw()
    assert ftray.get(reply, timeout=TIMEOUT_S) == "kept"
