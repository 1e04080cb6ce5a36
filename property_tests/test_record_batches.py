"""A reference may be shared when its records are held and its second copies exist: not sooner, and not later."""

from __future__ import annotations

import itertools
from collections import deque
from functools import partial

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from support.plugins.hypothesis_profiles import sequences

from ftray.base.ids import PUT_INDEX
from ftray.features.succession.logic.batches import Batches
from ftray.features.succession.logic.record_log import RecordLog
from ftray.features.succession.logic.records import Records
from ftray.owner.lineage.table import Lineage
from ftray.owner.lineage.uses import Uses
from ftray.owner.references.objects import Location, ObjectTable
from ftray.owner.references.table import ReferenceTable

picks = st.lists(st.integers(0, 50), max_size=2)


class Sharing(RuleBasedStateMachine):
    """Does the work of `succession/worker/shared_references.py`. Batches and copies complete at any time."""

    def __init__(self):
        super().__init__()
        self.table = ReferenceTable(b"o" * 16)
        self.states = ObjectTable(self.table.entries)
        self.log = RecordLog(self.table, Lineage(0), Uses({}, Lineage(0)), self)
        self.batches = Batches(self.log, self.table.entries, lambda: self.has_peers)
        self.numbers = itertools.count(1)
        self.contents = {}
        """By object: itself, and all that is inside it."""
        self.large = set()
        self.copying = []
        self.copied = set()
        self.in_flight = deque()
        self.held = Records(b"", 0)
        self.waiting = {}

    @initialize(has_peers=st.sampled_from((True, True, False)))
    def start(self, has_peers):
        self.has_peers = has_peers
        self.put([], large=True)

    # --- the log's questions ---

    def unfinished(self, task_id):
        return None

    def delivered_digests(self, task_id):
        return {}

    def is_child(self, object_id):
        return False

    def is_handle(self, object_id):
        return False

    def copies_of(self, object_id):
        return 0

    def on_recorded(self, object_id, entry):
        self.batches.need_copy(object_id)

    # --- events ---

    def some(self, positions):
        return list(dict.fromkeys(list(self.contents)[x % len(self.contents)] for x in positions))

    def carry_out(self):
        while self.batches.outgoing:
            message = self.batches.outgoing.popleft()
            if message.number:
                self.in_flight.append(message)
            else:
                assert not self.has_peers
                self.held.apply(message)
        while self.batches.uncopied:
            self.copying.append(self.batches.uncopied.pop())
        while self.batches.released:
            self.batches.released.popleft()()

    def release(self, number):
        needed = self.waiting.pop(number)
        assert needed <= self.held.items.keys() and self.held.needs_successor
        assert needed & self.large <= self.copied

    @rule(inner=picks, large=st.booleans())
    def put(self, inner, large):
        object_id = next(self.numbers).to_bytes(16, "big") + PUT_INDEX
        inner = self.some(inner)
        self.states.resolve(object_id, self.table.add_owned(object_id), Location(b"n", 9) if large else b"value")
        self.table.set_contains(object_id, inner)
        self.contents[object_id] = {object_id}.union(*(self.contents[x] for x in inner))
        if large:
            self.large.add(object_id)

    @rule(first=st.integers(0, 50), more=picks)
    def share(self, first, more):
        object_ids = self.some([first, *more])
        number = next(self.numbers)
        self.waiting[number] = set().union(*(self.contents[x] for x in object_ids))
        self.log.add(object_ids)
        self.batches.flush()
        self.carry_out()
        if self.batches.wait(object_ids, partial(self.release, number)):
            self.release(number)

    @rule()
    def review(self):
        self.batches.review(has_room=True)
        self.carry_out()

    @precondition(lambda self: self.in_flight)
    @rule()
    def hold(self):
        self.held.apply(message := self.in_flight.popleft())
        self.batches.on_held(message.number)
        self.carry_out()

    @precondition(lambda self: self.copying)
    @rule(which=st.integers(0, 50))
    def copy(self, which):
        self.copied.add(object_id := self.copying.pop(which % len(self.copying)))
        self.batches.on_copied(object_id)
        self.carry_out()

    @invariant()
    def no_reference_waits_for_the_copies_of_others(self):
        assert self.in_flight or all(needed & set(self.copying) for needed in self.waiting.values())

    def teardown(self):
        while self.in_flight:
            self.hold()
        while self.copying:
            self.copy(0)
        assert not self.waiting


TestSharing = Sharing.TestCase
TestSharing.settings = sequences()


def test_sharing_a_held_put_again_waits_for_its_copy_too():
    owner = Sharing()
    owner.start(has_peers=True)
    owner.share(0, [])
    owner.hold()
    owner.share(0, [])
    assert len(owner.waiting) == 2
    owner.teardown()
