"""Busy-polls briefly before blocking, so that a quick reply costs no wakeup.

Role: shell, a part of `Reactor` for threads that wait for a task or its result. Blocking and waking a thread takes
longer than a small task, mostly because its processor has to wake too.

Rules: each unsuccessful spin doubles the number of waits that skip spinning. With long waits, or with all processors
busy (where spinning only delays the peer), a thread spins once in a thousand waits.

Rejected: always spinning for a fixed time (tasks took three times as long on a busy machine); `sched_yield` between
polls (a busy kernel returns after milliseconds).
"""

from __future__ import annotations

from collections.abc import Callable

from ftray import system

PAUSE_MAX = 1_023

Events = list[tuple[int, int]]


class BusyPoller:
    """Busy-polls with exponential backoff. `poll` is the method of an epoll object."""

    __slots__ = ("_left", "_pause", "_poll")

    def __init__(self, poll: Callable[[float, int], Events]) -> None:
        self._poll = poll
        self._pause = 0
        self._left = 0
        """How many more waits skip spinning."""

    def spin(self) -> Events:
        """Returns the events that arrive while spinning. If there are none, the caller blocks."""
        if self._left:
            self._left -= 1
            return []
        poll = self._poll
        for _ in range(system.busy_polls):
            events = poll(0, 64)
            if events:
                self._pause = 0
                return events
        self._left = self._pause = min(2 * self._pause + 1, PAUSE_MAX)
        return []
