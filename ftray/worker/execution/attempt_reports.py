"""Tells the owner of a running attempt how long it was blocked, and how long its children have run.

Role: shell, in workers, under the runtime's lock. See `tasks/costs.py`. An attempt that never blocks sends nothing.
The report of a short wait is not flushed, and so leaves with the reply.

The children of an actor's call stay in the actor's own totals: an actor may keep their results beyond the call.
"""

from __future__ import annotations

from msgspec import Struct

from ftray.base import system
from ftray.base.wire.reactor import Alarm, Link
from ftray.base.wire.task_messages import AttemptReport
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.costs import OwnerCosts
from ftray.worker.execution.state import WorkerState

ANNOUNCE_MS = 100.0


class _Wait(Struct):
    link: Link
    since_s: float
    threads: int = 0
    announced: bool = False


class AttemptReports:
    def __init__(self, runtime: Runtime, state: WorkerState, costs: OwnerCosts) -> None:
        self._runtime = runtime
        self._state = state
        self._costs = costs
        self._ledger = costs.ledger
        self._waits: dict[bytes, _Wait] = {}
        """By blocked task."""
        self._parent_link: Link | None = None
        self._alarm = Alarm(runtime.reactor, self._announce)

    def on_blocked(self, context: TaskContext) -> None:
        """A thread of this task or call gives up its CPU."""
        link: Link | None = getattr(context, "link", None)
        task_id = context.task_id
        if link is None or task_id not in self._state.started:
            return
        if self._state.actor is None:
            self._ledger.follow(task_id)
            self._parent_link = link
        self._waits.setdefault(task_id, _Wait(link, system.perf_counter())).threads += 1
        self._alarm.set(ANNOUNCE_MS)

    def on_unblocked(self, task_id: bytes) -> None:
        if (wait := self._waits.get(task_id)) is None:
            return
        wait.threads -= 1
        if not wait.threads:
            del self._waits[task_id]
            self._costs.count_finished()
            self._send(wait.link, task_id, wait, flush=wait.announced)

    def _announce(self) -> None:
        """If the worker is lost during a long wait, its owner must not take that for run time."""
        for task_id, wait in self._waits.items():
            if not wait.announced:
                self._send(wait.link, task_id, wait, flush=True)

    def hand_over(self) -> None:
        task_id = self._ledger.parent_id
        link = self._parent_link
        if link is not None and not link.closed and task_id in self._state.started:
            self._send(link, task_id, self._waits.get(task_id), flush=True)
        else:
            self._ledger.follow(b"")
            self._parent_link = None

    def _send(self, link: Link, task_id: bytes, wait: _Wait | None, flush: bool) -> None:
        blocked_us = 0
        if wait is not None:
            now_s = system.perf_counter()
            blocked_us = int((now_s - wait.since_s) * 1e6)
            wait.since_s = now_s
            wait.announced = True
        nested_us, repeated_us = self._ledger.take_nested() if task_id == self._ledger.parent_id else (0, 0)
        with link.reactor.lock:
            link.send(AttemptReport(task_id, blocked_us, task_id in self._waits, nested_us, repeated_us))
            if flush:
                link.reactor.flush_dirty()
