"""Backup attempts: a task runs on several nodes at once, and the first result counts.

Role: pure, in the owner. A task gets a backup when all of its attempts are on suspect nodes, or when it is
`speculative` and straggles. During that *race* the task's record stays here, with its argument references and retry
budgets. The dispatcher holds one copy for each attempt (`TaskRecord.original` is set).

| an attempt | while others run | if it is the last one |
| --- | --- | --- |
| returns, or yields a new item | it wins, and the others are cancelled | it wins |
| raises, or its worker dies | it is dropped | the task is retried or fails as usual |

A cancelled copy is *stale*: whatever it sends is discarded.

Rules
- A backup costs nothing until it is pushed to a worker. Until then it is withdrawn if the node comes back, or if the
  last attempt ends, because the other nodes may stay full for ever.
- Live attempts are on different nodes.
- A lease with a stale attempt takes no more tasks, so it never holds two attempts of one task.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from msgspec import Struct
from msgspec.structs import replace

from ftray.owner.tasks.dispatch import ClassQueue, Lease, TaskDispatcher
from ftray.owner.tasks.effects import (
    CancelAttempt,
    Push,
)
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import ENDED, NEW, PAUSED, QUEUED, RACING, SENT, SETTLING, THROTTLED, WAITING

FAILURES_MAX = 3
"""The number of failed backups after which a task waits for its suspect node."""


class Race(Struct, eq=False):
    """The concurrent attempts of one task."""

    task: TaskRecord
    speculative: bool
    running: dict[Lease, TaskRecord] = {}
    queued: TaskRecord | None = None
    """A backup that waits for a lease or for its arguments."""
    failures: int = 0


class Backups:
    """All races of one owner. `may_be_fatal(task, count)` says whether a task may be what has silenced so many nodes.
    It then gets no backup, which would be the next."""

    __slots__ = ("_dispatcher", "_may_be_fatal", "_suspects", "_tasks", "races")

    def __init__(self, dispatcher: TaskDispatcher, may_be_fatal: Callable[[TaskRecord, int], bool]) -> None:
        self._dispatcher = dispatcher
        self._tasks = dispatcher.tasks
        self._suspects: Collection[bytes] = ()
        self.races: dict[bytes, Race] = {}
        self._may_be_fatal = may_be_fatal

    # --- starting ----------------------------------------------------------------------------------------------------

    def on_suspects(self, suspects: Collection[bytes]) -> None:
        """The set of suspect nodes has changed."""
        self._suspects = suspects
        for lease in [lease for lease in self._dispatcher.leases.values() if lease.node_id in suspects]:
            self._dispatcher.close(lease)
            for task in list(lease.inflight.values()):
                if task.original is None and task.has_node_retry:
                    self._open(lease, task, speculative=False)
        for race in list(self.races.values()):
            self._review(race)

    def on_straggler(self, lease: Lease, task: TaskRecord) -> None:
        """A speculative task takes much longer than usual."""
        if task.original is None and not task.cancelled and self._dispatcher.has_variants(lease.cls):
            self._queue(self._open(lease, task, speculative=True), self._dispatcher.away(lease.cls, lease.node_id))

    def on_push(self, lease: Lease, attempt: TaskRecord) -> bool:
        """Numbers and charges a backup that is about to be sent. False if it must not be sent."""
        if attempt.cancelled:
            return False
        race = self.races[attempt.task_id]
        race.queued = None
        if attempt.cls.speculative:
            race.task.next_attempt()
        elif not race.task.spend_node_retry():
            return False
        attempt.attempt = race.task.attempt
        race.running[lease] = attempt
        return True

    def _open(self, lease: Lease, task: TaskRecord, speculative: bool) -> Race:
        race = self.races[task.task_id] = Race(task, speculative)
        race.running[lease] = lease.inflight[task.task_id] = replace(task, original=task, pinned_ids=())
        self._tasks.move(task, RACING)
        return race

    def _queue(self, race: Race, cls: ClassQueue) -> None:
        task = race.task
        race.queued = replace(task, original=task, pinned_ids=(), cls=cls, solo=task.solo or cls.speculative, state=NEW)
        self._dispatcher.enqueue_first(race.queued)

    def _review(self, race: Race) -> None:
        reachable = self._reachable(race)
        if reachable is None:
            if race.queued is None and race.failures < FAILURES_MAX and race.task.has_node_retry:
                if not self._may_be_fatal(race.task, len(race.running)):
                    self._queue(race, race.task.cls)
        elif self._tasks.yields(race.task) or (len(race.running) == 1 and not race.speculative):
            self.win(race.running[reachable])  # a stream follows one attempt, so it does not wait for the result
        elif race.queued is not None and not race.queued.cls.speculative:
            self._withdraw(race.queued)
            race.queued = None

    def _reachable(self, race: Race) -> Lease | None:
        """The lease of the oldest attempt on a node that is not suspect."""
        return next((lease for lease in race.running if lease.node_id not in self._suspects), None)

    # --- ending ------------------------------------------------------------------------------------------------------

    def win(self, attempt: TaskRecord, force: bool = False, recursive: bool = False) -> TaskRecord | None:
        """Ends the race in favour of this attempt and returns the task; None if the attempt is stale.

        Children of the losers go on unless the task is speculative: others may hold references to their results.
        """
        if attempt.cancelled:
            return None
        race = self.races.pop(attempt.task_id)
        task = race.task
        task.attempt = attempt.attempt
        task.expect_us = attempt.expect_us
        self._tasks.move(task, SENT if attempt.state is SENT else SETTLING)
        if race.queued is not None:
            self._withdraw(race.queued)
        for lease, each in race.running.items():
            if each is not attempt:
                self._cancel(lease, each, force, recursive or race.speculative)
            elif task.state is SENT:
                task.push_number = attempt.push_number
                lease.inflight[task.task_id] = task
        return task

    def lose(self, attempt: TaskRecord, final: bool = False) -> TaskRecord | None:
        """An attempt has ended without a result. Returns the task if no other attempt runs. `final`: another backup
        would fail in the same way."""
        if attempt.cancelled:
            return None
        race = self.races[attempt.task_id]
        race.failures = FAILURES_MAX if final else race.failures + 1
        if attempt is race.queued:
            race.queued = None
            attempt.cancelled = True
            return None
        if len(race.running) == 1:
            return self.win(attempt)
        race.running = {lease: each for lease, each in race.running.items() if each is not attempt}
        self._review(race)
        return None

    def reject(self, lease: Lease, attempt: TaskRecord) -> None:
        """Stops a backup that yields other items than the attempt before it, unless that one has ended."""
        if len(self.races[attempt.task_id].running) > 1:
            self.lose(attempt, final=True)
            self._cancel(lease, attempt, force=False, recursive=False)

    def restart(self, task: TaskRecord, force: bool) -> None:
        """Makes the attempts of a task stale that workers have, and queues a new one."""
        if task.state is RACING:
            self.keep_one(task)
        lease = self._dispatcher.lease_of(task) if task.state is SENT else None
        if lease is None or task.cancelled or Push(lease, task) in self._dispatcher.effects:
            return
        lease.inflight[task.task_id] = replace(task, original=task, pinned_ids=())
        self._cancel(lease, lease.inflight[task.task_id], force, recursive=False)
        self._tasks.move(task, SETTLING)
        task.next_attempt()
        self._dispatcher.requeue([task])

    def keep_one(self, task: TaskRecord, force: bool = False, recursive: bool = False) -> None:
        """Cancels all attempts of a racing task but one."""
        race = self.races[task.task_id]
        self.win(race.running[self._reachable(race) or next(iter(race.running))], force, recursive)

    def abandon(self, task: TaskRecord) -> None:
        """Makes a task stale, wherever it is. Its results are not needed, and its record must not be used again."""
        if task.state is RACING:
            self.keep_one(task)
        self._tasks.abandon(task)
        if (lease := self._dispatcher.lease_of(task)) is None:
            self._withdraw(task)
        else:
            self._cancel(lease, task, force=False, recursive=False)

    def _cancel(self, lease: Lease, attempt: TaskRecord, force: bool, recursive: bool) -> None:
        attempt.cancelled = True
        if lease.inflight.get(attempt.task_id) is attempt:
            self._dispatcher.close(lease)
            self._dispatcher.effects.append(CancelAttempt(lease, attempt, force, recursive))

    def _withdraw(self, record: TaskRecord) -> None:
        """Cancels a record that has not been sent. If it has a lease already, `on_push` stops it."""
        if record.state in (QUEUED, THROTTLED):
            self._dispatcher.cancel_queued(record)
        elif record.state in (WAITING, PAUSED):
            self._tasks.move(record, ENDED)
        record.cancelled = True
