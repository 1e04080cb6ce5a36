"""A crashed owner's successor, until it knows its borrowers.

Role: pure. It changes the reference table, whose effects the shell (`succession/worker/successor.py`) carries out.

Rules
- The successor serves borrowers at once, but frees nothing until its node reports that every process has registered
  again (`borrower_polls.py`). Until then it also leaves the crashed process's own borrows in place: they may cover
  references that are still on their way.
- A small put may have no record, because a reply carried its value (`batches.py`). It is pending until its receiver
  brings the value, or all processes of the job have answered.
- Tasks that were unfinished run again when a borrower first waits for a value, or after the borrower poll if their
  results are still held. So the children of a failed attempt that nobody else needs do not run again.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from ftray.base.ids import PUT_INDEX
from ftray.features.succession.logic.phases import step
from ftray.owner.lineage.errors import not_taken_over
from ftray.owner.references.objects import PENDING, ObjectTable
from ftray.owner.references.table import ReferenceTable


class RebuildPhase(enum.Enum):
    AWAITING_VALUES = enum.auto()
    AWAITING_BORROWERS = enum.auto()
    AWAITING_LENDERS = enum.auto()
    """The successor's own registrations are unanswered. A lender may rely on a reply that it is about to release."""
    REBUILT = enum.auto()


AWAITING_VALUES, AWAITING_BORROWERS, AWAITING_LENDERS, REBUILT = RebuildPhase
TRANSITIONS: Final[dict[RebuildPhase, dict[RebuildPhase, str]]] = {
    AWAITING_VALUES: {AWAITING_BORROWERS: "its job has answered"},
    AWAITING_BORROWERS: {AWAITING_LENDERS: "all have answered"},
    AWAITING_LENDERS: {REBUILT: "it is registered"},
    REBUILT: {},
}


class Rebuilding:
    """Starts with the restored table. An owner that has exited knew its borrowers, and so is REBUILT at once."""

    def __init__(self, table: ReferenceTable, states: ObjectTable, crashed: bool, killed: bool) -> None:
        self._table = table
        self._states = states
        self._killed = killed
        self.phase = AWAITING_VALUES if crashed else REBUILT
        self._held = list(table.entries) if crashed else []
        """Each has a local reference, which stands for the borrowers that have yet to register."""
        pending = [x for x in self._held if table.entries[x].owner is None and table.entries[x].state is PENDING]
        self._expected = [x for x in pending if x[16:] == PUT_INDEX]
        self._unfinished = [x for x in pending if x[16:] != PUT_INDEX]
        for object_id in self._held:
            table.add_local(object_id)
            table.register(object_id)

    def on_named(self, object_ids: Iterable[bytes]) -> None:
        """A borrower has these objects. A put without a record is expected from now on."""
        if self.phase is AWAITING_VALUES and not self._killed:
            for object_id in object_ids:
                if object_id[16:] == PUT_INDEX and object_id not in self._table.entries:
                    self._table.add_owned(object_id)
                    self._held.append(object_id)
                    self._expected.append(object_id)

    def on_values(self, values: Mapping[bytes, bytes]) -> list[bytes]:
        """A borrower brings the values that replies have carried. Returns the objects that have lacked theirs."""
        self.on_named(values)
        brought = [x for x in values if self._states.is_pending(x)]
        for object_id in brought:
            self._states.resolve(object_id, self._table.entries[object_id], values[object_id])
        return brought

    @property
    def has_unfinished(self) -> bool:
        return bool(self._unfinished)

    def take_unfinished(self) -> list[bytes]:
        """Pending results, once. In the order of submission, as far as ids show it: calls of one actor must keep it."""
        unfinished, self._unfinished = self._unfinished, []
        return sorted(unfinished, key=lambda x: (x[:12], int.from_bytes(x[12:16], "little"), x))

    def on_answers(self, only_in_job: bool) -> None:
        if self.phase is AWAITING_VALUES:
            self.phase = step(TRANSITIONS, self.phase, AWAITING_BORROWERS)
            for object_id in filter(self._states.is_pending, self._expected):
                error = not_taken_over(object_id, self._table.worker_id)
                self._states.fail(object_id, self._table.entries[object_id], error)
        if self.phase is AWAITING_BORROWERS and not only_in_job:
            self.phase = step(TRANSITIONS, self.phase, AWAITING_LENDERS)

    def finish(self, again: Callable[[], None]) -> bool:
        """Releases all that no borrower has claimed, if it is time. `again` follows if only registrations delay it."""
        if self.phase is not AWAITING_LENDERS or not self._table.await_registration(self._table.entries, again):
            return False
        self.phase = step(TRANSITIONS, self.phase, REBUILT)
        for object_id in self._held:
            self._table.remove_local(object_id)
        self._held = []
        self._expected = []
        return True
