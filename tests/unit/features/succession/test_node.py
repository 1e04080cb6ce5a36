"""Owner recovery in scripted orders of events, on the model cluster of the property tests.

The model judges each event too: no owner has two successors, and none is reported dead while it is protected.
"""

from __future__ import annotations

import pytest
from support.models.succession_world import World

from ftray.base.wire.node_messages import StartSuccessor, SuccessorStarted
from ftray.base.wire.owner_messages import RecordObjects
from ftray.features.succession.logic import effects as e
from ftray.features.succession.logic import owners
from ftray.features.succession.logic.phases import DELEGATED, GONE, REMOTE, SERVING, STARTING, WAITING
from ftray.features.succession.logic.records import Records, after_takeover, incarnation_key
from ftray.features.succession.logic.replication import LATE, NAMING, PART_BYTES, WINDOW_BYTES
from ftray.gcs.state.namespaces import CLAIMS, RECORD_REPLICAS


class Script(World):
    """Four nodes, of which each one's replica is the next. A process on `d` borrows from one on `a`."""

    def __init__(self, seed=0):
        super().__init__(4, seed)
        self.trace = []
        self.speeds.clear()
        self.speeds.default_factory = lambda: 1
        self.speeds.update({("probes", x): 1e-9 for x in self.nodes})  # A probe is late only if it is held back.
        self.a, self.b, self.c, self.d = (self.nodes[x] for x in sorted(self.nodes))
        self.owner = self.start(self.a)
        self.borrower = self.start(self.d)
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

    def drain_after_probe(self, node):
        """Drains a node whose replica has answered its probe just before the channels were held back."""
        self.drain(node)
        self.run(until=lambda: node.probe_timers)
        node.handle(node.owners.probes.on_reached, node.logic.records.replica)

    def move_unconfirmed(self):
        """`a` drains, and its owner's successor serves on `b`. `d` does not hear of it, so `a` gets no reply."""
        self.hold("link", self.b, self.d)
        self.drain_after_probe(self.a)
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
    assert (
        world.b.logic.replica.copy_of(incarnation_key(world.a.node_id, 1), world.worker_id).items.keys()
        >= changes.keys()
    )


@pytest.mark.parametrize("is_reached", [True, False])
def test_owners_wait_for_a_link_to_the_stable_node_but_not_for_ever(world, is_reached):
    node = world.c
    stable = world.a
    process = world.start(world.c)
    records = node.logic.records
    link = node.links[stable.node_id]
    world.stable = stable.node_id
    world.hold("link", node, stable)
    world.hold("timers", node)
    link.cut()
    node.notice_break(link)
    process.record()
    world.run()
    assert records.is_protected and records.is_exposed and not process.identity.is_shared
    world.held.remove(("link", node.node_id, stable.node_id) if is_reached else ("timers", node.node_id))
    world.run(until=lambda: process.identity.is_shared)
    assert process.identity.is_shared and records.is_protected and records.is_exposed != is_reached


def test_a_refused_naming_is_repeated_and_the_owner_does_not_wait_for_that(world):
    records = world.c.logic.records
    process = world.start(world.c)
    process.record()
    world.run(until=lambda: records.phase is NAMING)
    world.c.ask_gcs(refused=True)
    world.hold("gcs", world.c)
    world.hold("gcs", world.d)
    world.run()
    assert records.phase is LATE and process.identity.is_shared
    world.heal()
    assert records.is_protected


def test_owners_wait_while_their_node_alone_is_cut_off_from_the_gcs(world):
    records = world.c.logic.records
    process = world.start(world.c)
    world.hold("gcs", world.c)
    world.hold("timers", world.c)
    process.record()
    for _ in range(10):
        world.run()
        world.c.fire()
    assert records.phase is NAMING and not process.identity.is_shared
    world.held.remove(("timers", world.c.node_id))
    world.hold("gcs", world.d)
    world.run()
    assert records.phase is LATE and process.identity.is_shared


