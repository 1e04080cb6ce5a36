"""The records from which a successor restores an owner: their format, and how they become a reference table.

Role: pure. References name their owner, and their borrowers cannot be enumerated. So the owner does not change: another
process takes over its id and table. Records live only in the memory of a cluster, which runs one release.

| key | record |
| --- | --- |
| an object's id | `ObjectRecord` |
| a task's id | `PackedTasks` with that task |
| `FUNCTION` + id | the serialized function |
| `ACTOR` + id | `CreatedActor` |
| `UNSEEN` + a task's id | a mark: only recorded tasks have read its results (`lineage/uses.py`) |
| `EXIT` | `Exit` |

A running owner writes records ahead, without reference counts (`record_log.py`). After a crash, `repair` derives what
it can from them. An exiting owner writes `final_records`, which have its whole table. To other processes an exit then
looks like a briefly broken connection, and their usual recovery is enough (`owner/references/outbox.py`).

Rules
- An owner exits when it runs nothing, has no unfinished submissions, and has sent all its replies. From `final_records`
  on it receives nothing, since neither process would know of a later message.
- After a crash, a pending object counts as lost: its task is in the lineage, and runs again if its retries allow that.
- Attempts may have started since a task was recorded. The successor of a crashed owner skips attempt numbers, because
  the ids of what a task makes depend on them, and an id must never get a second meaning.

Rejected: a new owner per object (every borrower would have to be found and notified, including references in flight or
inside values); one successor with its own id for several owners (each is also a borrower, known by its id to other
owners).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import chain
from typing import Any

import msgspec

from ftray.base.ids import OBJECT_ID_BYTES, PUT_INDEX, TASK_ID_BYTES, task_id_of
from ftray.features.succession.logic.lineage_transfer import PackedClass, PackedTask, pack_task, unpack
from ftray.owner.lineage.comparison import pack_digests, unpack_digests
from ftray.owner.lineage.table import Lineage, Yielded
from ftray.owner.lineage.uses import Uses
from ftray.owner.references.objects import FAILED, IN_STORE, INLINE, PENDING, Location, ObjectTable
from ftray.owner.references.table import ReferenceTable
from ftray.owner.references.types import COVERED, AckReturns, Entry, Wait
from ftray.owner.tasks.streams import item_index

FUNCTION = b"function:"
ACTOR = b"actor:"
UNSEEN = b"unseen:"
EXIT = b"exit"
_PENDING, _INLINE, _IN_STORE, _FAILED = PENDING.value, INLINE.value, IN_STORE.value, FAILED.value
encode_record = msgspec.msgpack.Encoder().encode


class ObjectRecord(msgspec.Struct, array_like=True, gc=False):
    state: int = _PENDING
    value: bytes = b""
    """The serialized value or error, or the node of a stored object."""
    size: int = 0
    attempt: int = 0
    digest: int = 0
    """The size, attempt and digest of a stored value."""
    contains: tuple[bytes, ...] = ()
    copies: int = 0
    borrowers: tuple[bytes, ...] = ()
    """Before an exit, only the durable actors whose states refer to the object."""
    lender: tuple[bytes, str] | None = None
    """The owner of a borrowed object, and its endpoint. Before an exit, such a record has nothing else."""
    evicted: bool = False
    """Whether the object's lineage was evicted for lack of space."""
    is_child: bool = False
    """Whether it is the handle object of a durable actor's child, which only a successor can end."""
    submitted: int = 0
    """As in `Entry`. Only an exit writes this field and the following ones."""
    registration: int = COVERED
    pinned: bool = False
    acks: tuple[tuple[Any, ...], ...] = ()
    """The replies to acknowledge when the pending registration is answered."""
    covers: tuple[bytes, ...] = ()
    """The outer objects that are held until the pending registration is answered."""
    copy_nodes: tuple[bytes, ...] = ()


class CreatedActor(msgspec.Struct, array_like=True):
    """An actor that the owner has created. Before an exit, only detached actors are recorded."""

    class_name: str
    holds: tuple[bytes, ...]
    """The objects from which the actor restarts."""
    is_owned: bool = False


class Exit(msgspec.Struct, array_like=True):
    """What only an exiting owner knows about other processes and nodes."""

    handoffs: dict[Any, tuple[bytes, tuple[bytes, ...]]] = {}
    """As in `ReferenceTable`."""
    channels: dict[bytes, tuple[str, list[bytes]]] = {}
    """The endpoint of each peer, and the messages that the peer may not have received."""
    addresses: dict[bytes, tuple[str, bytes]] = {}
    """The endpoint and node of each borrower."""
    lost_nodes: dict[bytes, str] = {}
    """The nodes on which objects were lost, and why."""


class OwnerRecords(msgspec.Struct):
    """The decoded records of one owner."""

    objects: dict[bytes, ObjectRecord] = {}
    exit: Exit = msgspec.field(default_factory=Exit)
    tasks: dict[bytes, PackedTask] = {}
    classes: dict[int, PackedClass] = {}
    actors: dict[bytes, CreatedActor] = {}
    functions: dict[bytes, bytes] = {}
    """The GCS forgets the serialized functions when their job ends, which a successor may outlive."""
    unseen: set[bytes] = set()


