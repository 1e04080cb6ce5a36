"""The pull queue under any sequence of requests: all objects are eventually fetched, and no budget is leaked."""

from __future__ import annotations

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from support.plugins.hypothesis_profiles import sequences

from ftray.store.pull_queue import PullQueue

BYTES_MAX = 100
objects = st.integers(0, 7).map(lambda number: b"object%d" % number)


class Pulls(RuleBasedStateMachine):
    """Against a model that tracks each object's waiters."""

    def __init__(self) -> None:
        super().__init__()
        self.queue = PullQueue(BYTES_MAX)
        self.wanted: dict[bytes, set[int]] = {}
        self.urgency: dict[bytes, int] = {}
        self.running: set[bytes] = set()

    @staticmethod
    def size(object_id: bytes) -> int:
        return 30 * (object_id[-1] - ord("0"))  # the largest are larger than the bound

    @rule(object_id=objects, urgency=st.integers(0, 2), who=st.integers(0, 3))
    def want(self, object_id: bytes, urgency: int, who: int) -> None:
        self.queue.want(object_id, self.size(object_id), urgency, who)
        self.wanted.setdefault(object_id, set()).add(who)
        if object_id not in self.running:
            self.urgency[object_id] = min(urgency, self.urgency.get(object_id, 9))

    @rule(object_id=objects, who=st.integers(0, 3))
    def give_up(self, object_id: bytes, who: int) -> None:
        useless = self.queue.give_up(object_id, who)
        wanted = self.wanted.get(object_id)
        if wanted is None:
            assert not useless
            return
        wanted.discard(who)
        assert useless == (not wanted and object_id in self.running)
        if not wanted and object_id not in self.running:
            del self.wanted[object_id], self.urgency[object_id]

    @rule()
    def begin(self) -> None:
        for pull in self.queue.begin():
            waiting = self.wanted.keys() - self.running
            assert self.urgency[pull.object_id] == min(self.urgency[x] for x in waiting), "somebody is more urgent"
            self.running.add(pull.object_id)
        assert self.running or not self.wanted, "nothing runs, though something is wanted"

    @rule(number=st.integers(0, 100))
    def done(self, number: int) -> None:
        if self.running:
            object_id = sorted(self.running)[number % len(self.running)]
            self.running.discard(object_id)
            del self.urgency[object_id]
            assert self.queue.done(object_id) == self.wanted.pop(object_id)

    @invariant()
    def keeps_to_its_bound(self) -> None:
        assert len(self.running) < 2 or sum(map(self.size, self.running)) <= BYTES_MAX

    def teardown(self) -> None:
        for _ in range(10):
            self.begin()
            self.done(0)
        self.begin()
        while self.running:
            self.done(0)
            self.begin()
        assert not self.queue.pulls and not self.wanted


TestPulls = Pulls.TestCase
TestPulls.settings = sequences()