def test_owners_wait_on_when_the_others_refuse_their_node_because_it_was_declared_dead(world):
    process = world.start(world.c)
    for what in ("gcs", "watch", "timers"):
        world.hold(what, world.c)
    process.record()
    world.run()
    world.c.fire()
    world.run()
    world.declare_dead(world.c)
    for _ in range(10):
        world.run()
        if world.c.timers:
            world.c.fire()
    assert not world.c.is_linked(world.d.node_id) and not process.identity.is_shared
    world.settle()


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


def test_a_draining_node_asks_no_host_that_cannot_reach_the_gcs(world):
    world.hold("gcs", world.b)
    world.drain(world.a)
    world.run_until(world.c, SERVING)
    world.settle_on(world.c)


def test_a_draining_node_asks_its_replica_if_no_node_reaches_the_gcs(world):
    for node in world.nodes.values():
        world.hold("gcs", node)
    world.drain(world.a)
    world.run_until(world.b, SERVING)
    world.settle_on(world.b)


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
    world.drain(world.a)
    world.run_until(world.a, DELEGATED)
    world.hold("link", world.a, world.b)
    world.stop(world.b)
    world.settle_on(world.c)


def test_a_draining_node_leaves_an_owner_to_the_replica_of_its_dead_host(world):
    world.move_unconfirmed()
    world.suspect(world.a, world.c.node_id)  # so its own next replica is `d`
    world.stop(world.b)
    world.run_until(world.a, REMOTE)
    world.settle_on(world.c)


def test_a_host_passes_an_owner_on_only_when_its_requester_has_released_it(world):
    world.move_unconfirmed()
    world.drain(world.b)
    world.run()
    assert (world.phase_at(world.a), world.phase_at(world.b)) == (DELEGATED, WAITING)
    world.settle_on(world.c)


def test_a_former_host_takes_over_an_owner_that_has_gone_back_to_its_requester(world):
    world.hold("drain", world.a)
    world.hold("watch", world.b)  # so it does not know that `a` drains
    for other in (world.c, world.d):
        world.suspect(world.b, other.node_id)
        world.suspect(world.a, other.node_id)
    world.drain(world.a)
    world.exit(world.owner)
    world.run()
    world.hold("drain", world.b)
    world.drain(world.b)
    world.hold("watch", world.a)
    world.exit(world.serving(world.worker_id))
    world.run_until(world.a, SERVING)
    world.run()
    world.stop(world.a)
    world.settle()
    assert world.serving(world.worker_id)


def test_a_requester_learns_that_its_host_has_given_up_although_the_report_is_lost(world):
    world.hold("link", world.b, world.a)
    world.drain(world.a)
    for _ in range(owners.STARTS_MAX):
        world.run_until(world.b, STARTING)
        world.crash(world.b.procs[world.worker_id])
        world.b.reap(world.b.procs[world.worker_id])
    assert world.phase_at(world.b) is GONE
    world.b.links[world.a.node_id].cut()
    world.settle()
    assert not world.a.running


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_an_owner_that_has_never_moved_counts_as_its_requesters_again_too(world, is_overtaken):
    """The processes on `c` may know only the endpoint on the host, which has no replica that could claim the owner."""
    if is_overtaken:
        world.hold("link", world.a, world.c)
    world.hold("gcs", world.b)
    world.move_unconfirmed()
    world.held.discard(("link", world.a.node_id, world.c.node_id))
    world.run()
    assert world.c.owners.endpoint_of(world.worker_id) == world.b.endpoint_for(world.worker_id)
    world.hold("watch", world.a)
    world.stop(world.b)
    world.run()
    assert world.b.node_id in world.c.dead and not world.c.logic.undecided
    assert world.c.owners.endpoint_of(world.worker_id) == world.a.endpoint_for(world.worker_id)
    world.settle()
    assert world.serving(world.worker_id)


