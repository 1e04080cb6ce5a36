"""Keeps the calls that a durable actor makes to a parked one, until that is restarted.

Role: shell, under the runtime's lock. Other calls to a parked actor fail as soon as the
GCS confirms that. These may be committed with their caller's state, and nobody may ever read their error. So one fails
only when something waits for its result.
"""

from __future__ import annotations

import logging
from functools import partial

from ftray.base.ids import return_ids
from ftray.owner.features import Feature
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_errors import death_error
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.tasks.actor_calls import PARKED, ActorCalls
from ftray.owner.tasks.records import TaskRecord

log = logging.getLogger("ftray.durable")

REVIEW_MS = 200.0


class CallsToParked(Feature):
    def __init__(self, runtime: Runtime, tasks: TaskManager) -> None:
        self._runtime = runtime
        self._tasks = tasks
        self._warned: dict[bytes, bool] = {}
        """Whether the warning has been logged, for each parked actor that is being reviewed."""

    def keeps_refused_call(self, calls: ActorCalls, task: TaskRecord) -> bool:
        if calls.state != PARKED or not task.key or task.rerun or task.cancelled or task.num_returns < 0:
            return False
        if calls.actor_id not in self._warned:
            self._warned[calls.actor_id] = False
            self._runtime.reactor.call_later(REVIEW_MS, partial(self._review, calls))
        return True

    def _review(self, calls: ActorCalls) -> None:
        for task in [x for x in calls.queued() if self._is_awaited(x)] if calls.state == PARKED else ():
            if calls.take_out(task):
                self._tasks.fail(task, death_error(calls))
        self._runtime.flush()
        if calls.state != PARKED or calls.idle or self._runtime.closed:
            del self._warned[calls.actor_id]
            return
        if not self._warned[calls.actor_id]:
            self._warned[calls.actor_id] = True
            log.warning(
                "the durable actor %s (%s) is parked, and the calls that this durable actor has made to it wait until "
                "it is restarted: see `ftray list actors`",
                calls.name,
                calls.actor_id.hex(),
            )
        self._runtime.reactor.call_later(REVIEW_MS, partial(self._review, calls))

    def _is_awaited(self, task: TaskRecord) -> bool:
        entries = (self._runtime.entries.get(x) for x in return_ids(task.task_id, task.num_returns))
        return any(not isinstance(x, Feature) for entry in entries if entry is not None for x in entry.waiters or ())
