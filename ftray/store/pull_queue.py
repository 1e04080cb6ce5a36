"""Decides which objects to pull from other nodes next.

Role: pure. There is one pull per object, for any number of waiters.

Rules
- Priority: objects for a `get`, then task arguments, then prefetches; FIFO within each. A more urgent request promotes
  a queued pull.
- At most `bytes_max` are in flight, but always at least one pull, so running pulls finish soon and their space is put
  to use. Space for the whole object is allocated when its pull starts, never while it is queued.
- At most `PULLS_PER_SOURCE` come from one node, since each needs a connection. A silent node so delays only its own.
- A pull without waiters is cancelled, running or not.

Rejected: all at once (each holds space that the others wait for); the smallest first (a large one would starve).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable
from heapq import heapify, heappop, heappush

import msgspec

GET = 0
ARGUMENT = 1
AHEAD = 2
"""The priorities of pulls, the most urgent first."""
PULLS_PER_SOURCE = 16


class Pull(msgspec.Struct, eq=False):
    object_id: bytes
    source: bytes
    size: int
    urgency: int
    wanted_by: dict[Hashable, None] = {}
    running: bool = False


_Entry = tuple[int, int, Pull]
"""A queued pull, behind its urgency and its number."""


class PullQueue:
    """A priority queue of pulls, with limits on those in flight."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.pulls: dict[bytes, Pull] = {}
        self._heaps: dict[bytes, list[_Entry]] = {}
        """The queued pulls by source. Stale entries are skipped."""
        self._number = 0
        self._bytes = 0
        self._running = Counter[bytes]()
        """The number of running pulls by source."""

    def want(self, object_id: bytes, source: bytes, size: int, urgency: int, who: Hashable) -> None:
        """Adds `who` as a waiter for the object."""
        pull = self.pulls.get(object_id)
        if pull is None:
            pull = self.pulls[object_id] = Pull(object_id, source, size, urgency)
        elif pull.running or urgency >= pull.urgency:
            pull.wanted_by[who] = None
            return
        pull.urgency = urgency
        pull.wanted_by[who] = None
        self._number += 1
        heappush(self._heaps.setdefault(pull.source, []), (urgency, self._number, pull))

    def give_up(self, object_id: bytes, who: Hashable) -> bool:
        """Removes a waiter. True if a running pull has none left: stop it, then call `done`."""
        pull = self.pulls.get(object_id)
        if pull is None:
            return False
        pull.wanted_by.pop(who, None)
        if pull.wanted_by:
            return False
        if not pull.running:
            del self.pulls[object_id]
        return pull.running

    def begin(self) -> list[Pull]:
        """Returns the pulls that may start now, and marks them as running."""
        begun = []
        firsts = [entry for source in list(self._heaps) if (entry := self._first(source))]
        heapify(firsts)
        while firsts:
            _, _, pull = heappop(firsts)
            if self._running and self._bytes + pull.size > self.bytes_max:
                break
            pull.running = True
            self._running[pull.source] += 1
            self._bytes += pull.size
            begun.append(pull)
            if entry := self._first(pull.source):
                heappush(firsts, entry)
        return begun

    def _first(self, source: bytes) -> _Entry | None:
        """The next pull from a source, unless that has too many running."""
        heap = self._heaps[source]
        while heap:
            urgency, _, pull = heap[0]
            if not pull.running and pull.urgency == urgency and self.pulls.get(pull.object_id) is pull:
                return heap[0] if self._running[source] < PULLS_PER_SOURCE else None
            heappop(heap)
        del self._heaps[source]
        return None

    def done(self, object_id: bytes) -> Collection[Hashable]:
        """Removes a running pull that succeeded or failed. Returns its waiters."""
        pull = self.pulls.pop(object_id)
        self._running[pull.source] -= 1
        if not self._running[pull.source]:
            del self._running[pull.source]
        self._bytes -= pull.size
        return pull.wanted_by.keys()
