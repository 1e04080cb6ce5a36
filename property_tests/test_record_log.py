"""An owner's records against a model that sees its whole table: what a successor would rebuild after any batch."""

from __future__ import annotations

import itertools

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from support.plugins.hypothesis_profiles import sequences

from ftray.base.ids import PUT_INDEX, return_id
from ftray.features.succession.logic.rebuilding import Rebuilding
from ftray.features.succession.logic.record_format import FUNCTION, encode_record, read_records, repair, restore_objects
from ftray.features.succession.logic.record_log import RecordLog
from ftray.owner.lineage.references import LineageReferences
from ftray.owner.lineage.table import ALL_RETURNS, Lineage
from ftray.owner.lineage.uses import Uses
from ftray.owner.references.objects import IN_STORE, PENDING, Location, ObjectTable
from ftray.owner.references.table import Forgot, Freed, ReferenceTable
from ftray.owner.tasks.dispatch import TaskDispatcher
from ftray.owner.tasks.records import FunctionInfo, TaskRecord
from ftray.owner.tasks.table import TaskTable
from property_tests.validators.references import check_references

OWNER = b"o" * 16
LENDER = b"l" * 16
NODE = b"n" * 16
SKIPPED = 1000
picks = st.lists(st.integers(0, 50), max_size=3)


class Records(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.table = ReferenceTable(OWNER)
        self.states = ObjectTable(self.table.entries)
        self.lineage = Lineage(1 << 30)
        self.references = LineageReferences(self.lineage, self.table, lambda object_id: None, self)
        self.log = RecordLog(self.table, self.lineage, Uses(self.table.entries, self.lineage), self)
        self.references.is_watched = True
        self.cls = TaskDispatcher(TaskTable(), 8, 8, 1000.0, 1000.0).class_for("shape", {"CPU": 1.0}, "f")
        self.numbers = itertools.count(1)
        self.held = []
        self.tasks = {}
        self.shared = set()
        self.stored = {}

    def on_lineage_changed(self, task_id, released):
        self.log.on_task_changed(task_id)

    # --- the log's questions ---

    def unfinished(self, task_id):
        return self.tasks.get(task_id)

    def delivered_digests(self, task_id):
        return {}

    def is_child(self, object_id):
        return False

    def is_handle(self, object_id):
        return False

    def function(self, function_id):
        return b"code"

    def packed_error(self, error):
        return error

    def copies_of(self, object_id):
        return 0

    def durable_borrowers_of(self, entry):
        return ()

    def on_recorded(self, object_id, entry):
        pass

    # --- the program ---

    def new_id(self):
        return next(self.numbers).to_bytes(16, "big")

    def some(self, positions):
        return list(dict.fromkeys(self.held[x % len(self.held)] for x in positions)) if self.held else []

    def send(self, review=True):
        while effects := self.table.take_effects():
            for effect in effects:
                if isinstance(effect, Freed | Forgot):
                    self.shared.discard(effect.object_id)
                    if effect.object_id in self.log.objects:
                        self.log.on_freed(effect.object_id)
                    self.references.forget(self.lineage.freed(effect.object_id))
        self.stored = {key: value for key, value in (self.stored | self.log.take(review)).items() if value}

    @rule(inner=picks, large=st.booleans())
    def put(self, inner, large):
        object_id = self.new_id() + PUT_INDEX
        self.states.resolve(object_id, self.table.add_owned(object_id), Location(NODE, 9) if large else object_id)
        self.table.set_contains(object_id, self.some(inner))
        self.held.append(object_id)

    @rule()
    def borrow(self):
        object_id = self.new_id() + PUT_INDEX
        self.table.add_borrowed(object_id, LENDER, "there").local += 1
        self.held.append(object_id)

    @rule(arguments=picks, retries=st.sampled_from((0, 3)))
    def submit(self, arguments, retries):
        task = TaskRecord(self.new_id(), FunctionInfo(b"f", "f"), 1, retries, pinned_ids=tuple(self.some(arguments)))
        task.cls = self.cls
        self.tasks[task.task_id] = task
        self.table.add_submitted(task.pinned_ids)
        self.table.add_owned(object_id := return_id(task.task_id, 0))
        self.held.append(object_id)

    @precondition(lambda self: self.tasks)
    @rule(which=st.integers(0, 50), outcome=st.sampled_from(("small", "large", "error")))
    def finish(self, which, outcome):
        task = self.tasks.pop(list(self.tasks)[which % len(self.tasks)])
        entry = self.table.entries.get(object_id := return_id(task.task_id, 0))
        if entry is not None:
            if outcome == "error":
                self.states.fail(object_id, entry, b"error")
            else:
                self.states.resolve(object_id, entry, Location(NODE, 9) if outcome == "large" else object_id)
            self.log.update(object_id)
            self.send(review=False)
            self.shared_objects_can_be_rebuilt()
            if outcome == "large":
                self.references.remember(task, [object_id], ALL_RETURNS)
        self.table.remove_submitted(task.pinned_ids)
        self.send()

    @rule(positions=picks)
    def share(self, positions):
        owned = [x for x in self.some(positions) if self.table.entries[x].owner is None]
        self.shared.update(owned)
        self.log.add(owned)
        self.send()

    @rule(positions=picks)
    def release(self, positions):
        for object_id in self.some(positions):
            self.held.remove(object_id)
            self.table.remove_local(object_id)
        self.send()

    # --- the model ---

    @invariant()
    def shared_objects_can_be_rebuilt(self):
        records = read_records(encode_record(self.stored))
        repair(records, OWNER, False, SKIPPED)
        table = ReferenceTable(OWNER)
        restore_objects(table, states := ObjectTable(table.entries), records)
        Rebuilding(table, states, crashed=True, killed=False)
        check_references(table)
        tasks = records.tasks

        def check_task(task_id):
            task = tasks[task_id]
            assert task.last_attempt >= SKIPPED
            for object_id in task.pinned_ids:
                check(object_id)
            for object_id in task.needs:
                check_task(object_id[:16])

        def check(object_id):
            old = self.table.entries[object_id]
            new = table.entries[object_id]
            task_id = object_id[:16]
            assert (new.owner, new.state, new.value, new.contains) == (old.owner, old.state, old.value, old.contains)
            for inner in old.contains or ():
                check(inner)
            if old.owner is None and (
                old.state is PENDING or (old.state is IN_STORE and task_id in self.lineage.tasks)
            ):
                assert object_id in tasks[task_id].held
                if (running := self.tasks.get(task_id)) is not None and running.retries_left:
                    assert tasks[task_id].pinned_ids == running.pinned_ids
                check_task(task_id)

        for object_id in self.shared:
            check(object_id)

    def teardown(self):
        while self.tasks:
            self.finish(0, "large")
        while self.held:
            self.release([0])
        assert [key for key in self.stored if not key.startswith(FUNCTION)] == []
        assert (self.log.count, self.log.size_bytes) == (0, 0)


TestRecords = Records.TestCase
TestRecords.settings = sequences()
