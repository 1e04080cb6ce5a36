"""Counts this owner's part of its job's cost: useful time, repeated work, and the wait for machines.

Role: shell around `tasks/costs.py`, under the runtime's lock. The task log adds successful attempts in batches, and
takes the totals to the raylet, with a row for each attempt that was repeated or did not count.

A lost attempt has reported no run time, and reading the clock for each push would slow all tasks. So its start is
estimated: for a lease by the ticks, and for an actor as the latest of the call's submission, the reply that made
room for it, and the end of the last idle period.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection

from msgspec.structs import replace

from ftray.base import system
from ftray.base.serialization.errors import describe_error
from ftray.base.wire.reactor import Alarm
from ftray.base.wire.task_messages import AttemptReport
from ftray.base.wire.task_reports import OVERTAKEN, RAISED_AND_RETRIED, WORKER_LOST, AttemptRow, Site, site_of
from ftray.gcs.history.events import NAME_CHARS_MAX, clip
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.tasks.actor_calls import ActorCalls
from ftray.owner.tasks.costs import CostLedger, Place, Work
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.records import TaskRecord

WAIT_REPORT_MS = 1_000.0


def _is_wanted(attempt: TaskRecord) -> bool:
    """Work that the program has cancelled is neither useful nor repeated. The runtime cancels copies and reruns."""
    return not attempt.cancelled or attempt.original is not None or attempt.rerun


class OwnerCosts:
    """The cost accounting of one owner. `count_finished` adds the attempts that have succeeded since its last call to
    the ledger."""

    def __init__(self, runtime: Runtime, report_soon: Callable[[], None], count_finished: Callable[[], None]) -> None:
        self._runtime = runtime
        self._dispatcher = runtime.state.dispatcher
        self.ledger = CostLedger()
        self.report_soon = report_soon
        self.count_finished = count_finished
        self.saw_loss = False
        """Whether this owner has warned of a lost node."""
        self._suspect_since_ms: dict[bytes, float] = {}
        self._waits: list[tuple[float, float]] = []
        self._waiting_since_s: float | None = None
        self._wait_alarm = Alarm(runtime.reactor, self._on_still_waiting)
        self.attempts: deque[AttemptRow] = deque(maxlen=runtime.config.task_events_max)
        """The attempts that were noted since the last report."""

    # --- run times ----------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Follows the dispatcher's tick."""
        if leases := self._dispatcher.leases:
            now_ms = self._runtime.reactor.now_ms()
            for lease in leases.values():
                if not (lease.slow_ticks and lease.inflight):
                    lease.started_ms = now_ms
        self.review_wait()

    def on_suspects(self, suspects: Collection[bytes]) -> None:
        now_ms = self._runtime.reactor.now_ms()
        self._suspect_since_ms = {node_id: self._suspect_since_ms.get(node_id, now_ms) for node_id in suspects}

    def on_calls_interrupted(self, calls: ActorCalls, started: Collection[TaskRecord]) -> None:
        for work in self.lost_calls(calls, started):
            self.add(work, useful=False)

    def lost_calls(self, calls: ActorCalls, started: Collection[TaskRecord] | None = None) -> list[Work | None]:
        """The work of calls that will never reply; by default, of all that probably run."""
        starts_ms = self._starts_ms(calls, self._runtime.reactor.now_ms())
        lost = starts_ms if started is None else started
        return [self._lost(calls, call, starts_ms.get(call, math.inf)) for call in lost]

    def on_report(self, place: Place, message: AttemptReport) -> None:
        since_ms = self._runtime.reactor.now_ms() if message.blocked else None
        self.ledger.on_report(
            place, message.task_id, message.blocked_us, since_ms, message.nested_us, message.repeated_us
        )
        if message.nested_us or message.repeated_us:
            self.report_soon()

    def on_progress_saved(self, task_id: bytes, now_ms: float) -> None:
        """Counts the time of a task's or call's running attempt until `now_ms`, on the reactor's clock, as useful.

        Of several attempts the latest is meant. Does nothing if none runs."""
        task = self._dispatcher.tasks.by_id.get(task_id)
        places: list[Lease | ActorCalls] = [*self._dispatcher.leases.values()]
        if task is not None and task.actor is not None:
            places = [task.actor]
        running = [(place, x) for place in places if (x := place.inflight.get(task_id)) and not x.cancelled]
        if running:
            place, attempt = max(running, key=lambda each: each[1].attempt)
            self.ledger.on_saved(place, attempt, self._starts_ms(place, now_ms).get(attempt, now_ms), now_ms)
            self.report_soon()

    def note(
        self,
        where: Lease | Site | None,
        attempt: TaskRecord,
        outcome: str,
        reason: str,
        ran_ms: float,
        ago_ms: float = 0.0,
    ) -> None:
        """Adds an attempt that ended `ago_ms` before now to `attempts`."""
        site = site_of({}, b"", where.node_id, where.worker_id, where.pid) if isinstance(where, Lease) else where
        if site is not None:
            end_ms = system.wall_time() * 1e3 - ago_ms
            row = AttemptRow(
                attempt.task_id.hex(),
                clip(attempt.function.name, NAME_CHARS_MAX),
                attempt.attempt,
                outcome,
                clip(reason),
                site.node_id or "",
                site.worker_id or "",
                site.pid or 0,
                int(end_ms - max(ran_ms, 0)),
                int(end_ms),
            )
            self.attempts.append(row)
            self.report_soon()

    def on_retried(
        self, where: Lease | Site | None, attempt: TaskRecord, number: int, error: bytes, work_us: int
    ) -> None:
        """Attempt `number` has raised an exception that is not its task's result."""
        kind, message, _ = describe_error(error)
        reason = f"{kind}: {message}" if message else kind
        self.note(where, replace(attempt, attempt=number), RAISED_AND_RETRIED, reason, work_us / 1e3)

    def on_unused(self, lease: Lease, attempt: TaskRecord, work_us: int) -> None:
        """Counts an attempt that returned after another one had won as repeated work."""
        self.note(lease, attempt, OVERTAKEN, "another attempt returned first", work_us / 1e3)
        self.add(self.ended(attempt, work_us), useful=False)

    def ended(self, attempt: TaskRecord, work_us: int) -> Work | None:
        """The work of an attempt that has replied. An exception is useful if it becomes the task's result."""
        return self.ledger.ended(attempt, work_us) if _is_wanted(attempt) else None

    def on_lease_lost(self, lease: Lease) -> None:
        """Accounts for the attempts on a lost lease. Call it while the lease still has its tasks."""
        if (oldest := next(iter(lease.inflight.values()), None)) is not None:
            start_ms = self._starts_ms(lease, self._runtime.reactor.now_ms())[oldest]
            self.add(self._lost(lease, oldest, start_ms), useful=False)

    def _lost(self, place: Lease | ActorCalls, attempt: TaskRecord, start_ms: float) -> Work | None:
        """The work of an attempt that will never reply."""
        if not _is_wanted(attempt):
            return None
        now_ms = self._runtime.reactor.now_ms()
        # A silent machine is declared dead long after it has stopped.
        end_ms = self._suspect_since_ms.get(place.node_id, now_ms)
        start_ms = min(start_ms, now_ms)
        if not isinstance(place, Lease):
            self.note(place.site, attempt, WORKER_LOST, "", end_ms - start_ms, now_ms - end_ms)
        elif place.kill_pending or not place.ending:  # Otherwise it has not started.
            reason = str(place.kill_pending or ("its node was lost" if place.node_lost else ""))
            self.note(place, attempt, WORKER_LOST, reason, end_ms - start_ms, now_ms - end_ms)
        return self.ledger.lost(attempt, start_ms, end_ms)

    def ran_ms(self, lease: Lease) -> float:
        """How long the lease's oldest task has run, or had when its node fell silent."""
        if lease.seen_count != lease.done_count:
            return 0.0
        return max(0.0, self._suspect_since_ms.get(lease.node_id, self._runtime.reactor.now_ms()) - lease.started_ms)

    def add(self, work: Work | None, useful: bool) -> None:
        if work is not None:
            self.ledger.add(work, useful)
            self.report_soon()

    def _starts_ms(self, place: Lease | ActorCalls, now_ms: float) -> dict[TaskRecord, float]:
        """When the attempts in flight began, on the reactor's clock. An actor's queued calls are left out."""
        if isinstance(place, Lease):
            start_ms = place.started_ms if place.seen_count == place.done_count else now_ms
            return dict.fromkeys(place.inflight.values(), start_ms)
        self.count_finished()  # It notes the last replies of each actor.
        now_s = system.wall_time()
        return {call: now_ms - (now_s - start_s) * 1000 for call, start_s in place.started()}

    # --- waiting for machines -----------------------------------------------------------------------------------------

    def review_wait(self, since_s: float | None = None) -> None:
        """`lacks_machines` may have changed, now or at `since_s`."""
        if self._runtime.shell.lacks_machines() == (self._waiting_since_s is not None):
            return
        if self._waiting_since_s is not None:
            self._waits.append((self._waiting_since_s, system.wall_time()))
            self._waiting_since_s = None
            self.report_soon()
            return
        self._waiting_since_s = since_s or system.wall_time()
        self._wait_alarm.set(WAIT_REPORT_MS)

    def _on_still_waiting(self) -> None:
        self.review_wait()
        if self._waiting_since_s is not None and not self._runtime.closed:
            self.report_soon()
            self._wait_alarm.set(WAIT_REPORT_MS)

    # --- totals -------------------------------------------------------------------------------------------------------

    def take(self) -> tuple[int, int, int, list[tuple[float, float]]]:
        """The cost in a `TaskReport`."""
        self.count_finished()
        self._runtime.features.before_cost_report()
        if self.ledger.attempts:
            self.ledger.prune()
        waits, self._waits = self._waits, []
        if self._waiting_since_s is not None:
            now_s = system.wall_time()
            waits.append((self._waiting_since_s, now_s))
            self._waiting_since_s = now_s
        return *self.ledger.take(), waits