def test_an_owner_counts_as_its_requesters_again_when_the_host_dies_unconfirmed(world):
    world.stop(world.a)
    world.run()
    world.hold("watch", world.b)
    world.hold("link", world.c, world.b)
    world.drain(world.b)
    world.run_until(world.c, STARTING)
    world.declare_dead(world.c)
    for what in ("watch", "gcs"):
        world.hold(what, world.c)
    world.hold("watch", world.d)
    world.run(300)
    assert world.d.owners.endpoint_of(world.worker_id) == world.c.endpoint_for(world.worker_id)
    while world.c.node_id in world.d.alive:
        world.d.learn()
    assert world.d.owners.endpoint_of(world.worker_id) == world.b.endpoint_for(world.worker_id)
    world.settle()
    assert world.serving(world.worker_id)


@pytest.mark.parametrize("has_exited", [False, True])
def test_a_draining_host_remains_the_replica_and_its_claim_lists_the_owner(world, has_exited):
    world.move_unconfirmed()
    world.hold("link", world.c, world.d)
    if not has_exited:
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
    world.drain_after_probe(world.a)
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
    world.drain_after_probe(world.a)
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
    world.run(1_500)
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


def test_a_late_decision_on_a_fenced_node_leaves_the_requests_of_its_next_incarnation(world):
    world.hold("gcs", world.d)
    world.declare_dead(world.c)
    world.run()
    owner = world.start(world.c)
    owner.record()
    world.run()
    world.borrow(world.borrower, owner)
    world.hold("workers", world.d)
    world.drain_after_probe(world.c)
    world.run(until=lambda: world.d.owners.phase_of(owner.worker_id) is STARTING)
    assert world.d.logic.undecided
    world.held.remove(("gcs", world.d.node_id))
    world.run()
    world.settle()
    assert not world.c.running and world.serving(owner.worker_id).node is world.d


def test_a_requested_successor_has_its_requesters_records_and_not_those_of_a_dead_node(world):
    stale = world.b.logic.replica.copy_of(incarnation_key(world.a.node_id, 1), world.worker_id)
    world.c.logic.replica.by_node[incarnation_key(world.a.node_id, 1)] = {world.worker_id: stale}  # as a former replica
    world.hold("watch", world.c)
    world.declare_dead(world.a)
    world.run_until(world.b, SERVING)
    world.run()
    generation = world.serving(world.worker_id).generation
    world.drain(world.b)
    world.run_until(world.c, STARTING)
    assert world.c.logic.records.own[world.worker_id].generation >= generation > stale.generation
    world.settle_on(world.c)


def test_the_next_incarnation_of_a_fenced_host_does_not_get_the_records_again(world):
    world.move_unconfirmed()
    for other in (world.c, world.d):
        world.suspect(world.a, other.node_id)
    world.hold("gcs", world.c)
    world.declare_dead(world.b)
    world.run(1_000)
    assert world.a.logic.records.replica == world.b.node_id and world.a.alive[world.b.node_id] == 2
    assert not world.b.logic.replica.has(world.worker_id)
    world.settle_on(world.c)


def test_a_node_that_was_declared_dead_names_no_first_replica(world):
    process = world.start(world.c)
    world.hold("watch", world.c)
    world.declare_dead(world.c)
    process.record()
    world.hold("watch", world.d)
    world.run(1_000)
    assert world.kv[RECORD_REPLICAS, incarnation_key(world.c.node_id, 1)] == b""
    world.settle()


def test_a_silent_replica_is_waited_for_as_long_as_it_lives(world):
    for node in (world.b, world.c):
        world.hold("watch", node)
    world.stop(world.a)
    world.trace = []
    world.run(3_000)
    waited_ms = sum(x[1].delay_ms for x in world.trace if x[0] is world.d and isinstance(x[1], e.After))
    assert waited_ms > 300_000
    assert (CLAIMS, incarnation_key(world.a.node_id, 1)) not in world.kv
    world.settle_on(world.b)


