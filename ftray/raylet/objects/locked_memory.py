"""Keeps the store from reusing memory that a process may use without a pin (`store/arena_locks.py`).

Role: shell, under the reactor's lock. Before a client's pins end, the objects that a lock covers get a pin of a
*holder*, which is a pseudo-client of the table. Each dropped client that is still present has a holder, and all range
locks share one. The kernel reports no end of a lock, so they are polled while a holder has pins.

Rule: a process locks an object while it still has its pin or its presence. So a check just before these end misses no
lock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ftray.base.backoff import Backoff
from ftray.base.wire.reactor import Reactor
from ftray.store.arena import Arena
from ftray.store.arena_locks import Range, find_lock, presence_range
from ftray.store.records import HOLDER_PREFIX, StoredObject
from ftray.store.table import ObjectTable

RANGE_HOLDER = HOLDER_PREFIX + b"ranges"
POLL_MS = Backoff(5.0, 500.0)


class LockedMemory:
    """`on_released` is called after a poll, which may have freed space."""

    def __init__(self, reactor: Reactor, arena: Arena, table: ObjectTable, on_released: Callable[[], None]) -> None:
        self._reactor = reactor
        self._arena = arena
        self._table = table
        self._on_released = on_released
        self._present: dict[bytes, Range] = {}
        """The presence locks of dropped clients, by their holders."""
        self._poll_number = 0
        """The number of the scheduled poll that counts."""

    def before_release(self, client: bytes, object_ids: Iterable[bytes] | None = None) -> None:
        """Holds the locked objects among those that a client has pinned; by default, among all of them."""
        if find_lock(self._arena.fd, 0, self._arena.size_bytes) is None:
            return
        if locked := self._locked(self._table.pinned_by(client, object_ids)):
            was_polling = self._is_holding()
            self._table.hold(locked, RANGE_HOLDER)
            if not was_polling:
                self._poll_after(0.0)

    def before_drop(self, client: bytes, pid: int) -> None:
        """Holds what a client's process and its forked children may still read or write."""
        presence = presence_range(client, pid)
        if find_lock(self._arena.fd, *presence) is None:
            self.before_release(client)
        else:
            holder = HOLDER_PREFIX + b"%d" % presence[0]
            self._present[holder] = presence
            self._table.hold(self._table.pinned_by(client), holder)
            self._table.move_loans(client, holder)
            self._poll_after(0.0)  # Most such processes are about to exit.

    def release_unlocked(self) -> None:
        """Releases what the holders keep for locks that have ended."""
        for holder, presence in list(self._present.items()):
            if find_lock(self._arena.fd, *presence) is None:
                self.before_release(holder)
                self._table.drop_client(holder)
                del self._present[holder]
        if held := self._table.pinned_by(RANGE_HOLDER):
            locked = set(self._locked(held))
            self._table.unhold([entry for entry in held if entry not in locked], RANGE_HOLDER)

    def _locked(self, entries: list[StoredObject]) -> list[StoredObject]:
        locked = []
        end = 0
        for entry in sorted(entries, key=lambda entry: entry.offset):
            if entry.offset >= end:
                if (found := find_lock(self._arena.fd, entry.offset, entry.offset + entry.size)) is None:
                    continue
                end = found[1]
            locked.append(entry)
        return locked

    def _is_holding(self) -> bool:
        return bool(self._present) or self._table.has_pins(RANGE_HOLDER)

    def _poll_after(self, last_pause_ms: float) -> None:
        self._poll_number += 1
        number = self._poll_number
        pause_ms = POLL_MS.after(last_pause_ms)
        self._reactor.call_later(pause_ms, lambda: self._poll(number, pause_ms))

    def _poll(self, number: int, pause_ms: float) -> None:
        if number == self._poll_number:
            self.release_unlocked()
            if self._is_holding():
                self._poll_after(pause_ms)
            self._on_released()
