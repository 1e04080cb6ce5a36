"""Gives a durable actor the results that an earlier run has recorded (`used_results.py`), in place of their tasks.

Role: shell, not under the runtime's lock unless noted. A repeated method's task is recognised by its name in
`origins.py`, and a task that the log has as unfinished by its id.

Rule: the owner of a kept result is awaited until it answers or is dead. Giving up sooner would change the value.
"""

from __future__ import annotations

import logging
from collections.abc import Container
from functools import partial
from typing import Any

from ftray.base.ids import return_ids, task_id_of
from ftray.features.durable.actor.commits import Committer
from ftray.features.durable.actor.origins import Origins
from ftray.features.durable.actor.tracked_results import TrackedResults
from ftray.features.durable.caller.keeping import KeptReferences
from ftray.features.durable.log.records import DurableLog
from ftray.owner.references.table import LOST
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer, block
from ftray.owner.tasks.records import TaskRecord

log = logging.getLogger("ftray.durable")

Refs = list[ObjectRef[Any]]


class EarlierResults:
    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectAccess,
        content: DurableLog,
        commits: Committer,
        kept: KeptReferences,
        origins: Origins,
        tracked: TrackedResults,
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self._records = content.results
        self._commits = commits
        self._kept = kept
        self._origins = origins
        self._tracked = tracked
        self.refs: dict[bytes, Refs] = {}
        """The kept objects of each record of an earlier run."""
        self._by_name: dict[bytes, bytes] = {}
        self._unused: set[bytes] = set()

    def load(self, without: Container[bytes] = ()) -> None:
        """Takes over the log's records, after a restart or before a rollback."""
        borrow = self._objects.ref_loader(None)
        for task_id, record in list(self._records.items.items()):
            if task_id not in self.refs and task_id not in without:
                refs = [borrow(ref.object_id, ref.owner, ref.endpoint) for ref in record.refs]
                with self._runtime.lock:
                    self.refs[task_id] = refs
                    self._by_name[record.name] = task_id
                    self._unused.add(task_id)
                    self._kept.add(refs)

    def for_repeated(self, task: TaskRecord, payload: bytes) -> Refs:
        """Returns the results of a task that an earlier run has submitted too, or nothing if the task must run."""
        if not self._by_name or task.num_returns <= 0:
            return []
        name = self._origins.name_before_submission(task, payload)
        with self._runtime.lock:
            former_id = self._by_name.get(name, b"")
            record = self._records.items.get(former_id)
            if record is None or len(record.values or record.refs) != task.num_returns:
                return []
            if not record.is_passed and any(x in self._tracked.tasks for x in self._tracked.producers_for(task)):
                return []  # An argument was computed again, and the result must fit its new value.
        results = self._results(former_id, task.task_id)
        if results:
            self._origins.add_alias(task.task_id, task_id_of(results[0].binary()))
        return results

    def for_restored(self, former_id: bytes, new_id: bytes) -> Refs:
        """Returns the results of an unfinished task, or nothing. Small ones are results of the task `new_id`."""
        results = self._results(former_id, new_id)
        if results and task_id_of(results[0].binary()) == new_id:
            with self._runtime.lock:
                self._records.set(new_id, self._records.items[former_id])
                self.refs[new_id] = []
        return results

    def _results(self, former_id: bytes, new_id: bytes) -> Refs:
        runtime = self._runtime
        with runtime.lock:
            record = self._records.items.get(former_id)
            results = list(self.refs.get(former_id, ()))
            values = record.values if record is not None else ()
            for object_id, value in zip(return_ids(new_id, len(values)), values):
                runtime.states.resolve(object_id, runtime.table.add_owned(object_id), value)
                results.append(ObjectRef(object_id, self._objects))
        if not results or not self._have_owner(results):
            return []
        self._unused.discard(former_id)
        return results

    def _have_owner(self, refs: Refs) -> bool:
        runtime = self._runtime
        object_ids = [ref.binary() for ref in refs]
        answer = Answer()
        with runtime.lock:
            is_known = runtime.table.await_registration(object_ids, partial(answer.give, None))
        if not is_known:
            block(runtime.reactor, answer.waiter, None)
        return all(runtime.entries[x].registration != LOST for x in object_ids)

    def drop(self, unfinished: Container[bytes], reproduced: Container[bytes], class_name: str) -> None:
        """Drops the records of all but the unfinished tasks, because no method is left to repeat. It warns of a passed
        result that was neither used nor reproduced. Under the lock."""
        self._by_name.clear()
        missed = ""
        for task_id in [x for x in self.refs if x not in unfinished]:
            record = self._records.items.get(task_id)
            if record is not None and record.is_passed and task_id in self._unused and task_id not in reproduced:
                missed = record.function
            self._records.remove(task_id)
            self._commits.release(self.refs.pop(task_id))
        self._unused.clear()
        if missed:
            log.warning(
                "after a restart or rollback, %s could not use the result of %s that it had passed on: the result was "
                "lost, or its task was not submitted in the same way again. If that task returns another value each "
                "time, this actor and its callee now disagree. Keep the value in the state, and pass it on in a later "
                "call",
                class_name,
                missed,
            )
