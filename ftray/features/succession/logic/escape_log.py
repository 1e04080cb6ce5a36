"""The records from which a successor rebuilds a crashed owner: what to write, and how to read it back.

Role: pure. An object *escapes* when a reference to it leaves its owner. From then until it is freed it has a record,
and so has all that it depends on: the objects inside it, its unfinished task or its lineage, and their arguments.

| key | record |
| --- | --- |
| an object's id | `ObjectRecord` |
| a task's id | `PackedTasks` with that task |
| `FUNCTION` + id | the serialized function |
| `ACTOR` + id | `Arguments` of a detached actor |
| `UNSEEN` + a task's id | a mark: only recorded tasks have read its results (`lineage/uses.py`) |

Rules
- Each batch of changes leaves the records closed under these dependencies. A task that is ending may be neither
  unfinished nor in the lineage, so deletions wait for a batch that reviews the tasks.
- A task may for a time hold an argument that can be made again, such as a protected result. The end of that hold is
  not recorded, so the task's record may name an object that has none.
- Reference counts are not recorded. The successor holds everything until it has heard from all processes.
- A successor treats a pending object as lost: its task is in the lineage, and runs again if its retries allow that.
- A cancelled task has no record, and its pending results are recorded as failed.
- Attempts may have started since a task was recorded. The successor skips attempt numbers, because the ids of what
  a task makes depend on them, and an id must never get a second meaning.

Rejected: recording the borrowers (a write for each borrow); a snapshot of the table (its cost grows with the table).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping
from typing import Protocol

import msgspec

from ftray.base.ids import OBJECT_ID_BYTES, PUT_INDEX, TASK_ID_BYTES, BinaryTaskId, task_id_of
from ftray.features.succession.logic.lineage_transfer import PackedClass, PackedLineage, PackedTask, pack_tasks, unpack
from ftray.features.succession.logic.snapshot import EntrySnapshot, OwnerSnapshot, TableSnapshot
from ftray.owner.lineage.comparison import Digests, pack_digests, unpack_digests
from ftray.owner.lineage.errors import may_rerun
from ftray.owner.lineage.references import TASK_BYTES
from ftray.owner.lineage.table import ALL_RETURNS, Lineage, LineageEntry, Yielded
from ftray.owner.lineage.uses import Uses
from ftray.owner.references.objects import FAILED, IN_STORE, INLINE, PENDING, Location, Resolution
from ftray.owner.references.table import COVERED, Entry, ReferenceTable
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.streams import item_index

FUNCTION = b"function:"
ACTOR = b"actor:"
UNSEEN = b"unseen:"
FUNCTIONS_MAX = 64
"""Functions that no recorded task uses are deleted when more than this many functions are recorded."""
_PENDING = PENDING.value
_INLINE = INLINE.value
_IN_STORE = IN_STORE.value
_FAILED = FAILED.value
_encode = msgspec.msgpack.Encoder().encode


class ObjectRecord(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    state: int = _PENDING
    value: bytes = b""
    """The serialized value or error, or the node of a stored object."""
    contains: tuple[bytes, ...] = ()
    size: int = 0
    copies: int = 0
    keepers: tuple[bytes, ...] = ()
    """The durable actors whose states refer to the object."""
    lender: tuple[bytes, str] | None = None
    """The owner of a borrowed object, and its endpoint. The record of such an object has nothing else."""
    evicted: bool = False
    """Whether the object's lineage was evicted for lack of space."""
    is_child: bool = False
    """Whether it is the handle object of a durable actor's child, which only a successor can end."""
    attempt: int = 0
    digest: int = 0
    """The attempt and the digest of a stored value."""


class Arguments(msgspec.Struct, array_like=True):
    """The objects from which a detached actor restarts."""

    class_name: str
    holds: tuple[bytes, ...]


class Owner(Protocol):
    """What the log asks of the rest of its process."""

    def unfinished(self, task_id: bytes) -> TaskRecord | None: ...
    def delivered_digests(self, task_id: bytes) -> Digests: ...
    def is_handle(self, object_id: bytes) -> bool: ...
    def is_child(self, object_id: bytes) -> bool: ...
    def function(self, function_id: bytes) -> bytes | None: ...
    def packed_error(self, error: object) -> bytes: ...
    def copies_of(self, object_id: bytes) -> int: ...
    def keepers_of(self, entry: Entry) -> tuple[bytes, ...]: ...
    def on_recorded(self, object_id: bytes, entry: Entry) -> None:
        """An owned object that is pending or stored has got a new record."""


