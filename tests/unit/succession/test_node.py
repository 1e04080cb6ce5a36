"""Owner recovery in scripted orders of events, on the model cluster of the property tests.

The model judges each event too: no owner has two successors, and none is reported dead while it is protected.
"""

from __future__ import annotations

import pytest

from ftray.succession import effects as e
from ftray.succession.phases import DELEGATED, REMOTE, SERVING, WAITING
from ftray.succession.replication import LATE, NAMING, PART_BYTES, WINDOW_BYTES
from ftray.wire.node_messages import SuccessorStarted
from ftray.wire.owner_messages import RecordObjects
from property_tests.succession_world import World


class Script(World):
    """Four nodes, of which each one's replica is the next. A process on `d` borrows from one on `a`."""

    def __init__(self, seed=0):
        super().__init__(4, seed)
        self.speeds.clear()
        self.speeds.default_factory = lambda: 1
        self.a, self.b, self.c, self.d = (self.nodes[x] for x in sorted(self.nodes))
        self.owner, self.borrower = self.start(self.a), self.start(self.d)
        self.worker_id = self.owner.worker_id
        self.owner.record()
        self.run()
        self.borrow(self.borrower, self.owner)

    def hold(self, what, *nodes):
        self.held.add((what, *(x.node_id for x in nodes)))

    def phase_at(self, node):
        return node.owners.phase_of(self.worker_id)

    def run_until(self, node, phase):
        self.run(until=lambda: self.phase_at(node) is phase)
        assert self.phase_at(node) is phase

    def move_unconfirmed(self):
        """`a` drains, and its owner's successor serves on `b`. `d` does not hear of it, so `a` gets no reply."""
        self.hold("link", self.b, self.d)
        self.drain(self.a)
        self.run()
        assert (self.phase_at(self.a), self.phase_at(self.b)) == (DELEGATED, SERVING)

    def settle_on(self, node):
        self.settle()
        assert self.serving(self.worker_id).node is node


@pytest.fixture(params=range(3))
def world(request):
    return Script(request.param)


# --- copying records -------------------------------------------------------------------------------------------------


