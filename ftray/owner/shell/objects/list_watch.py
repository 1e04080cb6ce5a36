"""Finds the first ready reference of a long list that a loop passes to `wait` again and again.

Role: shell, not under the lock. The list's objects are watched once for the whole loop, so a call costs no scan.

The program may append to its list between two calls, as a crawler does. Only a scan would show any other change. So
each answer is checked against the list, and the list is scanned before a timeout is reported, and when a call has
waited much longer than that takes.

Rejected: keeping the references to compare them (that would keep their objects after the program has dropped them).
"""

from __future__ import annotations

from bisect import bisect_left
from heapq import heappop, heappush
from math import inf
from typing import TYPE_CHECKING, Any, Final

from ftray.base import system
from ftray.owner.references.objects import PENDING
from ftray.owner.shell.objects.arrivals import Arrivals

if TYPE_CHECKING:
    from ftray.owner.shell.objects.access import ObjectAccess

TRUSTED_S_PER_REF: Final = 10e-6


class ListWatch:
    def __init__(self, objects: ObjectAccess, refs: list[Any]) -> None:
        self._runtime = objects.runtime
        self._positions = {ref._id: position for position, ref in enumerate(refs)}
        self._ready: list[int] = []
        """A heap of the positions of ready objects. Some have left the list."""
        self._arrivals = Arrivals(objects, paces_producers=True)
        self._arrivals.add(self._positions)

    def extend(self, refs: list[Any], count: int) -> bool:
        """Watches the references after the first `count`. False, and nothing changes, if the list has had one of them
        before, or if this watch has outgrown the list."""
        positions = self._positions
        added = {ref._id: position for position, ref in enumerate(refs[count:], len(positions))}
        if len(positions) > 2 * count or len(added) != len(refs) - count or not positions.keys().isdisjoint(added):
            return False
        positions.update(added)
        self._arrivals.add(added)
        return True

    def close(self) -> None:
        self._arrivals.close()

    def wait(self, refs: list[Any], timeout_s: float | None) -> list[int] | None:
        """The index of the first ready reference, or no index after the timeout. None if the list has changed."""
        now_s = system.monotonic()
        deadline_s = inf if timeout_s is None else now_s + timeout_s
        trusted_s = len(refs) * TRUSTED_S_PER_REF
        scan_s = min(deadline_s, now_s + trusted_s)
        while not self._runtime.closed:
            try:
                if ready := self._take_ready(refs):
                    return ready
            except KeyError:
                break
            if (now_s := system.monotonic()) >= scan_s:
                if not all(ref._id in self._arrivals.pending for ref in refs):
                    break
                if now_s >= deadline_s:
                    return []
                scan_s = deadline_s
            if self._arrivals.wait(None if scan_s == inf else scan_s - now_s):
                scan_s = min(scan_s, system.monotonic() + trusted_s)  # The search may miss it in a reordered list.
        return None

    def _take_ready(self, refs: list[Any]) -> list[int]:
        """Raises KeyError for a reference that the list did not have, or that this process does not know."""
        positions = self._positions
        arrived = self._arrivals.arrived
        while arrived:
            heappush(self._ready, positions[arrived.popleft()])
        while self._ready:
            position = heappop(self._ready)
            index = bisect_left(refs, position, key=lambda ref: positions[ref._id])
            if index < len(refs) and positions[object_id := refs[index]._id] == position:
                if self._runtime.entries[object_id].state is not PENDING:
                    return [index]
                self._arrivals.add((object_id,))  # It has been lost.
        return []
