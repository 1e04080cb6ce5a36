"""Recovery of random task graphs under random node failures, against the model in `recovery_world.py`.

Every reference can be read in the end, no task runs more often than the faults explain, and nothing is left behind.
"""

from __future__ import annotations

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from support.models.recovery_world import World
from support.plugins.hypothesis_profiles import sequences

from ftray.exceptions import ObjectLostError, WorkerCrashedError
from ftray.owner.lineage.references import TASK_BYTES

picks = st.integers(0, 1_000)
shapes = st.sampled_from([1, 2, -2, -5])


def pick(items, number):
    return list(items)[number % len(items)]


class Recovering(RuleBasedStateMachine):
    lineage_bytes_max = 1 << 30

    def __init__(self):
        super().__init__()
        self.world = World(self.lineage_bytes_max)
        self.world.read_max = 3
        self.nodes = [b"node0", b"node1", b"node2"]
        self.faults = 0

    @initialize(calls=st.lists(st.tuples(st.lists(picks, max_size=3), shapes, picks, picks), max_size=8))
    def finished_graph(self, calls):
        """Starts where recovery has work to do: with lineage, some of it for objects that nothing holds."""
        self.world.put()
        for arguments, returns, node, _ in calls:
            self.world.call(pick(self.nodes, node), *(pick(self.world.refs, x) for x in arguments), returns=returns)
        for *_, number in calls[1:]:
            self.drop(number)

    @rule(arguments=st.lists(picks, max_size=3), returns=shapes)
    def submit(self, arguments, returns):
        refs = self.world.refs
        self.world.submit(*(pick(refs, x) for x in arguments if refs), returns=returns)

    @precondition(lambda self: self.world.tasks)
    @rule(task=picks, node=picks)
    def run(self, task, node):
        self.world.run(pick(self.world.tasks.values(), task), pick(self.nodes, node))

    @precondition(lambda self: self.world.refs)
    @rule(ref=picks)
    def read(self, ref):
        self.world.read(pick(self.world.refs, ref))

    @precondition(lambda self: self.world.refs)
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

    @rule(nodes=st.lists(picks, max_size=2))
    def suspect(self, nodes):
        suspects = {pick(self.nodes, x) for x in nodes}
        self.faults += len(suspects - self.world.logic.suspects)
        self.world.suspect(*suspects)

    @invariant()
    def is_consistent(self):
        self.world.check()

    def teardown(self):
        self.world.suspect()
        self.check_outcomes([self.world.get(ref) for ref in self.world.refs])
        self.world.check_nothing_is_left()

    def check_outcomes(self, errors):
        assert not any(errors)
        assert max(self.world.runs.values(), default=0) <= 1 + self.faults


class Failing(Recovering):
    """Reruns fail and lineage is evicted, so objects may end in errors."""

    lineage_bytes_max = 5 * TASK_BYTES

    @precondition(lambda self: self.world.tasks)
    @rule(task=picks)
    def fail(self, task):
        self.world.fail(pick(self.world.tasks.values(), task))

    def check_outcomes(self, errors):
        assert all(x is None or isinstance(x, ObjectLostError | WorkerCrashedError) for x in errors)


TestRecovering = Recovering.TestCase
TestRecovering.settings = sequences()
TestFailing = Failing.TestCase
TestFailing.settings = sequences()
