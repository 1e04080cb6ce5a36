"""Decides which records a running owner writes ahead, so that a successor can restore it after a crash.

Role: pure. An object is *shared* when a reference to it leaves its owner. From then until it is freed it has a record,
and so has all that it depends on: the objects inside it, its unfinished task or its lineage, and their arguments.
`record_format.py` has the keys and the records.

Rules
- Each batch of changes leaves the records closed under these dependencies. A task that is ending may be neither
  unfinished nor in the lineage, so deletions wait for a batch that reviews the tasks.
- A task may for a time hold an argument that can be made again, such as a protected result. The end of that hold is
  not recorded, so the task's record may name an object that has none.
- Reference counts are not recorded. The successor holds everything until it has heard from all processes.
- A cancelled task has no record, and its pending results are recorded as failed.

Rejected: recording the borrowers (a write for each borrow); a snapshot of the table (its cost grows with the table).
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable
from typing import Protocol

import msgspec

from ftray.base.ids import TASK_ID_BYTES, task_id_of
from ftray.features.succession.logic.lineage_transfer import pack_task
from ftray.features.succession.logic.record_format import (
    ACTOR,
    FUNCTION,
    UNSEEN,
    CreatedActor,
    ObjectRecord,
    encode_record,
    value_record,
)
from ftray.owner.lineage.comparison import Digests, pack_digests
from ftray.owner.lineage.errors import may_rerun
from ftray.owner.lineage.references import TASK_BYTES
from ftray.owner.lineage.table import ALL_RETURNS, Lineage, LineageEntry, Yielded
from ftray.owner.lineage.uses import Uses
from ftray.owner.references.objects import FAILED, IN_STORE, PENDING
from ftray.owner.references.table import Entry, ReferenceTable
from ftray.owner.tasks.records import TaskRecord

FUNCTIONS_MAX = 64
"""Functions that no recorded task uses are deleted when more than this many functions are recorded."""


class Owner(Protocol):
    """What the log asks of the rest of its process."""

    def unfinished(self, task_id: bytes) -> TaskRecord | None: ...
    def delivered_digests(self, task_id: bytes) -> Digests: ...
    def is_handle(self, object_id: bytes) -> bool: ...
    def is_child(self, object_id: bytes) -> bool: ...
    def function(self, function_id: bytes) -> bytes | None: ...
    def packed_error(self, error: object) -> bytes: ...
    def copies_of(self, object_id: bytes) -> int: ...
    def durable_borrowers_of(self, entry: Entry) -> tuple[bytes, ...]: ...
    def on_recorded(self, object_id: bytes, entry: Entry) -> None:
        """An owned object that is pending or stored has got a new record."""


class RecordLog:
    """The keys that one owner has recorded, and the changes that it has yet to send."""

    def __init__(self, table: ReferenceTable, lineage: Lineage, uses: Uses, owner: Owner) -> None:
        self._entries = table.entries
        self._lineage = lineage
        self._uses = uses
        self._owner = owner
        self.objects: dict[bytes, int] = {}
        """The size of each recorded object's record."""
        self.size_bytes = 0
        self.changes: dict[bytes, bytes] = {}
        self._deleted: dict[bytes, bytes] = {}
        self._tasks: dict[bytes, tuple[int, bytes]] = {}
        """The size and function of each recorded task."""
        self._results: dict[bytes, dict[bytes, None]] = {}
        """Each task's recorded results that are pending or stored."""
        self._stale: dict[bytes, None] = {}
        """Tasks to review."""
        self._unseen: set[bytes] = set()
        self._stale_marks: dict[bytes, None] = {}
        """Tasks that may gain or lose their mark."""
        self._functions: set[bytes] = set()
        self._actors: set[bytes] = set()
        self._kept: set[bytes] = set()
        self._errors: dict[bytes, object] = {}

    @property
    def count(self) -> int:
        return len(self.objects) + len(self._actors)

    @property
    def keeps_for_actors(self) -> bool:
        return bool(self._actors or self._kept)

    @property
    def needs_review(self) -> bool:
        return bool(self._deleted or self._stale or self._stale_marks)

    def has_task(self, task_id: bytes) -> bool:
        return task_id in self._tasks

    # --- events ------------------------------------------------------------------------------------------------------

    def add(self, object_ids: Iterable[bytes]) -> None:
        """Records the objects that are not yet recorded, and their dependencies."""
        left = [x for x in object_ids if x not in self.objects]
        while left:
            object_id = left.pop()
            if object_id not in self.objects:
                self._write_object(object_id, left)

    def will_fail(self, object_id: bytes, error: object) -> None:
        """Records a pending, recorded object with the error that it is certain to get."""
        self._errors[object_id] = error
        self.update(object_id)

    def update(self, object_id: bytes) -> None:
        """Records an object again, if it is recorded."""
        if object_id in self.objects:
            left: list[bytes] = []
            self._write_object(object_id, left)
            self.add(left)

    def on_freed(self, object_id: bytes) -> None:
        """A recorded object has left the reference table."""
        if object_id not in self._entries:  # else it is back already
            self.size_bytes -= self.objects.pop(object_id)
            self._delete(object_id)
            if self._kept:
                self._kept.discard(object_id)
            if self._results:
                self._drop_result(object_id)

    def on_task_changed(self, task_id: bytes) -> bool:
        """A task was retried or cancelled, or has entered or left the lineage. Returns whether it is recorded."""
        if task_id in self._tasks or task_id in self._results:
            self._stale[task_id] = None
            return True
        return False

    def unmark(self, task_id: bytes) -> None:
        """Deletes a task's mark in the next batch, even if that reviews nothing."""
        if task_id in self._unseen:
            self._unseen.remove(task_id)
            self.changes[UNSEEN + task_id] = b""

    def add_actor(self, actor_id: bytes, class_name: str, holds: Collection[bytes]) -> None:
        self.add(holds)
        self._actors.add(actor_id)
        record = CreatedActor(class_name, tuple(x for x in holds if x in self.objects))
        self._put(ACTOR + actor_id, encode_record(record))

    def remove_actor(self, actor_id: bytes) -> None:
        if actor_id in self._actors:
            self._actors.remove(actor_id)
            self._delete(ACTOR + actor_id)

    def take(self, review: bool = True) -> dict[bytes, bytes]:
        """The next batch of changes. No task may be ending during a `review`."""
        if review:
            while self._stale:
                self._review(self._stale.popitem()[0])
            while self._stale_marks:
                self._review_mark(self._stale_marks.popitem()[0])
            if len(self._functions) > FUNCTIONS_MAX:
                for function_id in sorted(self._functions - {each for _, each in self._tasks.values()}):
                    self._functions.remove(function_id)
                    self._delete(FUNCTION + function_id)
            if self._deleted:
                self.changes.update(self._deleted)
                self._deleted.clear()
        changes, self.changes = self.changes, {}
        return changes

    # --- writing -----------------------------------------------------------------------------------------------------

    def _put(self, key: bytes, record: bytes) -> None:
        self.changes[key] = record
        if self._deleted:
            self._deleted.pop(key, None)

    def _delete(self, key: bytes) -> None:
        self._deleted[key] = b""

    def _write_object(self, object_id: bytes, left: list[bytes]) -> None:
        """Records an object, and appends the objects that it depends on to `left`."""
        entry = self._entries.get(object_id)
        owner = self._owner
        if entry is None or (entry.owner is None and owner.is_handle(object_id)):
            return  # an actor ends with its owner, or has none
        if entry.owner is not None:
            record = ObjectRecord(lender=(entry.owner, entry.owner_endpoint))
        else:
            error = entry.value if entry.state is FAILED else self._errors.get(object_id)
            record = value_record(entry, None if error is None else owner.packed_error(error))
            if entry.state is IN_STORE:
                record.copies = owner.copies_of(object_id)
            record.evicted = self._lineage.was_evicted(object_id)
            if entry.contains:
                record.contains = entry.contains
                left += entry.contains
            if entry.borrowers:
                record.borrowers = owner.durable_borrowers_of(entry)
            record.is_child = owner.is_child(object_id)
            if record.borrowers or record.is_child:
                self._kept.add(object_id)
            elif self._kept:
                self._kept.discard(object_id)
        data = encode_record(record)
        self.size_bytes += len(data) - self.objects.get(object_id, 0)
        self.objects[object_id] = len(data)
        self._put(object_id, data)
        if entry.owner is None and (entry.state is PENDING or entry.state is IN_STORE):
            task_id = object_id[:TASK_ID_BYTES]
            self._results.setdefault(task_id, {})[object_id] = None
            if task_id not in self._tasks:
                self._write_tasks(task_id, left)
            owner.on_recorded(object_id, entry)
        elif self._results:
            self._drop_result(object_id)

    def _drop_result(self, object_id: bytes) -> None:
        self._errors.pop(object_id, None)
        results = self._results.get(task_id := object_id[:TASK_ID_BYTES])
        if results is not None:
            results.pop(object_id, None)
            if not results:
                del self._results[task_id]
                self.on_task_changed(task_id)

    def _write_tasks(self, first: bytes, left: list[bytes]) -> bool:
        """Records a task, and the unrecorded lineage behind it. False if the task is unknown or not needed."""
        found = self._lineage.tasks.get(first) or self._unfinished(first)
        tasks = [found] if found is not None else []
        while tasks:
            each = tasks.pop()
            if each is not found and each.task_id in self._tasks:
                continue
            each = self._with_rerun(each) if each.runs else each
            task: TaskRecord = each.task
            function_id = task.function.function_id if task.actor is None else b""
            if function_id and function_id not in self._functions and (code := self._owner.function(function_id)):
                self._functions.add(function_id)
                self._put(FUNCTION + function_id, code)
            data = pack_task(each, {x for x in task.pinned_ids if self._is_own_handle(x)})
            self.size_bytes += len(data) - self._tasks.get(each.task_id, (0,))[0]
            self._tasks[each.task_id] = len(data), function_id
            self._put(each.task_id, data)
            if each.task_id in self._uses.tasks:
                self._stale_marks[each.task_id] = None
            left += task.pinned_ids
            tasks += [self._lineage.tasks[task_id_of(x)] for x in each.needs]
        return found is not None

    def _with_rerun(self, found: LineageEntry) -> LineageEntry:
        """The lineage takes over a rerun's budgets only at its end. It has cost nothing until it is pushed."""
        task = self._owner.unfinished(found.task_id)
        if task is None or not task.rerun:
            return found
        task = task.original or task
        record = task.for_lineage(found.task.pinned_ids)
        if not task.pushed:
            record.refund_node_retry()
        return msgspec.structs.replace(found, task=record)

    def _is_own_handle(self, object_id: bytes) -> bool:
        return self._owner.is_handle(object_id) and self._entries[object_id].owner is None

    def _unfinished(self, task_id: bytes) -> LineageEntry | None:
        task = self._owner.unfinished(task_id) if task_id in self._results else None
        if task is None or task.cancelled:
            return None
        record = (task.original or task).for_lineage(task.pinned_ids)
        if not may_rerun(record):  # it only explains the loss
            record.frame = b""
            record.args = b""
            record.pinned_ids = ()
        yielded = ALL_RETURNS if task.num_returns >= 0 else Yielded(0, complete=False)
        size = TASK_BYTES + len(record.frame) + len(record.args)
        digests = pack_digests(self._owner.delivered_digests(task_id))
        return LineageEntry(task_id, record, size, (), yielded, digests=digests)

    def _review(self, task_id: bytes) -> None:
        left: list[bytes] = []
        if not self._write_tasks(task_id, left) and task_id in self._tasks:
            self.size_bytes -= self._tasks.pop(task_id)[0]
            self._delete(task_id)
            tracked = self._uses.tasks.get(task_id)
            for each in (task_id, *(tracked.sources if tracked is not None else ())):
                self.unmark(each)
            for object_id in filter(self._lineage.was_evicted, self.results_of(task_id)):
                self._write_object(object_id, left)
        self.add(left)

    def _review_mark(self, task_id: bytes) -> None:
        if task_id in self._tasks and task_id not in self._unseen and self._uses.is_unseen(task_id, self._tasks):
            self._unseen.add(task_id)
            self._uses.tasks[task_id].is_recorded = True
            self._put(UNSEEN + task_id, b"1")

    def depended_on(self, object_ids: Iterable[bytes], wanted: Container[bytes]) -> list[bytes]:
        """The objects among `wanted` that a successor needs in order to serve `object_ids`."""
        left = list(object_ids)
        seen = set[bytes]()
        found = []
        while left:
            key = left.pop()
            if key in seen:
                continue
            seen.add(key)
            if key in wanted:
                found.append(key)
            if key in self.objects and (entry := self._entries.get(key)) is not None:
                left += entry.contains or ()
                if key in self._results.get(task_id_of(key), ()):
                    left.append(task_id_of(key))
            elif key in self._tasks and (each := self._lineage.tasks.get(key) or self._unfinished(key)) is not None:
                left += [*each.task.pinned_ids, *(task_id_of(x) for x in each.needs)]
        return found

    def results_of(self, task_id: bytes) -> list[bytes]:
        """The recorded results of a task that were pending or stored."""
        return list(self._results.get(task_id, ()))