@pytest.mark.parametrize("caller_lags", ["watch", "gcs"])
def test_a_borrower_poll_finds_a_borrower_whose_host_has_died_before_announcing_it(world, caller_lags):
    """The borrower moves from `b` to `c`, and `d` takes it over. Both have answered before."""
    borrower = world.start(world.b)
    borrower.record()
    world.run()
    world.borrow(borrower, world.owner)
    world.borrow(world.borrower, borrower)
    world.hold("link", world.b, world.c)
    world.drain_after_probe(world.b)
    world.run()
    world.crash(world.owner)
    world.run()
    assert world.a.logic.borrower_polls.awaited() == [world.b.node_id]
    for what, *nodes in (("workers", world.c), ("workers", world.d), (caller_lags, world.a), ("drain", world.b)):
        world.hold(what, *nodes)
    world.held.remove(("link", world.b.node_id, world.c.node_id))
    world.run()
    world.hold("link", world.d, world.a)
    world.stop(world.c)
    world.run(1_000)
    assert world.b.owners.phase_of(borrower.worker_id) is REMOTE and world.a.logic.borrower_polls.polls
    world.settle()
    assert borrower.worker_id in world.serving(world.worker_id).table.borrowers()


def test_a_borrower_poll_does_not_end_while_a_death_is_undecided(world):
    world.hold("link", world.a, world.c)
    world.crash(world.owner)
    world.run()
    world.hold("gcs", world.a)
    world.stop(world.c)
    world.run()
    assert world.a.logic.borrower_polls.polls and not world.a.logic.borrower_polls.awaited()
    world.settle_on(world.a)


def test_a_draining_node_does_not_start_an_owner_again_that_a_dead_node_has_claimed(world):
    """That node may have passed it on."""
    world.move_unconfirmed()
    world.hold("gcs", world.a)
    world.hold("link", world.c, world.a)
    world.stop(world.b)
    world.run_until(world.c, WAITING)
    world.stop(world.c)
    world.run(1_000)
    world.settle()
    assert sum(isinstance(x[-1], StartSuccessor) for x in world.trace) == 1 and not world.a.running


def test_a_host_that_is_asked_again_after_its_fencing_does_not_confirm_for_the_first_request(world):
    world.hold("gcs", world.b)  # so it names no replica
    world.hold("link", world.b, world.d)
    for other in (world.c, world.d):
        world.suspect(world.a, other.node_id)
    world.drain(world.a)
    world.run_until(world.b, SERVING)
    first = e.Confirm(world.worker_id, world.a.node_id, 1)
    assert world.b.owners.may_confirm(first)
    world.b.requests.clear()
    world.declare_dead(world.b)
    world.held.remove(("gcs", world.b.node_id))
    world.run(until=lambda: world.b.incarnation == 2 and world.phase_at(world.b) is SERVING)
    assert world.phase_at(world.b) is SERVING and not world.b.owners.may_confirm(first)
    world.settle_on(world.b)


def test_a_takeover_counts_as_later_than_all_moves_even_from_an_early_generation():
    """A draining node asks again with its old records, after it has heard of a takeover."""
    moves = after_takeover(0) + 2
    assert Records(b"job", generation=0, moves=moves).takeover_number > moves


def test_a_borrower_poll_asks_a_node_that_is_known_only_by_its_announcement(world):
    world.borrower.record()
    world.run()
    world.borrow(world.owner, world.borrower)
    world.hold("watch", world.a)
    new = world.join()
    world.run()
    for other in (world.a, world.b, world.c):
        world.suspect(world.d, other.node_id)
    world.hold("drain", world.d)
    world.drain(world.d)
    world.exit(world.borrower)
    world.run(1_000)
    assert world.serving(world.borrower.worker_id).node is new and new.node_id not in world.a.alive
    world.crash(world.owner)
    world.run(1_000)
    assert world.a.logic.borrower_polls.awaited() == [new.node_id]
    world.settle_on(world.a)