# --- writing ---------------------------------------------------------------------------------------------------------


def value_record(entry: Entry, error: bytes | None) -> ObjectRecord:
    """Returns a record with only the value of an entry. If it has none, the record is pending or has the `error`."""
    if entry.state is INLINE:
        return ObjectRecord(_INLINE, entry.value)
    if entry.state is IN_STORE:
        return ObjectRecord(_IN_STORE, *entry.value)
    return ObjectRecord() if error is None else ObjectRecord(_FAILED, error)


def release_own_references(table: ReferenceTable, inherited: Mapping[bytes, int], keeps_pins: bool = False) -> None:
    """Releases the finished program's own references, except the counts that are `inherited`. Out-of-band pins
    are dropped too, unless `keeps_pins`: any process that has read such a reference has registered.

    Calls that still run in other threads end with the process, so their callers stop covering their arguments.
    """
    for object_id, entry in list(table.entries.items()):
        if entry.local or entry.submitted or entry.pinned:
            entry.local, entry.submitted = 0, inherited.get(object_id, 0)
            entry.pinned = entry.pinned and keeps_pins and entry.owner is None
            if table.entries.get(object_id) is entry:
                table.release(object_id, entry)
    for token in table.running_tasks():
        table.end_task(token)


def final_record(entry: Entry, error: bytes | None = None) -> ObjectRecord:
    """Returns the record of an exiting owner's entry, with all that holds it."""
    covers = entry.covers or ()
    return msgspec.structs.replace(
        value_record(entry, error),
        contains=entry.contains or (),
        borrowers=tuple(sorted(entry.borrowers or ())),
        lender=None if entry.owner is None else (entry.owner, entry.owner_endpoint),
        submitted=entry.submitted,
        registration=entry.registration,
        pinned=entry.pinned,
        acks=tuple(x.effect.token for x in covers if isinstance(x, Wait) and isinstance(x.effect, AckReturns)),
        covers=tuple(x for x in covers if not isinstance(x, Wait)),
    )


def final_records(
    objects: Mapping[bytes, ObjectRecord],
    lineage: Lineage,
    uses: Uses,
    functions: Mapping[bytes, bytes],
    actors: Mapping[bytes, CreatedActor],
    state: Exit,
) -> dict[bytes, bytes]:
    """Returns all records of an exiting owner, with the oldest task first. None of its tasks may be running."""
    return {
        **{x: encode_record(each) for x, each in objects.items()},
        **{x: pack_task(each) for x, each in lineage.tasks.items()},
        **{FUNCTION + x: code for x, code in functions.items()},
        **{ACTOR + x: encode_record(each) for x, each in actors.items()},
        **{UNSEEN + x: b"1" for x in lineage.tasks if uses.is_unseen(x, lineage.tasks)},
        EXIT: encode_record(state),
    }


# --- reading ---------------------------------------------------------------------------------------------------------


def read_records(payload: bytes) -> OwnerRecords:
    """Decodes the payload of `BecomeSuccessor`."""
    records = OwnerRecords()
    for key, data in msgspec.msgpack.decode(payload, type=dict[bytes, bytes]).items():
        if len(key) == OBJECT_ID_BYTES:
            records.objects[key] = msgspec.msgpack.decode(data, type=ObjectRecord)
        elif len(key) == TASK_ID_BYTES:
            packed = unpack(data)
            records.tasks[key] = packed.tasks[0]
            records.classes.update(packed.classes)
        elif key.startswith(FUNCTION):
            records.functions[key.removeprefix(FUNCTION)] = data
        elif key.startswith(ACTOR):
            records.actors[key.removeprefix(ACTOR)] = msgspec.msgpack.decode(data, type=CreatedActor)
        elif key.startswith(UNSEEN):
            records.unseen.add(key.removeprefix(UNSEEN))
        else:
            records.exit = msgspec.msgpack.decode(data, type=Exit)
    return records


def restore_objects(table: ReferenceTable, states: ObjectTable, records: OwnerRecords) -> None:
    """Fills the empty table of the successor, which has the owner's id."""
    entries = table.entries
    for object_id, record in records.objects.items():
        owner, endpoint = record.lender or (None, "")
        entry = Entry(owner, endpoint, submitted=record.submitted, registration=record.registration)
        entry.contains = record.contains or None
        entry.borrowers = set(record.borrowers) or None
        table.adopt(object_id, entry)
        if record.state == _IN_STORE:
            states.resolve(object_id, entry, Location(record.value, record.size, record.attempt, record.digest))
        elif record.state == _INLINE:
            states.resolve(object_id, entry, record.value)
        elif record.state == _FAILED:
            states.fail(object_id, entry, record.value)
        if record.pinned:
            table.pin_forever(object_id)
    waits: dict[Any, Wait] = {}
    for object_id, record in records.objects.items():
        for inner in record.contains:
            entries[inner].contained += 1
        for outer in record.covers:
            entries[outer].covering += 1
        for token in record.acks:
            waits.setdefault(token, Wait(AckReturns(token))).remaining += 1
        entries[object_id].covers = [*(waits[token] for token in record.acks), *record.covers] or None
    for token, (receiver, object_ids) in records.exit.handoffs.items():
        table.hand_off(token, object_ids, receiver)


