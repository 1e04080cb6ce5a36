"""Requests that wait for a lagging head to catch up.

Role: logic. A request carries the revision that its client has seen. A head that is behind holds the request until it
reaches that revision, so the client never reads older state.

Rules: a link's requests keep their order, since its revision only grows. Their number is bounded, and they are dropped
with the link. Reaching a revision costs time only for the requests that waited for it.
"""

from __future__ import annotations

import heapq

DEFERRED_MAX = 10_000
"""Maximum held requests per link."""


class DeferredRequests[L, M]:
    """A heap of requests, ordered by the revision they need."""

    __slots__ = ("_counts", "_heap", "_number")

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, L, M]] = []
        self._counts: dict[L, int] = {}
        self._number = 0

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, seen: int, link: L, message: M) -> bool:
        """Holds a request until the state reaches `seen`. False if the link has too many already."""
        count = self._counts.get(link, 0)
        if count >= DEFERRED_MAX:
            return False
        self._counts[link] = count + 1
        self._number += 1
        heapq.heappush(self._heap, (seen, self._number, link, message))
        return True

    def take(self, revision: int) -> list[tuple[L, M]]:
        """Removes and returns the requests due at this revision."""
        taken: list[tuple[L, M]] = []
        while self._heap and self._heap[0][0] <= revision:
            _, _, link, message = heapq.heappop(self._heap)
            self._counts[link] -= 1
            if not self._counts[link]:
                del self._counts[link]
            taken.append((link, message))
        return taken

    def forget(self, link: L) -> list[M]:
        """Removes and returns the requests of a link."""
        if not self._counts.pop(link, 0):
            return []
        removed = sorted(each for each in self._heap if each[2] is link)
        self._heap = [each for each in self._heap if each[2] is not link]
        heapq.heapify(self._heap)
        return [each[3] for each in removed]
