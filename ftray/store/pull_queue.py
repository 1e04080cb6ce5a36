"""Which objects of other nodes are fetched next.

Role: pure. One pull for an object, however many wait for it.

Rules
- What a `get` waits for comes before the arguments of tasks, and these before what is fetched ahead of need; among
  equals, first come, first served. Who wants a queued one more urgently moves it up.
- Not more than `bytes_max` are on their way at a time, but always one: so what is running is soon done, and the room
  that it has taken is of use. Room is taken for a whole object when its turn comes, and never for one that waits.
- What nobody wants any more is given up, running or not.

Rejected: all at once (each holds room that the others wait for); the smallest first (a large one would wait for ever).
"""

from __future__ import annotations

from collections.abc import Collection, Hashable
from heapq import heappop, heappush

GET, ARGUMENT, AHEAD = 0, 1, 2
"""Why an object is wanted, the most urgent first."""


class Pull:
    """An object that is wanted."""

    __slots__ = ("object_id", "running", "size", "urgency", "wanted_by")

    def __init__(self, object_id: bytes, size: int, urgency: int) -> None:
        self.object_id = object_id
        self.size = size
        self.urgency = urgency
        self.wanted_by: dict[Hashable, None] = {}
        self.running = False


class PullQueue:
    """See the module."""

    __slots__ = ("_bytes", "_count", "_heap", "_number", "bytes_max", "pulls")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.pulls: dict[bytes, Pull] = {}
        self._heap: list[tuple[int, int, Pull]] = []
        """By urgency and number; entries that are not true any more are passed over."""
        self._number = 0
        self._bytes = 0
        self._count = 0
        """Of what is running."""

    def want(self, object_id: bytes, size: int, urgency: int, who: Hashable) -> None:
        """`who` wants the object."""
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
        """`who` does not want it any more. True if a running pull is of no use to anybody: stop it, then say `done`."""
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
        """Those whose turn has come: they run from now on."""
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
        """A running pull has ended, one way or the other. Returns who wanted it."""
        pull = self.pulls.pop(object_id)
        self._count -= 1
        self._bytes -= pull.size
        return pull.wanted_by.keys()
