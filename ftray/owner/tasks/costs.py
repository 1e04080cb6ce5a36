"""Divides the run time of one owner's attempts into useful and repeated time. docs/reference/history.md defines both.

Role: pure. The totals are changes since they were last taken, so they may be negative. An attempt has a record only if
it has blocked or saved progress.

Rules:
- The time for which an attempt is blocked is not run time: the tasks that it waits for would be counted twice.
- The useful time of a task's children is *nested* time. It goes to the task's owner, who counts it as useful at once,
  and moves it to the repeated time if the attempt does not count. So it also outlives the node of the children's owner.

Rejected: counting in the workers (only the owner knows which attempt counts, and a lost worker reports nothing).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from msgspec import Struct

from ftray.owner.tasks.records import TaskRecord


class Place(Protocol):
    """A lease, or the calls to an actor."""

    inflight: dict[bytes, TaskRecord]


class Attempt(Struct):
    place: Place | None = None
    blocked_us: int = 0
    blocked_since_ms: float | None = None
    nested_us: int = 0
    saved_us: int = 0
    """The part of the attempt's run time that is counted already."""

    def ran_us(self, start_ms: float, end_ms: float) -> int:
        """An estimate of the attempt's run time that is not counted yet."""
        end_ms = end_ms if self.blocked_since_ms is None else min(end_ms, self.blocked_since_ms)
        return max(0, int((end_ms - start_ms) * 1000) - self.blocked_us - self.saved_us)


class Work(Struct, frozen=True):
    """What an ended attempt has done since it last saved its progress."""

    parent_id: bytes
    own_us: int
    nested_us: int


class CostLedger:
    def __init__(self) -> None:
        self.attempts: dict[tuple[bytes, int], Attempt] = {}
        self.parent_id = b""
        """The task that runs in this process, if its owner takes its nested time."""
        self._useful_us = self._repeated_us = self._nested_us = 0
        self.saved_us = 0
        """The useful time that checkpoints keep, so that a restart of the job does not repeat it."""

    # --- running attempts ---------------------------------------------------------------------------------------------

    def on_report(
        self,
        place: Place,
        task_id: bytes,
        blocked_us: int,
        blocked_since_ms: float | None,
        nested_us: int,
        repeated_us: int,
    ) -> None:
        """Adds what a worker has reported of an attempt. The report may come after the attempt's reply."""
        self._repeated_us += repeated_us
        task = place.inflight.get(task_id)
        self._add_useful(b"" if task is None else task.parent_id, nested_us)
        if task is not None:
            attempt = self._record(place, task)
            attempt.blocked_us += blocked_us
            attempt.blocked_since_ms = blocked_since_ms
            attempt.nested_us += nested_us

    def on_saved(self, place: Place, task: TaskRecord, start_ms: float, now_ms: float) -> None:
        """What the attempt has done so far can no longer be lost."""
        attempt = self._record(place, task)
        work = Work(task.parent_id, attempt.ran_us(start_ms, now_ms), attempt.nested_us)
        attempt.saved_us += work.own_us
        attempt.nested_us = 0
        self._add_kept(task, work)

    def _add_kept(self, task: TaskRecord, work: Work) -> None:
        self.add(work, useful=not task.rerun)
        if task.function.is_checkpointed and not task.rerun:
            self.saved_us += work.own_us + work.nested_us

    def _record(self, place: Place, task: TaskRecord) -> Attempt:
        return self.attempts.setdefault((task.task_id, task.attempt), Attempt(place))

    def prune(self) -> None:
        """Drops the records of attempts that have ended without being counted, such as cancelled ones."""
        self.attempts = {key: x for key, x in self.attempts.items() if x.place and key[0] in x.place.inflight}

    # --- ended attempts -----------------------------------------------------------------------------------------------

    def ended(self, task: TaskRecord, work_us: int) -> Work:
        """The work of an attempt that has replied."""
        attempt = self.attempts.pop((task.task_id, task.attempt), None) or Attempt()
        return Work(task.parent_id, max(0, work_us - attempt.blocked_us - attempt.saved_us), attempt.nested_us)

    def lost(self, task: TaskRecord, start_ms: float, end_ms: float) -> Work:
        """The work of an attempt that will never reply."""
        attempt = self.attempts.pop((task.task_id, task.attempt), None) or Attempt()
        return Work(task.parent_id, attempt.ran_us(start_ms, end_ms), attempt.nested_us)

    def add(self, work: Work, useful: bool) -> None:
        self._add_useful(work.parent_id, work.own_us if useful else -work.nested_us)
        if not useful:
            self._repeated_us += work.own_us + work.nested_us

    def add_finished(self, parent_ids: Sequence[bytes], works_us: Sequence[int]) -> None:
        """Counts the whole time of finished attempts as useful. `correct` adjusts that for the exceptions."""
        nested_us = 0
        if self.parent_id:
            nested_us = sum([us for parent_id, us in zip(parent_ids, works_us) if parent_id == self.parent_id])
        self._nested_us += nested_us
        self._useful_us += sum(works_us) - nested_us

    def correct(self, task: TaskRecord, work_us: int) -> None:
        """Corrects the count of a finished attempt that is a rerun, or that may have a record."""
        if task.rerun or (task.task_id, task.attempt) in self.attempts:
            self._add_useful(task.parent_id, -work_us)
            self.saved_us -= work_us * task.function.is_checkpointed
            self._add_kept(task, self.ended(task, work_us))

    def _add_useful(self, parent_id: bytes, time_us: int) -> None:
        if parent_id and parent_id == self.parent_id:
            self._nested_us += time_us
        else:
            self._useful_us += time_us

    # --- totals -------------------------------------------------------------------------------------------------------

    def follow(self, parent_id: bytes) -> None:
        """Sets `parent_id`. What was not taken for the former task stays with this owner."""
        if parent_id != self.parent_id:
            self._useful_us += self._nested_us
            self.parent_id = parent_id
            self._nested_us = 0

    def take_nested(self) -> tuple[int, int]:
        """The nested and the repeated time, for the owner of `parent_id`."""
        taken = (self._nested_us, self._repeated_us)
        self._nested_us = 0
        self._repeated_us = 0
        return taken

    def take(self) -> tuple[int, int, int]:
        """The useful, the repeated and the saved time, for the node."""
        taken = (self._useful_us, self._repeated_us, self.saved_us)
        self._useful_us = self._repeated_us = self.saved_us = 0
        return taken
