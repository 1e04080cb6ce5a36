"""Serializes an owner's lineage for its successor.

Role: pure. Task records point to scheduling classes, functions and actors of their process, so these are sent as plain
data and recreated. The references that the lineage holds are sent with the reference table
(`succession/logic/snapshot.py`).

Consecutive releases share a cluster, and durable actors store their unfinished calls in this form: the structures here
may only grow by trailing fields with defaults.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

import msgspec

from ftray.lineage.table import Lineage, LineageEntry, Yielded
from ftray.tasks.actor_calls import ActorCalls
from ftray.tasks.dispatch import ClassQueue, TaskDispatcher
from ftray.tasks.records import FunctionInfo, Position, TaskRecord
from ftray.wire.placement import Where

Copies = dict[bytes, tuple[int, tuple[bytes, ...]]]
"""By object that has several copies: their number and their nodes."""


class _Class(msgspec.Struct, array_like=True):
    resources: dict[str, float]
    name: str
    retriable: bool
    environment: str
    spread: bool
    where: Where | None
    group: bytes
    want_max: int


class _Function(msgspec.Struct, array_like=True, frozen=True):
    function_id: bytes
    name: str
    given: str
    max_calls: int
    place: bytes
    copies: int = 1
    timeout_s: float = 0.0


class _Task(msgspec.Struct, array_like=True):
    task_id: bytes
    function: _Function
    class_id: int | None
    actor: tuple[bytes, str] | None
    """Its id and class name."""
    retry_exceptions: bool | tuple[str, ...]
    size: int
    needs: tuple[bytes, ...]
    held: tuple[bytes, ...]
    yielded: Yielded
    # The rest are `_COPIED`.
    num_returns: int
    retries_left: int
    node_retries_left: int | None
    pinned_ids: tuple[bytes, ...]
    args: bytes
    deps: tuple[tuple[Position, bytes], ...]
    frame: bytes
    solo: bool
    attempt: int
    last_attempt: int
    method: str
    ahead_max: int
    group: str
    unstarted: int = 0
    key: bytes = b""
    slices: int = 0
    priority: float = 0.0
    durable_caller: bytes = b""


_COPIED = (
    "num_returns", "retries_left", "node_retries_left", "pinned_ids", "args", "deps", "frame", "solo", "attempt",
    "last_attempt", "method", "ahead_max", "group", "unstarted", "key", "slices", "priority", "durable_caller",
)  # fmt: skip


class PackedLineage(msgspec.Struct, array_like=True):
    """Oldest task first."""

    tasks: list[_Task]
    classes: dict[int, _Class]
    functions: dict[bytes, bytes]
    """Serialized, by id. The GCS forgets them when their job ends, which a successor may outlive."""
    lost_nodes: dict[bytes, str]
    """The nodes on which objects were lost, and why."""
    copies: Copies = {}
    evicted: tuple[bytes, ...] = ()
    """Tasks that are missing for lack of space, which the errors of their results say."""
    pinned: tuple[bytes, ...] = ()
    """The objects that stay pinned. They are listed here because the fields of the snapshot are fixed."""


def pack(
    lineage: Lineage,
    functions: Mapping[bytes, bytes],
    lost_nodes: Mapping[bytes, str],
    copies: Copies | None = None,
    pinned: tuple[bytes, ...] = (),
) -> bytes:
    """No task of the lineage may be running."""
    packed = pack_tasks(lineage.tasks.values())
    packed.functions = {x: functions[x] for x in (each.function.function_id for each in packed.tasks if not each.actor)}
    packed.lost_nodes, packed.copies, packed.evicted = dict(lost_nodes), copies or {}, lineage.evicted()
    packed.pinned = pinned
    return msgspec.msgpack.encode(packed)


def pack_tasks(entries: Iterable[LineageEntry], not_held: Collection[bytes] = ()) -> PackedLineage:
    """Without their functions. The packed tasks do not hold the arguments in `not_held`."""
    packed = PackedLineage([], {}, {}, {})
    for found in entries:
        task: TaskRecord = found.task
        info = task.function
        cls = task.cls.family if task.actor is None else None
        if cls is not None:
            packed.classes[cls.class_id] = _Class(
                cls.resources, cls.name, cls.retriable, cls.environment, cls.spread, cls.where, cls.group, cls.want_max
            )
        exceptions = task.retry_exceptions
        packed.tasks.append(
            _Task(
                task.task_id,
                _Function(
                    info.function_id, info.name, info.given, info.max_calls, info.place, info.copies, info.timeout_s
                ),
                cls.class_id if cls is not None else None,
                (task.actor.actor_id, task.actor.name) if cls is None else None,
                exceptions if exceptions is True else tuple(sorted(exceptions or ())),
                found.size,
                found.needs,
                tuple(sorted(found.held)),
                found.yielded,
                **{name: getattr(task, name) for name in _COPIED},
            )
        )
        if not_held:
            packed.tasks[-1].pinned_ids = tuple(x for x in task.pinned_ids if x not in not_held)
    return packed


def unpack(data: bytes) -> PackedLineage:
    return msgspec.msgpack.decode(data, type=PackedLineage)


def make_classes(packed: PackedLineage, dispatcher: TaskDispatcher) -> dict[int, ClassQueue]:
    """The successor's scheduling classes, by their former ids."""
    classes = {}
    for class_id, each in packed.classes.items():
        cls = classes[class_id] = dispatcher.class_for(("former", class_id), each.resources, each.name, each.retriable)
        cls.environment = each.environment
        cls.spread = each.spread
        cls.where = each.where
        cls.group = each.group
        cls.want_max = each.want_max
    return classes


def make_tasks(
    packed: PackedLineage, classes: Mapping[int, ClassQueue], actor: Callable[[bytes, str], ActorCalls]
) -> Iterable[LineageEntry]:
    """The successor's lineage. `actor(actor_id, class_name)` returns an actor's call queue."""
    functions: dict[_Function, FunctionInfo] = {}
    for each in packed.tasks:
        function = each.function
        if (info := functions.get(function)) is None:
            info = functions[function] = FunctionInfo(function.function_id, function.name, function.given)
            info.max_calls = function.max_calls
            info.place = function.place
            info.copies = function.copies
            info.timeout_s = function.timeout_s
        task = TaskRecord(
            each.task_id,
            info,
            retry_exceptions=each.retry_exceptions,
            cls=classes[each.class_id] if each.class_id is not None else None,
            actor=actor(*each.actor) if each.actor is not None else None,
            **{name: getattr(each, name) for name in _COPIED},
        )
        found = LineageEntry(each.task_id, task, each.size, each.needs, each.yielded)
        found.held.update(each.held)
        yield found
