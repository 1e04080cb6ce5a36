"""Decides when an owner sends the changes of its records, and when a reference that waits for them may be shared.

Role: pure. After each event the shell (`succession/worker/shared_references.py`) sends `outgoing`, copies `uncopied`,
and calls what is `released`.

Rules
- On a single node a record is held once it is in the socket, which the raylet reads to its end. Nothing waits there.
- A stored put has no lineage, nor has a durable actor's result. So sharing an object also waits for the second copies
  of those that it depends on, and for no others.
- A reply *carries* the values of its small puts instead of waiting, if its receiver is of the same job and does not
  share this node's fate. The receiver gives them to a successor. They are recorded only if they live for `REVIEW_MS` or
  are passed on. This needs a held batch that calls for a successor, so the first reply after a pause waits.
- Deletions join the next batch, or leave after `REVIEW_MS`. New records share a batch while the previous one is not
  held.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from ftray.base.ids import PUT_INDEX
from ftray.base.wire.messages import Ref
from ftray.base.wire.owner_messages import RecordObjects
from ftray.features.succession.logic.record_log import RecordLog
from ftray.owner.references.objects import INLINE
from ftray.owner.references.table import Entry

REVIEW_MS = 100.0
CARRIED_BYTES_MAX = 4096


class _Waiter(NamedTuple):
    batch: int
    copies: list[bytes]
    on_held: Callable[[], None]


class Batches:
    """`has_peers()` says whether the cluster has other nodes."""

    def __init__(self, log: RecordLog, entries: Mapping[bytes, Entry], has_peers: Callable[[], bool]) -> None:
        self._log = log
        self._entries = entries
        self._has_peers = has_peers
        self.outgoing: deque[RecordObjects] = deque()
        self.uncopied: list[bytes] = []
        self.released: deque[Callable[[], None]] = deque()
        self.has_sent = False
        self.rebuilding = False
        """This process replaces a crashed one, and does not know all its borrowers yet."""
        self.in_use = False
        """References have left since the last review, so a crash needs a successor even without records."""
        self.unheld: dict[bytes, int] = {}
        """Objects that others know of, and whose values are not held yet -> their batch."""
        self._sent = self._held = 0
        self._is_due = False
        """The next batch leaves when the previous one is held."""
        self._needed_since: int | None = None
        """The first batch that needs a successor."""
        self._carried: dict[bytes, bytes] = {}
        """Objects that replies have carried since the last review -> the first receiver."""
        self._waiting: deque[_Waiter] = deque()
        self._copying: dict[bytes, list[_Waiter]] = {}

    @property
    def needs_review(self) -> bool:
        return bool(self.in_use or self._log.changes or self._log.needs_review)

    @property
    def has_unheld(self) -> bool:
        return self._held < self._sent

    def is_safe_for(self, object_id: bytes, borrower: bytes) -> bool:
        """Whether the borrower could read the object after a crash now, without any further record."""
        if object_id in self._carried:
            return self._carried[object_id] == borrower
        return object_id in self._log.objects and object_id not in self.unheld

    def carry(self, refs: Iterable[Ref], receiver: bytes, may_carry: bool) -> list[bytes]:
        """Adds small values to references to owned objects. Returns the objects that have to be recorded."""
        may_carry = may_carry and self._needed_since is not None and self._needed_since <= self._held
        rest = []
        for ref in refs:
            object_id = ref.object_id
            entry = self._entries[ref.object_id]
            small = entry.state is INLINE and not entry.contains and len(entry.value) <= CARRIED_BYTES_MAX
            self.in_use = self.in_use or small
            if small and may_carry and object_id[16:] == PUT_INDEX and object_id not in self._log.objects:
                ref.value = entry.value
                self._carried.setdefault(object_id, receiver)
            else:
                rest.append(object_id)
        return rest

    def review(self, has_room: bool) -> list[bytes]:
        """Sends the deletions, and the records of the carried objects that still exist. Returns those."""
        carried = [x for x in self._carried if x in self._entries]
        self._carried.clear()
        if has_room:
            self._log.add(carried)
        changes = self._log.take()
        if changes or (self._needed_since is not None and not self._count()):
            self.send(changes)
        return carried

    def on_rebuilt(self) -> None:
        self.rebuilding = False
        self.in_use = True

    def _count(self) -> int:
        return self._log.count + len(self._carried) + self.in_use + self.rebuilding

    # --- sending -----------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Sends the changes now, or when the previous batch is held."""
        if self._log.changes and self._held < self._sent:
            self._is_due = True
        elif self._log.changes:
            self.send(self._log.take())

    def send(self, changes: dict[bytes, bytes], numbered: bool = False) -> None:
        number = 0
        count = self._count()
        if numbered or self._is_due or self._has_peers():
            number = self._sent = self._sent + 1
        self.outgoing.append(RecordObjects(number, changes, count, self._log.keeps_for_actors, not self.has_sent))
        self.has_sent = True
        self._is_due = False
        if not count:
            self._needed_since = None
        elif self._needed_since is None:
            self._needed_since = self._sent

    def on_backlog(self) -> None:
        """A batch without a number has not fit into the socket."""
        self.send({}, numbered=True)
        if self._needed_since is not None:
            self._needed_since = self._sent

    def mark_unheld(self, object_ids: Iterable[bytes]) -> None:
        """Makes the readers and borrowers of these objects wait for the batch that was just sent."""
        if self._held < self._sent:
            self.unheld.update(dict.fromkeys(object_ids, self._sent))

    def need_copy(self, object_id: bytes) -> None:
        if object_id not in self._copying:
            self._copying[object_id] = []
            self.uncopied.append(object_id)

    # --- waiting -----------------------------------------------------------------------------------------------------

    def wait(self, object_ids: Collection[bytes], on_held: Callable[[], None]) -> bool:
        """True if all batches are held, and so are the copies that these objects need. Else `on_held` is released when
        they are."""
        batch = self._sent + self._is_due
        copies = self._log.depended_on(object_ids, self._copying) if self._copying else []
        if batch > self._held:
            self._waiting.append(_Waiter(batch, copies, on_held))
        elif copies:
            self._await_copies(_Waiter(batch, copies.copy(), on_held))
        return batch <= self._held and not copies

    def on_held(self, number: int) -> None:
        self._held = number
        if self.unheld:
            self.unheld = {x: batch for x, batch in self.unheld.items() if batch > number}
        if self._is_due:
            self.send(self._log.take())
        while self._waiting and self._waiting[0].batch <= number:
            self._await_copies(self._waiting.popleft())

    def on_copied(self, object_id: bytes) -> None:
        for waiter in self._copying.pop(object_id):
            self._await_copies(waiter)

    def _await_copies(self, waiter: _Waiter) -> None:
        while waiter.copies:
            if (waiters := self._copying.get(waiter.copies.pop())) is not None:
                waiters.append(waiter)
                return
        self.released.append(waiter.on_held)
