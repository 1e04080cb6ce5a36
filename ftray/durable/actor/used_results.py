"""Puts the results on which a call to a durable actor depends into the log, before that call leaves.

Role: shell, under the runtime's lock. The callee commits what it gets. Until the sender has staged the task's end and
its method, a crash would run the task again, and the two actors would disagree on its value. `earlier_results.py` gives
the recorded results to the next run instead.

Rules
- A result is *passed* if the call has its reference. A call that leaves early may also have the value of any result
  that its method could read, so these are held and recorded too, within a smaller limit.
- A small value is in the record. Any other is kept at its owner first (`durable/caller/keeping.py`), which gives a
  stored one a second copy.
- A result inside an argument may depend on the call itself. It is recorded while it is pending, and the owner's
  successor finishes its task.
"""

from __future__ import annotations

import enum
import logging
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import Any, Final

from msgspec import Struct

from ftray.durable.actor.commits import Committer
from ftray.durable.actor.origins import Origins
from ftray.durable.actor.result_values import ResultValues
from ftray.durable.caller.keeping import KeptReferences
from ftray.durable.log.outgoing_calls import CALL_BYTES
from ftray.durable.log.records import DurableLog, UsedResult
from ftray.ids import return_ids, task_id_of
from ftray.ownership.objects import FAILED, INLINE, PENDING, location_of
from ftray.ownership.references import Entry
from ftray.tasks.records import TaskRecord
from ftray.worker.objects.access import ObjectAccess
from ftray.worker.objects.refs import ObjectRef
from ftray.worker.runtime.state import Runtime
from ftray.worker.submission.streams import NONE_PICKLED

log = logging.getLogger("ftray.durable")

READ_BYTES_MAX = 16 << 20
"""The limit on the results that are held, and on those that are recorded, only because a method may have read them."""
SHARE_OF_STATE_BUDGET = 4
"""All recorded results may take this fraction of `held_state_bytes_max`."""
TRACKED_MIN = 100_000
"""Beyond this number of ended tasks, those without live results are forgotten."""


class Phase(enum.StrEnum):
    OPEN = "a crash would run the task again"
    KEEPING = "its results are being kept at their owner"
    RECORDED = "the log has its results"
    SETTLED = "the log has its end and its method, and needs no record"


TRANSITIONS: Final = {
    Phase.OPEN: (Phase.KEEPING, Phase.RECORDED, Phase.SETTLED),
    Phase.KEEPING: (Phase.RECORDED, Phase.SETTLED),
    Phase.RECORDED: (Phase.SETTLED,),
}


class _Task(Struct, eq=False):
    """A task or a call of an ordinary actor, from its submission until it is settled."""

    task_id: bytes
    function: str
    result_ids: list[bytes]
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
    kept: list[ObjectRef[Any]] = []

    def enter(self, phase: Phase) -> None:
        assert phase in TRANSITIONS[self.phase], f"a result cannot go from {self.phase.name} to {phase.name}"
        self.phase = phase