# --- after a crash ---------------------------------------------------------------------------------------------------


def repair(records: OwnerRecords, worker_id: bytes, only_kept: bool, attempts_skipped: int) -> None:
    """Removes what a crashed owner's successor cannot use or does not need, and counts the references in the rest.

    With `only_kept`, only what actors need in order to restart remains. An object that the owner has borrowed from
    itself had come back after it was freed.
    """
    recorded = {x: each for x, each in records.objects.items() if each.lender is None or each.lender[0] != worker_id}
    all_tasks = list(records.tasks.values())
    _drop_incomplete(records.tasks, recorded)
    roots = [x for x, r in recorded.items() if r.lender is None and (r.borrowers or r.is_child or not only_kept)]
    roots += [x for each in records.actors.values() for x in each.holds]
    objects, tasks, results = _reachable(roots, recorded, records.tasks)
    records.objects, records.tasks = objects, tasks
    for task_id, task in tasks.items():
        _set_results(task, results.get(task_id, []), objects)
        task.last_attempt = max(task.attempt, task.last_attempt) + attempts_skipped
        task.unstarted += attempts_skipped
    for actor in records.actors.values():
        actor.holds = tuple(x for x in actor.holds if x in objects)
    for object_id in chain(*(x.pinned_ids for x in tasks.values()), *(x.holds for x in records.actors.values())):
        objects[object_id].submitted += 1
    for object_id, record in objects.items():
        record.contains = tuple(x for x in record.contains if x in objects)
        if record.state == _IN_STORE and object_id.endswith(PUT_INDEX):
            record.copies = record.copies or 2
    records.unseen -= {task_id_of(x) for task in all_tasks if task.task_id not in tasks for _, x in task.deps}


def _drop_incomplete(tasks: dict[bytes, PackedTask], objects: Collection[bytes]) -> None:
    """Removes the tasks with an argument that is not recorded and cannot be made again."""

    def lacks_argument(task: PackedTask) -> bool:
        return any(x not in objects for x in task.pinned_ids) or any(task_id_of(x) not in tasks for x in task.needs)

    for task in tasks.values():
        needs = set(task.needs)
        task.pinned_ids = tuple(x for x in task.pinned_ids if x in objects or x not in needs)
    while broken := [task_id for task_id, task in tasks.items() if lacks_argument(task)]:
        for task_id in broken:
            del tasks[task_id]


def _reachable(
    left: list[bytes], all_objects: Mapping[bytes, ObjectRecord], all_tasks: Mapping[bytes, PackedTask]
) -> tuple[dict[bytes, ObjectRecord], dict[bytes, PackedTask], dict[bytes, list[bytes]]]:
    """Returns the objects and tasks that the objects in `left` need, and the pending or stored results of each task."""
    objects: dict[bytes, ObjectRecord] = {}
    tasks: dict[bytes, PackedTask] = {}
    results: dict[bytes, list[bytes]] = {}
    while left:
        key = left.pop()
        task_id = task_id_of(key)
        if key in all_objects and key not in objects:
            record = objects[key] = all_objects[key]
            left += record.contains
            if record.lender is None and record.state in (_PENDING, _IN_STORE):
                results.setdefault(task_id, []).append(key)
                left.append(task_id)
        elif key == task_id and task_id in all_tasks and task_id not in tasks:
            task = tasks[task_id] = all_tasks[task_id]
            left += [*task.pinned_ids, *map(task_id_of, task.needs)]
    return objects, tasks, results


def _set_results(task: PackedTask, results: list[bytes], objects: Mapping[bytes, ObjectRecord]) -> None:
    """Gives a task the results that a rerun can make again, which for a generator are only its items, and their
    digests. The records of the results may be newer than the task's."""
    task.held = tuple(results)
    if task.num_returns < 0:
        indexes = {x: item_index(x, task.num_returns) for x in results}
        if not task.yielded.complete:
            stored = (index for x, index in indexes.items() if objects[x].state == _IN_STORE)
            task.yielded = Yielded(max(task.yielded.items, max(stored, default=-1) + 1), complete=False)
        task.held = tuple(x for x, index in indexes.items() if 0 <= index < task.yielded.items)
    digests = unpack_digests(task.digests)
    for object_id in task.held:
        index = item_index(object_id, task.num_returns)
        digest = objects[object_id].digest
        if digest and index != task.num_returns:  # A container is compared by its slices.
            digests[index] = digest
    task.digests = pack_digests(digests)
