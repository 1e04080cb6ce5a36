"""Puts the results on which a call to a durable actor depends into the log, before that call leaves.

Role: shell, under the runtime's lock. The callee commits what it gets. Until the sender has staged the task's end and
its method, a crash would run the task again, and the two actors would disagree on its value. `earlier_results.py` gives
the recorded results to the next run instead.

Rules
- A result is *passed* if the call has its reference. A call that leaves early may also have the value of any result
  that its method could read, so these are recorded too, within a smaller limit (`tracked_results.py`).
- A small value is in the record. Any other is kept at its owner first (`durable/caller/keeping.py`), which gives a
  stored one a second copy.
- A result inside an argument may depend on the call itself. It is recorded while it is pending, and the owner's
  successor finishes its task. If no successor would, it is recorded when it arrives.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container
from functools import partial

from ftray.base.ids import task_id_of
from ftray.features.durable.actor.commits import Committer
from ftray.features.durable.actor.origins import Origins
from ftray.features.durable.actor.result_values import ResultValues
from ftray.features.durable.actor.tracked_results import (
    READ_BYTES_MAX,
    UNRECORDED,
    Phase,
    TrackedResults,
    TrackedTask,
    size_of_result,
)
from ftray.features.durable.caller.keeping import KeptReferences
from ftray.features.durable.log.records import DurableLog, UsedResult
from ftray.owner.references.objects import FAILED, INLINE, PENDING
from ftray.owner.references.table import Entry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.records import TaskRecord

log = logging.getLogger("ftray.durable")

SHARE_OF_STATE_BUDGET = 4
"""All recorded results may take this fraction of `held_state_bytes_max`."""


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
        tracked: TrackedResults,
        unfinished: Container[bytes],
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._records = content.results
        self._commits = commits
        self._kept = kept
        self._origins = origins
        self._tracked = tracked
        self._unfinished = unfinished
        self._values = ResultValues(runtime, objects)
        self._bytes_max = runtime.config.held_state_bytes_max // SHARE_OF_STATE_BUDGET
        self.needs: dict[bytes, list[TrackedTask]] = {}
        """By withheld call: the tasks whose results must be committed before it leaves."""
        self._recorded_bytes = 0
        self._warned = False

    # --- recording ---------------------------------------------------------------------------------------------------

    def on_durable_call(self, call: TaskRecord) -> None:
        """Notes the results that a call passes on. Its own needs no record, because the callee repeats its reply."""
        tasks = self._tracked.tasks
        if tasks and (passed := [tasks[x] for x in self._tracked.producers_for(call) if x in tasks]):
            self.needs[call.task_id] = passed
            for each in passed:
                each.is_passed = True

    def before_leaving_early(self, calls: list[bytes]) -> None:
        """Records what it can in the commit that names these calls as early. They wait for the other results, also
        for those that an earlier call waits for, because they may overtake it."""
        for task in list(self._tracked.readable):
            if task.is_passed or task.task_id in self._unfinished:
                self._record(task)
            elif not task.counts_when_read:
                self._tracked.release(task)
            elif self._origins.name_of(task.task_id):
                self._record(task)
        keeping = [task for task in self._tracked.readable if task.phase is Phase.KEEPING]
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

    def when_recorded(self, object_ids: list[bytes], then: Callable[[], None]) -> None:
        """Calls back when a finished commit has the passed results among these objects."""
        found = filter(None, map(self._tracked.tasks.get, map(task_id_of, object_ids)))
        if tasks := [task for task in found if task.is_passed and not task.is_committed]:
            self._soon(partial(self._record_all, tasks, then))
        else:
            then()

    def _soon(self, callback: Callable[[], None]) -> None:
        self._runtime.reactor.call_later(0, callback)

    def _record_all(self, tasks: list[TrackedTask], send: Callable[[], None]) -> None:
        for task in tasks:
            self._record(task)
        self._kept.when_confirmed(partial(self._await_copies, tasks, send))
        self._runtime.flush()

    def _await_copies(self, tasks: list[TrackedTask], send: Callable[[], None]) -> None:
        """Waits for the values of results that were already kept while they were pending."""
        object_ids = [x for task in tasks if task.kept or task.phase is Phase.SETTLED for x in task.result_ids]
        commit = partial(self._commit, tasks, send)
        if not self._runtime.features.holds_back_references(object_ids, commit):
            commit()

    def _commit(self, tasks: list[TrackedTask], send: Callable[[], None]) -> None:
        for task in tasks:
            if task.phase is Phase.KEEPING:
                self._write(task, ())
        self._commits.commit_then(send)

    def _record(self, task: TrackedTask) -> None:
        """Writes small results to the log, or begins to keep the others."""
        if task.phase not in UNRECORDED:
            return
        entries = [entry for x in task.result_ids if (entry := self._runtime.entries.get(x)) is not None]
        states = {entry.state for entry in entries}
        if not entries or FAILED in states:
            return
        if PENDING in states and not task.is_retriable:
            self._await(task)
        elif not self._reserve(task, sum(map(size_of_result, entries))):
            self._release_if_ended(task)
        elif len(entries) < len(task.result_ids):
            self._write(task, ())  # The next run can only warn.
        elif states == {INLINE} and not any(map(_has_references, entries)):
            self._write(task, tuple(bytes(entry.value) for entry in entries))
        else:
            self._keep(task)

    def _await(self, task: TrackedTask) -> None:
        if task.phase is Phase.OPEN:
            task.enter(Phase.AWAITED)
            self._set_record(task, ())  # If a crash comes first, the next run can only warn.
            record = partial(self._record_all, [task], lambda: None)
            self._values.when_ready(list(task.result_ids), partial(self._soon, record))

    def _release_if_ended(self, task: TrackedTask) -> None:
        if task.task_id in self._tracked.ended:
            self._tracked.release(task)

    def _reserve(self, task: TrackedTask, size_bytes: int) -> bool:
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

    def _keep(self, task: TrackedTask) -> None:
        task.enter(Phase.KEEPING)
        for object_id in task.result_ids:
            self._runtime.table.add_local(object_id)
        task.kept = [ObjectRef(object_id, self._objects) for object_id in task.result_ids]
        self._kept.add(task.kept)

    def _write(self, task: TrackedTask, values: tuple[bytes, ...]) -> None:
        task.enter(Phase.RECORDED)
        self._set_record(task, values)
        self._commits.on_committed(partial(_mark_committed, task))
        self._release_if_ended(task)

    def _set_record(self, task: TrackedTask, values: tuple[bytes, ...]) -> None:
        name = b"" if task.uses_new_actor else self._origins.name_of(task.task_id)
        refs = tuple(ref.wire() for ref in task.kept)
        self._records.set(task.task_id, UsedResult(name, task.function, task.is_passed, values, refs))

    # --- settling ----------------------------------------------------------------------------------------------------

    def on_staged(self) -> None:
        """Drops the records of the tasks that no incarnation will submit again."""
        self._tracked.new_actors.clear()
        for task in [x for x in self._tracked.ended.values() if x.task_id not in self._unfinished]:
            if self._records.items:
                self._records.remove(task.task_id)
            self._settle(task)
            if task.is_passed:
                self._commits.on_committed(partial(_mark_committed, task))
        self._runtime.flush()

    def roll_back(self) -> None:
        """Forgets the tasks of methods whose state is discarded. Their records stay for the next run."""
        self._tracked.new_actors.clear()
        for task in [x for x in self._tracked.tasks.values() if x.task_id not in self._unfinished]:
            self._settle(task)

    def _settle(self, task: TrackedTask) -> None:
        self._tracked.forget(task)
        self._recorded_bytes -= task.recorded_bytes
        if task.kept:
            self._commits.release(list(task.kept))
            task.kept = ()


def _mark_committed(task: TrackedTask) -> None:
    task.is_committed = True


def _has_references(entry: Entry) -> bool:
    """Only an object's owner knows the references inside it."""
    return bool(entry.contains) if entry.owner is None else b"load_ref" in bytes(entry.value)