class UsedResults:
    """`unfinished` has the ids of the tasks that the next incarnation would submit again."""

    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectAccess,
        content: DurableLog,
        commits: Committer,
        kept: KeptReferences,
        origins: Origins,
        unfinished: Container[bytes],
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._records = content.results
        self._commits = commits
        self._kept = kept
        self._origins = origins
        self._unfinished = unfinished
        self._values = ResultValues(runtime, objects)
        self._bytes_max = runtime.config.held_state_bytes_max // SHARE_OF_STATE_BUDGET
        self.tasks: dict[bytes, _Task] = {}
        self.ended: dict[bytes, _Task] = {}
        self.readable: OrderedDict[_Task, int] = OrderedDict()
        """The ended tasks that the next early call records, with the size of their results."""
        self.needs: dict[bytes, list[_Task]] = {}
        """By withheld call: the tasks whose results must be committed before it leaves."""
        self.new_actors: set[bytes] = set()
        """The actors that the running methods have created."""
        self._readable_bytes = 0
        self._recorded_bytes = 0
        self._ended_max = TRACKED_MIN
        self._warned = False

    # --- tracking ----------------------------------------------------------------------------------------------------

    def on_submitted(self, task: TaskRecord) -> None:
        if task.key:  # A durable callee repeats its reply.
            if self.tasks and (passed := [self.tasks[x] for x in self.producers_for(task) if x in self.tasks]):
                self.needs[task.task_id] = passed
                for each in passed:
                    each.is_passed = True
            return
        result_ids = list(return_ids(task.task_id, max(task.num_returns, 0)))
        self._runtime.table.add_submitted(result_ids)
        self.tasks[task.task_id] = _Task(
            task.task_id,
            task.function.own_name,
            result_ids,
            is_retriable=task.actor is None and task.has_node_retry,
            counts_when_read=task.actor is None and not self.new_actors,
            uses_new_actor=bool(self.new_actors and self.new_actors.intersection(self.producers_for(task))),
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
        self.needs.pop(task_id, None)
        task = self.tasks.get(task_id)
        if task is None or task_id in self.ended:
            return
        self.ended[task_id] = task
        is_open = task.phase is Phase.OPEN
        entries = self._runtime.entries
        if task.is_passed and is_open and not any(entries[x].state is FAILED for x in task.result_ids):
            return  # Its results are about to be recorded.
        size_bytes = _size_if_data(map(entries.__getitem__, task.result_ids))
        if is_open and 0 < size_bytes <= READ_BYTES_MAX:
            self.readable[task] = size_bytes
            self._readable_bytes += size_bytes
            while self._readable_bytes > READ_BYTES_MAX:
                self._release(next(iter(self.readable)))
        else:
            self._release(task)
        if len(self.ended) > self._ended_max:
            self._forget_freed()

    def _release(self, task: _Task) -> None:
        self._readable_bytes -= self.readable.pop(task, 0)
        if task.is_held:
            task.is_held = False
            self._runtime.table.remove_submitted(task.result_ids)

    def _forget_freed(self) -> None:
        live = set(map(task_id_of, self._runtime.entries))
        for task in [x for x in self.ended.values() if x.phase is Phase.OPEN and x.task_id not in live]:
            self._settle(task)
        self._ended_max = TRACKED_MIN + 2 * len(self.ended)

    # --- recording ---------------------------------------------------------------------------------------------------

    def before_leaving_early(self, calls: list[bytes]) -> None:
        """Records what it can in the commit that names these calls as early."""
        read = []
        for task in list(self.readable):
            if task.task_id in self._unfinished or (task.counts_when_read and self._origins.name_of(task.task_id)):
                self._record(task)
                read.append(task)
            elif not (task.counts_when_read or task.is_passed):
                self._release(task)
        keeping = [task for task in read if task.phase is Phase.KEEPING]
        for call_id in calls if keeping else ():
            self.needs.setdefault(call_id, []).extend(keeping)

    def secure(self, call: TaskRecord, send: Callable[[], None]) -> None:
        """Calls `send` when a finished commit has all that the call needs."""
        tasks = [task for task in self.needs.pop(call.task_id) if not task.is_committed]
        if not tasks:
            send()
            return
        # The reactor calls `_record_all`, because a task's returns become ready one by one.
        record = partial(self._record_all, tasks, send)
        self._values.when_ready([object_id for _, object_id in call.deps], partial(self._soon, record))

    def _soon(self, callback: Callable[[], None]) -> None:
        self._runtime.reactor.call_later(0, callback)

    def _record_all(self, tasks: list[_Task], send: Callable[[], None]) -> None:
        for task in tasks:
            self._record(task)
        self._kept.when_confirmed(partial(self._await_copies, tasks, send))
        self._runtime.flush()

    def _await_copies(self, tasks: list[_Task], send: Callable[[], None]) -> None:
        """Waits for the values of results that were already kept while they were pending."""
        object_ids = [x for task in tasks if task.kept or task.phase is Phase.SETTLED for x in task.result_ids]
        commit = partial(self._commit, tasks, send)
        if self._runtime.escapes is None or self._runtime.escapes.escape(object_ids, commit):
            commit()

    def _commit(self, tasks: list[_Task], send: Callable[[], None]) -> None:
        for task in tasks:
            if task.phase is Phase.KEEPING:
                self._write(task, ())
        self._commits.on_committed(send)
        self._commits.commit()

    def _record(self, task: _Task) -> None:
        """Writes small results to the log, or begins to keep the others."""
        if task.phase is not Phase.OPEN:
            return
        entries = [entry for x in task.result_ids if (entry := self._runtime.entries.get(x)) is not None]
        states = {entry.state for entry in entries}
        if not entries or FAILED in states:
            return
        is_whole = len(entries) == len(task.result_ids) and (task.is_retriable or PENDING not in states)
        if self._reserve(task, sum(map(_size_of, entries))):
            if not is_whole:
                self._write(task, ())  # The next run can only warn.
            elif states == {INLINE} and not any(map(_has_references, entries)):
                self._write(task, tuple(bytes(entry.value) for entry in entries))
            else:
                self._keep(task)
        if task.task_id in self.ended:
            self._release(task)

    def _reserve(self, task: _Task, size_bytes: int) -> bool:
        if self._recorded_bytes + size_bytes <= (self._bytes_max if task.is_passed else READ_BYTES_MAX):
            task.recorded_bytes = size_bytes
            self._recorded_bytes += size_bytes
            return True
        if task.is_passed and not self._warned:
            self._warned = True
            log.warning(
                "the results that one method of a durable actor passes on are over the limit of %d MiB. After a crash, "
                "further tasks such as %s run again, and may return other values than the callee has got. Split the "
                "method, or raise the setting held_state_bytes_max, of which they may take a quarter",
                self._bytes_max >> 20,
                task.function,
            )
        return False

    def _keep(self, task: _Task) -> None:
        task.enter(Phase.KEEPING)
        for object_id in task.result_ids:
            self._runtime.table.add_local(object_id)
            task.kept.append(ObjectRef(object_id, self._objects))
        self._kept.add(task.kept)

    def _write(self, task: _Task, values: tuple[bytes, ...]) -> None:
        task.enter(Phase.RECORDED)
        name = b"" if task.uses_new_actor else self._origins.name_of(task.task_id)
        refs = tuple(ref.wire() for ref in task.kept)
        self._records.set(task.task_id, UsedResult(name, task.function, task.is_passed, values, refs))
        self._commits.on_committed(partial(_mark_committed, task))

    # --- settling ----------------------------------------------------------------------------------------------------

    def on_staged(self) -> None:
        """Drops the records of the tasks that no incarnation will submit again."""
        self.new_actors.clear()
        for task in [x for x in self.ended.values() if x.task_id not in self._unfinished]:
            self._records.remove(task.task_id)
            self._settle(task)
            if task.is_passed:
                self._commits.on_committed(partial(_mark_committed, task))
        self._runtime.flush()

    def roll_back(self) -> None:
        """Forgets the tasks of methods whose state is discarded. Their records stay for the next run."""
        self.new_actors.clear()
        for task in [x for x in self.tasks.values() if x.task_id not in self._unfinished]:
            self._settle(task)

    def _settle(self, task: _Task) -> None:
        task.enter(Phase.SETTLED)
        del self.tasks[task.task_id]
        self.ended.pop(task.task_id, None)
        self._recorded_bytes -= task.recorded_bytes
        self._release(task)
        if task.kept:
            self._commits.release(task.kept)
            task.kept = []


def _mark_committed(task: _Task) -> None:
    task.is_committed = True


def _size_of(entry: Entry) -> int:
    if entry.state is INLINE:
        return CALL_BYTES + len(entry.value)
    location = location_of(entry)
    return CALL_BYTES + (0 if location is None else location.size)


def _has_references(entry: Entry) -> bool:
    """Only an object's owner knows the references inside it."""
    return bool(entry.contains) if entry.owner is None else b"load_ref" in bytes(entry.value)


def _size_if_data(entries: Iterable[Entry]) -> int:
    """Returns the size of results, or 0 if they are not worth holding: they are errors or None, or hold objects."""
    size_bytes = 0
    for entry in entries:
        if entry.state is FAILED or entry.contains:
            return 0
        if entry.value != NONE_PICKLED:
            size_bytes += _size_of(entry)
    return size_bytes
