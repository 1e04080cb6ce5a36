"""The pull queue under any sequence of requests: all objects are eventually fetched, and no budget is leaked."""

from __future__ import annotations

from collections import Counter
from unittest.mock import patch

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from support.plugins.hypothesis_profiles import sequences

from ftray.store.pull_queue import PullQueue

BYTES_MAX = 100
PULLS_PER_SOURCE = 2
objects = st.integers(0, 7).map(lambda number: b"object%d" % number)


class Pulls(RuleBasedStateMachine):
    """Against a model that tracks each object's waiters."""

    def __init__(self) -> None:
        super().__init__()
        self.limit = patch("ftray.store.pull_queue.PULLS_PER_SOURCE", PULLS_PER_SOURCE)
        self.limit.start()
        self.queue = PullQueue(BYTES_MAX)
        self.wanted: dict[bytes, set[int]] = {}
        self.urgency: dict[bytes, int] = {}
        self.running: set[bytes] = set()

    @staticmethod
    def size(object_id: bytes) -> int:
        return (0, 1, 2, 10, 30, 60, 90, 210)[int(object_id[-1:])]  # the largest is larger than the bound

    @staticmethod
    def source(object_id: bytes) -> bytes:
        return b"near" if int(object_id[-1:]) % 3 else b"far"

    def full_sources(self) -> set[bytes]:
        counts = Counter(map(self.source, self.running))
        assert max(counts.values(), default=0) <= PULLS_PER_SOURCE
        return {source for source, count in counts.items() if count == PULLS_PER_SOURCE}

    def waiting(self) -> set[bytes]:
        """The objects that only urgency and the bound on bytes can hold back."""
        return {x for x in self.wanted.keys() - self.running if self.source(x) not in self.full_sources()}

    @rule(object_id=objects, urgency=st.integers(0, 2), who=st.integers(0, 3))
    def want(self, object_id: bytes, urgency: int, who: int) -> None:
        self.queue.want(object_id, self.source(object_id), self.size(object_id), urgency, who)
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
            waiting = self.waiting()
            assert pull.object_id in waiting, "its source has too many pulls"
            assert self.urgency[pull.object_id] == min(self.urgency[x] for x in waiting), "somebody is more urgent"
            self.running.add(pull.object_id)
        assert self.running or not self.wanted, "nothing runs, though something is wanted"
        if waiting := self.waiting():
            assert sum(map(self.size, self.running)) + max(map(self.size, waiting)) > BYTES_MAX, "another pull fits"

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
        try:
            self.begin()
            while self.running:
                self.done(0)
                self.begin()
        finally:
            self.limit.stop()
        assert not self.queue.pulls and not self.wanted


TestPulls = Pulls.TestCase
TestPulls.settings = sequences()