class EscapeLog:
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
        self._put(ACTOR + actor_id, _encode(Arguments(class_name, tuple(x for x in holds if x in self.objects))))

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
        elif entry.state is INLINE:
            record = ObjectRecord(_INLINE, entry.value)
        elif entry.state is IN_STORE:
            record = ObjectRecord(_IN_STORE, entry.value.node_id, (), entry.value.size, owner.copies_of(object_id))
            record.attempt, record.digest = entry.value.attempt, entry.value.digest
        else:
            error = entry.value if entry.state is FAILED else self._errors.get(object_id)
            record = ObjectRecord() if error is None else ObjectRecord(_FAILED, owner.packed_error(error))
        if entry.owner is None:
            record.evicted = self._lineage.was_evicted(object_id)
            if entry.contains:
                record.contains = entry.contains
                left += entry.contains
            if entry.borrowers:
                record.keepers = owner.keepers_of(entry)
            record.is_child = owner.is_child(object_id)
            if record.keepers or record.is_child:
                self._kept.add(object_id)
            elif self._kept:
                self._kept.discard(object_id)
        data = _encode(record)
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
            data = _encode(pack_tasks([each], {x for x in task.pinned_ids if self._is_own_handle(x)}))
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


# --- reading ---------------------------------------------------------------------------------------------------------


class _Records(msgspec.Struct):
    """The decoded records of one owner."""

    objects: dict[bytes, ObjectRecord] = {}
    tasks: dict[BinaryTaskId, PackedTask] = {}
    actors: dict[bytes, Arguments] = {}
    functions: dict[bytes, bytes] = {}
    classes: dict[BinaryTaskId, dict[int, PackedClass]] = {}
    """The scheduling class of each task, by its id in the owner. An actor call has none."""
    unseen: set[bytes] = set()


def read_records(
    worker_id: bytes, records: Mapping[bytes, bytes], only_kept: bool, attempts_skipped: int
) -> tuple[OwnerSnapshot, PackedLineage]:
    """Returns the state that a successor takes over from a crashed owner.

    The snapshot has no borrowers but durable actors, and may have pending objects. With `only_kept` it has only what
    actors need in order to restart.
    """
    decoded = _decode(worker_id, records)
    all_tasks = list(decoded.tasks.values())
    _drop_incomplete(decoded.tasks, decoded.objects)
    objects, tasks, results = _reachable(decoded, only_kept)
    lineage = PackedLineage([], {}, decoded.functions, {})
    for task_id, task in tasks.items():
        _set_results(task, results.get(task_id, []), objects)
        _add_digests(task, objects)
        task.last_attempt = max(task.attempt, task.last_attempt) + attempts_skipped
        task.unstarted += attempts_skipped
        lineage.tasks.append(task)
        lineage.classes.update(decoded.classes[task_id])
    for object_id, record in objects.items():
        if record.state == _IN_STORE and (record.copies or object_id.endswith(PUT_INDEX)):
            lineage.copies[object_id] = record.copies or 2, ()
    lineage.evicted = tuple(task_id_of(x) for x, record in objects.items() if record.evicted)
    read_by_dropped = {task_id_of(x) for task in all_tasks if task.task_id not in tasks for _, x in task.deps}
    lineage.unseen = tuple(x for x in tasks if x in decoded.unseen and x not in read_by_dropped)
    return _snapshot(objects, lineage, decoded.actors), lineage


def _decode(worker_id: bytes, records: Mapping[bytes, bytes]) -> _Records:
    decoded = _Records()
    for key, data in records.items():
        if len(key) == OBJECT_ID_BYTES:
            record = msgspec.msgpack.decode(data, type=ObjectRecord)
            if record.lender is None or record.lender[0] != worker_id:  # else it came back after it was freed
                decoded.objects[key] = record
        elif len(key) == TASK_ID_BYTES:
            packed = unpack(data)
            task_id = BinaryTaskId(key)
            decoded.tasks[task_id] = packed.tasks[0]
            decoded.classes[task_id] = packed.classes
        elif key.startswith(FUNCTION):
            decoded.functions[key.removeprefix(FUNCTION)] = data
        elif key.startswith(ACTOR):
            decoded.actors[key.removeprefix(ACTOR)] = msgspec.msgpack.decode(data, type=Arguments)
        elif key.startswith(UNSEEN):
            decoded.unseen.add(key.removeprefix(UNSEEN))
    return decoded


