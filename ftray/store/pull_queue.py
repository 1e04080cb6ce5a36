"""Decides which objects to pull from other nodes next.

Role: pure. There is one pull per object, for any number of waiters.

Rules
- Priority: objects for a `get`, then task arguments, then prefetches; FIFO within each. A more urgent request promotes
  a queued pull.
- At most `bytes_max` are in flight, but always at least one pull, so running pulls finish soon and their space is put
  to use. Space for the whole object is allocated when its pull starts, never while it is queued.
- A pull without waiters is cancelled, running or not.

Rejected: all at once (each holds space that the others wait for); the smallest first (a large one would starve).
"""

from __future__ import annotations

from collections.abc import Collection, Hashable
from heapq import heappop, heappush

import msgspec

GET = 0
ARGUMENT = 1
AHEAD = 2
"""The priorities of pulls, the most urgent first."""


class Pull(msgspec.Struct, eq=False):
    object_id: bytes
    size: int
    urgency: int
    wanted_by: dict[Hashable, None] = {}
    running: bool = False


class PullQueue:
    """A priority queue of pulls with a limit on the bytes in flight."""

    __slots__ = ("_bytes", "_count", "_heap", "_number", "bytes_max", "pulls")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.pulls: dict[bytes, Pull] = {}
        self._heap: list[tuple[int, int, Pull]] = []
        """The pulls by urgency and number. Stale entries are skipped."""
        self._number = 0
        self._bytes = 0
        self._count = 0
        """The number of running pulls."""

    def want(self, object_id: bytes, size: int, urgency: int, who: Hashable) -> None:
        """Adds `who` as a waiter for the object."""
        pull = self.pulls.get(object_id)
        if pull is None:
            pull = self.pulls[object_id] = Pull(object_id, size, urgency)
        elif pull.running or urgency >= pull.urgency:
            pull.wanted_by[who] = None
            return
        pull.urgency = urgency
        pull.wanted_by[who] = None
        self._number += 1
        heappush(self._heap, (urgency, self._number, pull))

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
        while self._heap:
            urgency, _, pull = self._heap[0]
            if pull.running or pull.urgency != urgency or self.pulls.get(pull.object_id) is not pull:
                heappop(self._heap)
                continue
            if self._count and self._bytes + pull.size > self.bytes_max:
                break
            heappop(self._heap)
            pull.running = True
            self._count += 1
            self._bytes += pull.size
            begun.append(pull)
        return begun

    def done(self, object_id: bytes) -> Collection[Hashable]:
        """Removes a running pull that succeeded or failed. Returns its waiters."""
        pull = self.pulls.pop(object_id)
        self._count -= 1
        self._bytes -= pull.size
        return pull.wanted_by.keys()
