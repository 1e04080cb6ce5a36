"""Recovery of random task graphs under random node failures, against the model in `recovery_world.py`.

Every reference can be read in the end, no task runs more often than the faults explain, and nothing is left behind.
"""

from __future__ import annotations

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from property_tests.recovery_world import World

picks = st.integers(0, 1_000)


def pick(items, number):
    return list(items)[number % len(items)]


class Recovering(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.world = World()
        self.nodes = [b"node0", b"node1", b"node2"]
        self.faults = 0

    @initialize(calls=st.lists(st.tuples(st.lists(picks, max_size=3), st.integers(1, 2), picks, picks), max_size=8))
    def finished_graph(self, calls):
        """Starts where recovery has work to do: with lineage, some of it for objects that nothing holds."""
        for arguments, returns, node, _ in calls:
            self.world.run(self.submit(arguments, returns) or self.newest, pick(self.nodes, node))
        for *_, number in calls[1:]:
            self.drop(number)

    @rule(arguments=st.lists(picks, max_size=3), returns=st.integers(1, 2))
    def submit(self, arguments, returns):
        refs = self.world.refs
        self.newest = self.world.submit(*(pick(refs, x) for x in arguments if refs), returns=returns)

    @precondition(lambda self: self.world.tasks)
    @rule(task=picks, node=picks)
    def run(self, task, node):
        self.world.run(pick(self.world.tasks.values(), task), pick(self.nodes, node))

    @precondition(lambda self: self.world.refs)
    @rule(ref=picks)
    def read(self, ref):
        self.world.read(pick(self.world.refs, ref))

    @precondition(lambda self: self.world.refs and not (self.world.tasks or self.world.searches))
    @rule(ref=picks)
    def drop(self, ref):
        self.world.drop(pick(self.world.refs, ref))

    @precondition(lambda self: self.world.searches)
    @rule()
    def answer_search(self):
        self.world.answer_search()

    @rule(node=picks)
    def replace_node(self, node):
        self.faults += 1
        self.world.kill(self.nodes.pop(node % len(self.nodes)))
        self.nodes.append(b"new%d" % self.faults)

    @invariant()
    def is_consistent(self):
        self.world.check()

    def teardown(self):
        for ref in self.world.refs:
            assert self.world.get(ref) is None
        assert max(self.world.runs.values(), default=0) <= 1 + self.faults
        self.world.check_nothing_is_left()


TestRecovering = Recovering.TestCase
