"""Follows the tasks that a crash of a durable actor would run again, and holds the results that may need a record.

Role: shell, under the runtime's lock. Every task that the actor submits passes through here. `used_results.py` records
the few on which a call to a durable actor depends.

Rule: a method may read a result, drop its reference and send the value. So the newest results are held, within a limit,
until they are recorded or their method is staged.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any, Final

from msgspec import Struct

from ftray.base.ids import INDEX0, return_ids, task_id_of
from ftray.base.serialization.codec import NONE_PICKLED
from ftray.features.durable.log.outgoing_calls import CALL_BYTES
from ftray.owner.references.objects import FAILED, INLINE, location_of
from ftray.owner.references.table import Entry
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.records import TaskRecord

READ_BYTES_MAX = 16 << 20
"""The limit on the results that are held, and on those that are recorded, only because a method may have read them."""
TRACKED_MIN = 100_000
"""Beyond this number of ended tasks, those without live results are forgotten."""


class Phase(enum.StrEnum):
    OPEN = "a crash would run the task again"
    AWAITED = "it is passed on, and its results are recorded when they arrive"
    KEEPING = "its results are being kept at their owner"
    RECORDED = "the log has its results"
    SETTLED = "the log has its end and its method, and needs no record"


TRANSITIONS: Final = {
    Phase.OPEN: (Phase.AWAITED, Phase.KEEPING, Phase.RECORDED, Phase.SETTLED),
    Phase.AWAITED: (Phase.KEEPING, Phase.RECORDED, Phase.SETTLED),
    Phase.KEEPING: (Phase.RECORDED, Phase.SETTLED),
    Phase.RECORDED: (Phase.SETTLED,),
}
UNRECORDED: Final = (Phase.OPEN, Phase.AWAITED)
_UNWRITTEN: Final = (*UNRECORDED, Phase.KEEPING)


class TrackedTask(Struct, eq=False, gc=False):
    """A task or a call of an ordinary actor, from its submission until it is settled."""

    task_id: bytes
    function: str
    result_ids: tuple[bytes, ...]
    is_retriable: bool
    counts_when_read: bool
    """False if a repeated method may need its effect: it calls an actor, or follows the creation of one."""
    uses_new_actor: bool
    phase: Phase = Phase.OPEN
    is_passed: bool = False
    is_held: bool = True
    is_committed: bool = False
    """Whether a finished commit has its record or its settlement."""
    recorded_bytes: int = 0
    kept: Sequence[ObjectRef[Any]] = ()

    def enter(self, phase: Phase) -> None:
        assert phase in TRANSITIONS[self.phase], f"a result cannot go from {self.phase.name} to {phase.name}"
        self.phase = phase


class TrackedResults:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.tasks: dict[bytes, TrackedTask] = {}
        self.ended: dict[bytes, TrackedTask] = {}
        self.readable: OrderedDict[TrackedTask, int] = OrderedDict()
        """The ended tasks without a record whose values the next early call may have, with the size of the values."""
        self.new_actors: dict[bytes, bool] = {}
        """The actors that the running methods have created, and whether all their effects end with this attempt."""
        self._readable_bytes = 0
        self._ended_max = TRACKED_MIN

    def on_submitted(self, task: TaskRecord) -> None:
        task_id = task.task_id
        count = task.num_returns
        result_ids = (task_id + INDEX0,) if count == 1 else tuple(return_ids(task_id, max(count, 0)))
        self._runtime.table.add_submitted(result_ids)
        is_retriable = task.actor is None and task.has_node_retry
        counts_when_read = task.actor is None and not self.new_actors
        uses_new_actor = not self.new_actors.keys().isdisjoint(self.producers_for(task)) if self.new_actors else False
        self.tasks[task_id] = TrackedTask(
            task_id, task.function.own_name, result_ids, is_retriable, counts_when_read, uses_new_actor
        )

    def producers_for(self, task: TaskRecord) -> list[bytes]:
        """Returns the task ids of the objects in a task's arguments, and of the objects inside those."""
        object_ids = list(task.pinned_ids)
        seen = set(object_ids)
        for object_id in object_ids:
            inner_ids = self._runtime.entries[object_id].contains or ()
            object_ids += [x for x in inner_ids if x not in seen]
            seen.update(inner_ids)
        return list(dict.fromkeys(map(task_id_of, object_ids)))

    def on_ended(self, task_id: bytes) -> None:
        task = self.tasks.get(task_id)
        if task is None or task_id in self.ended:
            return
        self.ended[task_id] = task
        size_bytes = self._size_if_data(task)
        if 0 < size_bytes <= READ_BYTES_MAX and task.phase in _UNWRITTEN:
            self.readable[task] = size_bytes
            self._readable_bytes += size_bytes
            while self._readable_bytes > READ_BYTES_MAX:
                self._release_unless_passed(next(iter(self.readable)))
        else:
            self._release_unless_passed(task)
        if len(self.ended) > self._ended_max:
            self._forget_freed()

    def _size_if_data(self, task: TrackedTask) -> int:
        """Returns the size of results, or 0 if they are not worth holding: they are errors or None, or hold objects."""
        size_bytes = 0
        for object_id in task.result_ids:
            entry = self._runtime.entries[object_id]
            if entry.state is FAILED or entry.contains:
                return 0
            if entry.value != NONE_PICKLED:
                size_bytes += size_of_result(entry)
        return size_bytes

    def _release_unless_passed(self, task: TrackedTask) -> None:
        """Passed results stay held, because they are about to be recorded."""
        entries = self._runtime.entries
        is_due = task.is_passed and task.phase in UNRECORDED
        if is_due and all(entries[x].state is not FAILED for x in task.result_ids):
            self._readable_bytes -= self.readable.pop(task, 0)
        else:
            self.release(task)

    def release(self, task: TrackedTask) -> None:
        """Stops holding the results of a task that has ended, or is forgotten."""
        if task.is_held:
            task.is_held = False
            self._readable_bytes -= self.readable.pop(task, 0)
            self._runtime.table.remove_submitted(task.result_ids)

    def forget(self, task: TrackedTask) -> None:
        task.phase = Phase.SETTLED  # Every other phase leads here.
        del self.tasks[task.task_id]
        self.ended.pop(task.task_id, None)
        self.release(task)

    def _forget_freed(self) -> None:
        live = set(map(task_id_of, self._runtime.entries))
        for task in [x for x in self.ended.values() if x.phase is Phase.OPEN and x.task_id not in live]:
            self.forget(task)
        self._ended_max = TRACKED_MIN + 2 * len(self.ended)


def size_of_result(entry: Entry) -> int:
    if entry.state is INLINE:
        return CALL_BYTES + len(entry.value)
    location = location_of(entry)
    return CALL_BYTES + (0 if location is None else location.size)
