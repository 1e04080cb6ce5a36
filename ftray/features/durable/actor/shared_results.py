"""Leaves an unfinished task to the owner of its results, once a reference that depends on it has left the actor.

Role: shell, under the runtime's lock unless noted. After a crash, the owner's successor finishes such a task for the
other processes. If the next incarnation submitted it too, they would disagree on its results. So all its results are
kept at their owner, and get a record like those of `used_results.py`, which `earlier_results.py` reads.

Rules
- Owner recovery decides what is shared. That includes the tasks behind a reference, and the references in a value.
- The record is in the commit of the method that has shared the reference. A task to whose results the log does not
  refer needs none until it does.
- A call of an ordinary actor that allows retries gets no record, because it must keep its order with the other calls.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ftray.features.durable.actor.commits import Committer
from ftray.features.durable.actor.references import LogReferences, Refs
from ftray.features.durable.actor.tracked_results import TrackedResults
from ftray.features.durable.log.outgoing_calls import OutgoingCalls
from ftray.features.durable.log.records import DurableLog, UsedResult
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.state import Runtime


class SharedResults:
    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectAccess,
        content: DurableLog,
        commits: Committer,
        references: LogReferences,
        tracked: TrackedResults,
        outgoing: OutgoingCalls[Any],
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._records = content.results
        self._commits = commits
        self._references = references
        self._tracked = tracked
        self._outgoing = outgoing
        self.results: dict[bytes, Refs] = {}
        """All results of each shared task, until the log has its end."""
        self._new: dict[bytes, None] = {}
        """The shared tasks that `record` has yet to look at."""
        self._kept: set[bytes] = set()

    def on_shared(self, task_id: bytes) -> None:
        call = self._outgoing.calls.get(task_id)
        tracked = self._tracked.tasks.get(task_id)
        if call is None or call.ended or tracked is None or task_id in self.results:
            return
        if call.actor_id and call.item.task.has_node_retry:
            return
        for result_id in tracked.result_ids:
            self._runtime.table.add_local(result_id)
        self.results[task_id] = [ObjectRef(result_id, self._objects) for result_id in tracked.result_ids]
        self._new[task_id] = None

    def record(self, referenced: Iterable[bytes]) -> None:
        """Keeps and records what the planned commit needs. `referenced` has the unfinished tasks to whose results that
        commit adds references. In the main thread, and not under the lock."""
        with self._runtime.lock:
            due = [x for x in dict.fromkeys((*self._new, *referenced)) if self._needs_record(x)]
            self._new = {x: None for x in self._new if x in self._outgoing.uncommitted}  # A thread has made them.
            self._kept.update(due)
        self._commits.keep([ref for task_id in due for ref in self.results[task_id]])
        with self._runtime.lock:
            for task_id in due:
                former = self._records.items.get(task_id)
                if former is None or not (former.values or former.refs):
                    function = self._tracked.tasks[task_id].function
                    is_passed = former is not None and former.is_passed
                    refs = tuple(ref.wire() for ref in self.results[task_id])
                    self._records.set(task_id, UsedResult(b"", function, is_passed, (), refs))

    def _needs_record(self, task_id: bytes) -> bool:
        if task_id in self._kept or task_id not in self._outgoing.unfinished:
            return False
        return any(ref.binary() in self._references for ref in self.results.get(task_id, ()))

    def forget(self, task_ids: Iterable[bytes]) -> None:
        """Releases the results of tasks that no incarnation will restore. `used_results.py` drops their records."""
        for task_id in task_ids:
            refs = self.results.pop(task_id, [])
            self._new.pop(task_id, None)
            if task_id in self._kept:
                self._kept.remove(task_id)
                self._commits.release(refs)
