"""Owner recovery without a cluster: all nodes' state machines, under any order of messages, timers and faults.

`succession_world.py` has the model. After each event it asserts that `check_succession` passes for each node, that no
owner has two successors, and that nothing is reported dead or freed unless the documented rules allow it. When faults
stop, nothing may stay pending.
"""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule
from support.models.succession_world import ACTIONS, JOBS, World, act, busy_world, chase, explore
from support.plugins.hypothesis_profiles import sequences

from ftray.features.succession.logic import borrower_polls, owners, phases, rebuilding, replication, takeover
from ftray.features.succession.logic.node import NodeSuccession

seeds = st.integers(0, 2**32)


class Cluster(RuleBasedStateMachine):
    """A step's seed chooses its target, and the events that follow it."""

    world = None

    @initialize(seed=seeds, has_stable=st.booleans())
    def start(self, seed, has_stable):
        self.world = busy_world(seed)
        if has_stable:
            self.world.stable = self.world.members()[-1].node_id

    def act(self, action, seed):
        world, self.world = self.world, None  # one that has failed is not settled
        act(world, action, seed)
        self.world = world

    @rule(action=st.sampled_from(ACTIONS), seed=seeds)
    def anything(self, action, seed):
        self.act(action, seed)

    @rule(action=st.sampled_from(("join", "drain", "kill node", "fence")), seed=seeds)
    def membership(self, action, seed):
        self.act(action, seed)

    @rule(action=st.sampled_from(("start", "borrow", "exit", "crash")), seed=seeds)
    def processes(self, action, seed):
        self.act(action, seed)

    def teardown(self):
        if self.world is not None:
            self.world.settle()


TestCluster = Cluster.TestCase
TestCluster.settings = sequences(scale=2, steps=20)


@given(seeds)
def test_owners_survive_faults_that_follow_them_from_node_to_node(seed):
    chase(busy_world(seed), seed)


@given(seeds, st.lists(st.booleans(), min_size=8, max_size=8))
@settings(max_examples=settings().max_examples // 5)
def test_a_borrower_poll_ends_while_other_nodes_keep_dying_and_other_owners_keep_crashing(seed, node_dies):
    """Each fault is over sooner than a message gets from one of the two slow nodes to the other."""
    world = World(3, seed)
    caller, slow, third = world.members()
    owner = world.start(caller)
    borrower = world.start(slow)
    others = [world.start(node, JOBS[1]) for node in (caller, slow, third)]
    for process in (owner, *others):
        process.record()
    world.run()
    world.borrow(borrower, owner)
    for process in others:
        world.borrow(borrower, process)
    link = caller.links[slow.node_id]
    world.held.add(("link", caller.node_id, slow.node_id))
    world.crash(owner)
    world.run()
    for dies in node_dies:
        replies = len(link.back)
        requests = len(link.out)
        if dies:
            spare = world.join()
            world.run()
            world.stop(spare)
        else:
            world.crash(world.serving(world.random.choice(others).worker_id))
        world.run()
        for _ in range(replies):
            caller.receive_reply(link)
        for _ in range(requests):
            slow.receive(link)
        world.run()
    assert world.serving(owner.worker_id).rebuilding.phase is rebuilding.REBUILT


def test_a_requested_successor_that_dies_at_its_start_is_started_again_before_its_records_arrive():
    explore(busy_world(223), 223)


# --- the search itself -----------------------------------------------------------------------------------------------


RARE = {(phases.EXITING, phases.FENCED), (phases.GONE, phases.WAITING), (phases.DELEGATED, phases.FENCED)}
"""The first two take thousands of runs. The last does not occur, since a draining node stops when it is fenced."""


def search(runs, until=lambda: False):
    for seed in range(runs):
        explore(busy_world(seed), seed)
        if until():
            return


@pytest.mark.slow
def test_the_search_reaches_all_but_the_rare_transitions(monkeypatch):
    tables = [x.TRANSITIONS for x in (phases, rebuilding, replication, borrower_polls, takeover)]
    left = {(before, after) for table in tables for before, row in table.items() for after in row} - RARE

    def step(table, before, after):
        left.discard((before, after))
        return phases.step(table, before, after)

    for module in (owners, rebuilding, replication, borrower_polls, takeover):
        monkeypatch.setattr(module, "step", step)
    search(400, until=lambda: not left)
    assert not left


def answer_before_naming(self):
    while self._waiting and (not self._is_open or self._waiting[0][0] <= self._acknowledged):
        _, worker_id, number = self._waiting.popleft()
        self._emit(replication.ToProcess(worker_id, replication.RecordsHeld(number)))


def claim_at_once(self, key, replica, on_replica=takeover.Takeovers._on_replica):
    on_replica(self, key, b"" if replica in self._view.peers() else replica)


def another_host(self, worker_id):
    self._records.confine = nothing
    return self._view.best_host(lambda node_id: node_id != self._records.replica) or self._view.best_host(bool)


def nothing(*args):
    pass


MISTAKES = {
    "a live replica is not waited for": (takeover.Takeovers, "_on_replica", claim_at_once, "reports .* dead|two succ"),
    "any host will do": (owners.Owners, "_host_for", another_host, "two|dead|still waits"),
    "answers precede naming": (replication.Replication, "_answer", answer_before_naming, "is answered before"),
    "successors are not asked": (borrower_polls.LocalBorrowerPolls, "on_successor_ready", nothing, "has missed"),
    "a dead node is waited for": (
        borrower_polls.BorrowerPolls,
        "on_node_death",
        nothing,
        "still waits|delays the readers",
    ),
    "no progress is reported": (borrower_polls.LocalBorrowerPolls, "_report", nothing, "another job delays"),
    "requests are not repeated": (owners.Owners, "on_connected", nothing, "still waits|come to rest"),
    "fencing is ignored": (NodeSuccession, "on_fenced", nothing, "two successors|is answered before"),
}


@pytest.mark.slow
@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_search_finds_a_planted_mistake(monkeypatch, mistake):
    *target, symptom = MISTAKES[mistake]
    monkeypatch.setattr(*target)
    with pytest.raises(AssertionError, match=symptom):
        search(400)
