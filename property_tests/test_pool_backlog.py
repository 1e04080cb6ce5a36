"""The backlog of process workers, with a model of the socket and of workers that are slow or die."""

from __future__ import annotations

from collections import Counter, deque

from hypothesis import given
from hypothesis import strategies as st

from ftray.util.batches import EACH, MAP, Batch, Function
from ftray.util.processes.backlog import Backlog

EVENTS = st.lists(
    st.tuples(st.sampled_from(["step", "step", "step", "revoke", "die"]), st.integers(0, 2)), max_size=150
)


class World:
    def __init__(self, size, retries, count, together):
        self.backlog = Backlog(size, retries, keeps_long_batches=False, bundles=True)
        function = Function(None, True, item_us=400.0)
        for index in range(0, count, together):
            items = [None] * min(together, count - index)
            self.backlog.submit([Batch(None, index, EACH if together > 1 else MAP, function, items, len(items))])
        self.socket = deque()
        self.workers = [None] * size
        """Each busy worker's parcel, the batches that it was sent, and how many it has started and may start."""
        self.starts = []
        self.ended = []

    def dispatch(self):
        while parcel := self.backlog.next_parcel(lambda batch: 10):
            self.socket.append((parcel, list(parcel.batches.values())))

    def step(self, at):
        if self.workers[at] is None:
            if self.socket:
                parcel, batches = self.socket.popleft()
                self.workers[at] = [parcel, batches, 0, len(batches)]
            return
        parcel, batches, started, limit = self.workers[at]
        if started:
            self.ended.append(parcel.batches.pop(started - 1).index)
        if started < limit:
            self.starts.append(batches[started].index)
            self.workers[at][2] += 1
        else:
            self.backlog.on_done(parcel, 400.0 * parcel.count)
            self.workers[at] = None

    def revoke(self, at):
        if (worker := self.workers[at]) is not None and len(self.workers) > 1:
            worker[3] = worker[2]
            self.backlog.on_revoked(worker[0], worker[2])

    def die(self, at):
        if (worker := self.workers[at]) is not None:
            while self.socket:
                self.backlog.take_back(self.socket.popleft()[0])
            if (failed := self.backlog.on_died(worker[0], worker[2])) is not None:
                self.ended.append(failed.index)
            self.workers[at] = None
            return worker[1][worker[2] - 1].index if worker[2] else None


@given(st.integers(1, 3), st.integers(0, 2), st.integers(0, 40), st.sampled_from([1, 8]), EVENTS)
def test_each_batch_ends_once_and_starts_again_only_after_its_own_death(size, retries, count, together, events):
    world = World(size, retries, count, together)
    deaths = Counter()
    for kind, at in [*events, *(("step", at) for _ in range(4 * count) for at in range(size))]:
        world.dispatch()
        deaths[getattr(world, kind)(at % size)] += 1
        pending = [batch.index for batch in world.backlog.pending]
        assert pending == sorted(pending)
    assert sorted(world.ended) == list(range(count))
    assert Counter(world.starts) == {index: min(deaths[index], retries) + 1 for index in range(count)}
    assert size > 1 or world.starts == sorted(world.starts)