def test_records_that_exceed_the_window_are_copied_by_acknowledgements_alone():
    world = Script()
    changes = {b"%d" % x: bytes(PART_BYTES) for x in range(3 * WINDOW_BYTES // PART_BYTES)}
    link = world.a.links[world.b.node_id]
    world.owner.outbox.append(RecordObjects(0, changes, 1))
    world.a.read_from(world.owner)
    assert len(link.out) == WINDOW_BYTES // PART_BYTES
    while link.out:
        world.b.receive(link)
        world.a.receive_reply(link)
    assert world.a.logic.records.is_protected
    assert world.b.logic.replica.copy_of(world.worker_id).items.keys() >= changes.keys()


def test_a_refused_naming_is_repeated_and_the_owner_does_not_wait_for_that(world):
    records, process = world.c.logic.records, world.start(world.c)
    process.record()
    world.run(until=lambda: records.phase is NAMING)
    world.c.ask_gcs(refused=True)
    world.hold("gcs", world.c)
    world.hold("gcs", world.d)
    world.run()
    assert records.phase is LATE and process.identity.escaped
    world.heal()
    assert records.is_protected


def test_owners_wait_while_their_node_alone_is_cut_off_from_the_gcs(world):
    records, process = world.c.logic.records, world.start(world.c)
    world.hold("gcs", world.c)
    world.hold("timers", world.c)
    process.record()
    for _ in range(10):
        world.run()
        world.c.fire()
    assert records.phase is NAMING and not process.identity.escaped
    world.held.remove(("timers", world.c.node_id))
    world.hold("gcs", world.d)
    world.run()
    assert records.phase is LATE and process.identity.escaped


# --- draining --------------------------------------------------------------------------------------------------------


def test_a_draining_node_waits_while_all_others_are_suspect(world):
    for node_id in world.a.alive:
        world.suspect(world.a, node_id)
    world.drain(world.a)
    world.run(300)
    assert world.phase_at(world.a) is WAITING
    world.suspect(world.a, world.c.node_id, False)
    world.run_until(world.c, SERVING)
    world.settle_on(world.c)


def test_a_lost_request_is_repeated_on_a_new_link_and_goes_to_no_other_node(world):
    world.drain(world.a)
    world.run_until(world.a, DELEGATED)
    world.a.links[world.b.node_id].cut()
    world.settle_on(world.b)


def test_a_repeated_request_is_confirmed_and_starts_no_second_successor(world):
    world.move_unconfirmed()
    successor = world.serving(world.worker_id)
    world.release(world.borrower, successor)
    world.hold("link", world.b, world.a)  # so `a` does not hear that it has ended
    world.exit(successor)
    world.run()
    world.a.links[world.b.node_id].cut()
    world.run()
    assert len(world.b.barriers) == 2
    world.settle()
    assert sum(isinstance(x[1], e.Fork) for x in world.trace) == 1 and not world.a.running


def test_the_request_goes_to_another_node_when_the_first_has_died(world):
    world.hold("link", world.a, world.b)
    world.drain(world.a)
    world.run_until(world.a, DELEGATED)
    world.stop(world.b)
    world.settle_on(world.c)


def test_a_draining_node_leaves_an_owner_to_the_replica_of_its_dead_host(world):
    world.move_unconfirmed()
    world.suspect(world.a, world.c.node_id)  # so its own next replica is `d`
    world.stop(world.b)
    world.run_until(world.a, REMOTE)
    world.settle_on(world.c)


def test_a_draining_node_stays_until_all_know_although_its_host_has_passed_the_owner_on(world):
    world.move_unconfirmed()
    world.hold("link", world.c, world.d)
    world.drain(world.b)
    world.run()
    assert world.phase_at(world.c) is SERVING and world.a.running
    world.settle_on(world.c)


@pytest.mark.parametrize("passed_on", [False, True])
def test_a_draining_host_remains_the_replica_and_its_claim_lists_the_owner(world, passed_on):
    world.move_unconfirmed()
    world.hold("link", world.c, world.d)
    if not passed_on:
        world.hold("drain", world.b)
    world.drain(world.b)
    world.run()
    assert world.a.logic.records.replica == world.b.node_id
    world.stop(world.a)
    world.run()
    assert world.d.owners.endpoint_of(world.worker_id) == world.b.endpoint_for(world.worker_id)
    world.settle_on(world.c)


def test_a_new_link_announces_a_successor_that_is_being_restarted(world):
    world.move_unconfirmed()
    world.hold("workers", world.b)
    world.crash(world.serving(world.worker_id))
    world.run()
    world.hold("drain", world.a)
    world.b.links[world.d.node_id].cut()
    world.held.remove(("link", world.b.node_id, world.d.node_id))
    world.run()
    assert world.phase_at(world.a) is world.phase_at(world.d) is REMOTE
    world.settle_on(world.b)


def test_a_repeated_request_is_confirmed_although_the_successor_is_being_restarted(world):
    world.move_unconfirmed()
    world.hold("workers", world.b)
    world.crash(world.serving(world.worker_id))
    world.hold("link", world.a, world.b)
    world.held.remove(("link", world.b.node_id, world.d.node_id))
    world.run()
    assert not world.b.barriers  # its reply is on the link that breaks now
    world.a.links[world.b.node_id].cut()
    world.held.remove(("link", world.a.node_id, world.b.node_id))
    world.run()
    assert not world.a.running
    world.settle_on(world.b)


# --- nodes that were declared dead -----------------------------------------------------------------------------------


def test_a_late_claim_of_a_fenced_node_does_not_keep_its_replica_from_taking_over(world):
    world.hold("gcs", world.c)
    world.stop(world.a)
    world.run()
    assert world.phase_at(world.b) is SERVING
    world.hold("link", world.b, world.c)
    world.declare_dead(world.b)
    world.run(until=lambda: world.c.alive.get(world.b.node_id) == 2)
    world.settle_on(world.c)


def test_a_fenced_host_does_not_report_an_owner_dead_that_its_requester_starts_again(world):
    world.hold("gcs", world.b)  # so it names no replica
    world.hold("workers", world.b)
    world.hold("watch", world.a)
    world.drain(world.a)
    world.run()
    world.b.requests.clear()
    world.declare_dead(world.b)
    world.held.remove(("gcs", world.b.node_id))
    world.run()
    assert not world.b.owners.is_pending(world.worker_id) and world.phase_at(world.a) is DELEGATED
    world.settle()
    assert world.serving(world.worker_id)


def test_a_replica_that_a_dead_host_names_late_starts_no_second_successor(world):
    for what, node in (("gcs", world.b), ("watch", world.b), ("watch", world.c), ("workers", world.b)):
        world.hold(what, node)
    world.drain(world.a)
    world.run()
    world.suspect(world.a, world.c.node_id)
    world.declare_dead(world.b)
    world.run_until(world.d, SERVING)
    world.hold("link", world.d, world.c)
    for what, node in (("gcs", world.b), ("watch", world.c)):
        world.held.remove((what, node.node_id))
        world.run()
    world.settle_on(world.d)


def test_a_dead_draining_node_that_renames_its_replica_requests_no_second_successor(world):
    for node in (world.a, world.c):
        world.hold("watch", node)
    world.declare_dead(world.a)
    world.hold("link", world.b, world.c)
    world.run_until(world.b, SERVING)
    world.drain(world.a)
    world.run(5_000)
    assert (world.a.logic.records.replica, world.phase_at(world.a)) == (world.c.node_id, WAITING)
    world.settle_on(world.b)


def test_records_that_were_sent_before_their_node_was_fenced_are_not_kept(world):
    for other in (world.c, world.d):
        world.suspect(world.a, other.node_id)
    world.hold("link", world.a, world.b)
    link = world.a.links[world.b.node_id]
    link.cut()
    world.a.notice_break(link)
    world.a.open(link)
    world.declare_dead(world.a)
    world.run()
    world.settle_on(world.b)
    assert not world.b.logic.replica.has(world.worker_id)


def test_a_host_confirms_nothing_that_it_started_before_it_was_fenced(world):
    world.move_unconfirmed()
    world.hold("drain", world.a)
    world.declare_dead(world.b)
    world.run()
    world.held.remove(("link", world.b.node_id, world.d.node_id))
    world.run()
    assert not world.b.barriers and not any(isinstance(x[-1], SuccessorStarted) for x in world.trace)
    world.settle_on(world.c)


def test_a_fenced_node_takes_its_former_owner_over_before_it_has_read_its_own_claim(world):
    for other in (world.c, world.d):
        world.suspect(world.b, other.node_id)  # so its replica will be `a`
    world.hold("gcs", world.b)
    world.hold("timers", world.a)
    world.declare_dead(world.a)
    world.run(200)
    world.held.remove(("gcs", world.b.node_id))
    world.run()
    world.stop(world.b)
    world.run()
    world.settle_on(world.a)


def test_a_late_claim_does_not_keep_the_replica_of_a_later_host_from_taking_over(world):
    world.borrow(world.start(world.c), world.owner)
    world.suspect(world.b, world.c.node_id)  # so the owner moves from `b` to `d`
    world.hold("gcs", world.b)
    world.hold("timers", world.c)
    world.stop(world.a)
    world.run(200)
    world.held.remove(("gcs", world.b.node_id))
    world.run()
    world.hold("drain", world.b)
    world.drain(world.b)
    world.exit(world.serving(world.worker_id))
    world.run_until(world.d, SERVING)
    world.run()
    world.hold("gcs", world.c)
    world.stop(world.d)
    world.run(200)
    for what in ("timers", "gcs"):
        world.held.remove((what, world.c.node_id))
        world.run(200)
    world.settle_on(world.c)