def _reachable(
    decoded: _Records, only_kept: bool
) -> tuple[dict[bytes, ObjectRecord], dict[BinaryTaskId, PackedTask], dict[BinaryTaskId, list[bytes]]]:
    """Returns the objects and tasks that the successor needs, and the pending or stored results of each task."""
    owned = ((x, each) for x, each in decoded.objects.items() if each.lender is None)
    left = [x for x, each in owned if each.keepers or each.is_child or not only_kept]
    left += [x for each in decoded.actors.values() for x in each.holds]
    objects: dict[bytes, ObjectRecord] = {}
    tasks: dict[BinaryTaskId, PackedTask] = {}
    results: dict[BinaryTaskId, list[bytes]] = {}
    while left:
        key = left.pop()
        task_id = task_id_of(key)
        if key in decoded.objects and key not in objects:
            record = objects[key] = decoded.objects[key]
            left += record.contains
            if record.lender is None and record.state in (_PENDING, _IN_STORE):
                results.setdefault(task_id, []).append(key)
                left.append(task_id)
        elif key == task_id and task_id in decoded.tasks and task_id not in tasks:
            task = tasks[task_id] = decoded.tasks[task_id]
            left += [*task.pinned_ids, *map(task_id_of, task.needs)]
    return objects, tasks, results


def _set_results(task: PackedTask, results: list[bytes], objects: Mapping[bytes, ObjectRecord]) -> None:
    """Records which of its results a rerun of the task can make again. For a generator, those are only its items."""
    task.held = tuple(results)
    if task.num_returns < 0:
        indexes = {x: item_index(x, task.num_returns) for x in results}
        if not task.yielded.complete:
            stored = (index for x, index in indexes.items() if objects[x].state == _IN_STORE)
            task.yielded = Yielded(max(task.yielded.items, max(stored, default=-1) + 1), complete=False)
        task.held = tuple(x for x, index in indexes.items() if 0 <= index < task.yielded.items)


def _add_digests(task: PackedTask, objects: Mapping[bytes, ObjectRecord]) -> None:
    """Adds the digests of the stored results, whose records may be newer than their task's."""
    digests = unpack_digests(task.digests)
    for object_id in task.held:
        index = item_index(object_id, task.num_returns)
        digest = objects[object_id].digest
        if digest and index != task.num_returns:  # A container is compared by its slices.
            digests[index] = digest
    task.digests = pack_digests(digests)


def _snapshot(
    objects: dict[bytes, ObjectRecord], lineage: PackedLineage, actors: dict[bytes, Arguments]
) -> OwnerSnapshot:
    arguments = {x: tuple(filter(objects.__contains__, each.holds)) for x, each in actors.items()}
    submitted = Counter(x for task in lineage.tasks for x in task.pinned_ids)
    submitted.update(x for object_ids in arguments.values() for x in object_ids)
    entries = []
    values: dict[bytes, Resolution] = {}
    for object_id, record in objects.items():
        owner, endpoint = record.lender or (None, "")
        contains = tuple(x for x in record.contains if x in objects)
        counts = submitted[object_id], record.keepers, contains
        entries.append(EntrySnapshot(object_id, owner, endpoint, COVERED, *counts))
        if record.state == _IN_STORE:
            values[object_id] = Location(record.value, record.size, record.attempt, record.digest)
        elif record.state == _INLINE:
            values[object_id] = record.value
    errors = {x: record.value for x, record in objects.items() if record.state == _FAILED}
    detached = {x: (each.class_name, False, arguments[x]) for x, each in actors.items()}
    return OwnerSnapshot(TableSnapshot(tuple(entries), ()), values, errors, {}, {}, detached)


def _drop_incomplete(tasks: dict[BinaryTaskId, PackedTask], objects: Collection[bytes]) -> None:
    """Removes the tasks with an argument that is not recorded and cannot be made again."""

    def lacks_argument(task: PackedTask) -> bool:
        return any(x not in objects for x in task.pinned_ids) or any(task_id_of(x) not in tasks for x in task.needs)

    for task in tasks.values():
        needs = set(task.needs)
        task.pinned_ids = tuple(x for x in task.pinned_ids if x in objects or x not in needs)
    while broken := [task_id for task_id, task in tasks.items() if lacks_argument(task)]:
        for task_id in broken:
            del tasks[task_id]
