"""Held results against a model: each is delivered once, in the order of its key, as soon as nothing holds it."""

from __future__ import annotations

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from support.plugins.hypothesis_profiles import sequences

from ftray.owner.tasks.held_results import HeldResults

keys = st.sampled_from("ab")


class Results(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.delivered = {key: [] for key in "ab"}
        self.held = HeldResults(lambda key, result: self.delivered[key].append(result))
        self.added = {key: [] for key in "ab"}
        self.holds = []
        self.count = 0

    @rule(key=keys, holds=st.integers(0, 2))
    def add(self, key, holds):
        self.count += 1
        self.added[key].append(self.count)
        made = self.held.add(key, self.count)
        self.holds += [(self.count, made.add()) for _ in range(holds)]
        made.release()

    @precondition(lambda self: self.holds)
    @rule(which=st.integers(0, 20))
    def release(self, which):
        self.holds.pop(which % len(self.holds))[1]()

    @rule(key=keys)
    def drop(self, key):
        assert self.held.drop(key) == self.added[key][len(self.delivered[key]) :]
        self.added[key] = self.delivered[key].copy()

    @invariant()
    def all_before_the_first_held_one_are_delivered(self):
        held = {result for result, _ in self.holds}
        for key, added in self.added.items():
            first = next((index for index, result in enumerate(added) if result in held), len(added))
            assert (self.delivered[key], self.held.results(key)) == (added[:first], added[first:])
            assert (key in self.held.queues) == (first < len(added))


TestResults = Results.TestCase
TestResults.settings = sequences()
