"""Looking for events for a moment before sleeping: what is answered at once costs no wake-up.

Role: shell, a part of `Reactor` for threads that wait for a task or its result. To put a thread to sleep and wake it up
takes longer than a small task, mostly because the processor that it slept on has to be woken too.

Rules: a look that was in vain is followed by pauses that double, so that who waits for long, or on a machine whose
processors are all busy (where looking would only keep the other side from running), looks once in a thousand times.

Rejected: looking for a fixed time always (on a busy machine each task took three times as long); `sched_yield` between
two looks (a busy kernel comes back after milliseconds).
"""

from __future__ import annotations

from collections.abc import Callable

from ftray import system

PAUSE_MAX = 1_023

Events = list[tuple[int, int]]


class Spinner:
    """See the module. `poll` is that of an epoll object."""

    __slots__ = ("_left", "_pause", "_poll")

    def __init__(self, poll: Callable[[float, int], Events]) -> None:
        self._poll = poll
        self._pause = 0
        self._left = 0
        """How many waits are still let pass without a look."""

    def look(self) -> Events:
        """What has happened, or happens in a moment; else nothing, and the caller is to sleep."""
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
