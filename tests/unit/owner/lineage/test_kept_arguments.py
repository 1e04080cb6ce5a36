"""Which arguments count towards the lineage's limit, and which tasks are evicted for them."""

from __future__ import annotations

from collections import deque

from ftray.owner.lineage.references import LineageReferences
from ftray.owner.lineage.table import ALL_RETURNS, Lineage
from ftray.owner.references.objects import Location, ObjectTable
from ftray.owner.references.table import ReferenceTable
from ftray.owner.references.types import ReviewLineage
from ftray.owner.tasks.records import FunctionInfo, TaskRecord

MB = 1_000_000


class Owner:
    def __init__(self) -> None:
        self.table = ReferenceTable(b"owner")
        self.lineage = Lineage(10 * MB)
        self.references = LineageReferences(self.lineage, self.table, lambda object_id: None)
        self.copied: list[bytes] = []
        self._count = 0

    def put(self, size, *inside, owner=None):
        self._count += 1
        object_id = self._count.to_bytes(16, "big") + bytes(4)
        if owner is None:
            entry = self.table.add_owned(object_id)
        else:
            entry = self.table.add_borrowed(object_id, owner, "")
            entry.local += 1
        ObjectTable(self.table.entries).resolve(object_id, entry, Location(b"node", size))
        self.table.set_contains(object_id, inside)
        return object_id

    def call(self, *arguments, size=1000, drop=()):
        result = self.put(size)
        self.table.add_submitted(arguments)
        self.drop(*drop)
        task = TaskRecord(result[:16], FunctionInfo(b"f", "f"), 1, 3, pinned_ids=arguments)
        self.references.remember(task, [result], ALL_RETURNS)
        self.table.remove_submitted(arguments)
        self.drop()
        return result

    def drop(self, *object_ids):
        self.table.remove_locals(deque(object_ids))
        while effects := self.table.take_effects():
            for effect in effects:
                if isinstance(effect, ReviewLineage):
                    self.copied += self.references.review(effect.object_id)
                else:
                    self.references.forget(self.lineage.freed(effect.object_id))

    @property
    def counted_mb(self):
        return self.references.arguments.size_bytes // MB


def test_an_argument_counts_once_and_only_when_nothing_else_holds_it():
    owner = Owner()
    table = owner.put(6 * MB)
    results = [owner.call(table, table) for _ in range(5)]
    owner.table.borrower_added(table, b"other")
    owner.drop(table)
    assert owner.counted_mb == 0
    owner.table.borrower_removed(table, b"other")
    owner.drop()
    assert owner.counted_mb == 6 and len(owner.lineage.tasks) == 5
    owner.drop(*results)
    assert not (owner.references.arguments.size_bytes or owner.table.entries or owner.table.watched)


def test_contents_count_when_the_program_has_dropped_them_too():
    owner = Owner()
    inner = owner.put(3 * MB)
    outer = owner.put(MB, inner)
    other = owner.put(MB, inner)
    result = owner.call(outer, drop=[outer, inner])
    assert owner.counted_mb == 1
    owner.drop(other)
    assert owner.counted_mb == 4
    owner.drop(result)
    assert not (owner.references.arguments.size_bytes or owner.table.entries or owner.table.watched)


def test_only_the_tasks_that_keep_large_arguments_are_evicted():
    owner = Owner()
    small = owner.put(100)
    huge = owner.put(50 * MB)
    outer = owner.put(100, huge)
    old = owner.call(small)
    heavy = owner.call(small, outer)
    owner.drop(small, outer)
    assert len(owner.lineage.tasks) == 2
    owner.drop(huge)
    assert list(owner.lineage.tasks) == [old[:16]] and owner.lineage.was_evicted(heavy)
    assert huge not in owner.table.entries


def test_a_borrowed_table_leaves_room_and_borrowed_batches_go():
    owner = Owner()
    results = []
    for count in range(1, 9):
        batch = owner.put(50 * MB, owner=b"other")
        results.append(owner.call(batch, drop=[batch]))
        assert len(owner.lineage.tasks) == min(count, 3)


def test_the_end_of_an_evicted_chain_gets_a_copy_unless_it_is_large():
    for size, copies in ((MB, 1), (5 * MB, 0)):
        owner = Owner()
        state = owner.call(size=size)
        for _ in range(5):
            batch = owner.put(2 * MB)
            state = owner.call(state, batch, size=size, drop=[state, batch])
        assert not owner.lineage.tasks and owner.copied == [state] * copies
