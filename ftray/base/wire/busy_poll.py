"""Busy-polls briefly before blocking, so that a quick reply costs no wakeup.

Role: shell, a part of `Reactor` for threads that wait for a task or its result. Blocking and waking a thread takes
longer than a small task, mostly because its processor has to wake too.

Rules
- Each unsuccessful spin doubles the number of waits that skip spinning. With long waits, or with all processors busy
  (where spinning only delays the peer), a thread spins once in 64 waits.
- A wakeup can take longer than a spin. Two peers that both block would then never get back to spinning. So a spin is
  extended while there is credit, which each wait earns. Spent credit must refill completely, so that the extended
  spins come in a series that lasts until the peer tries again.

Rejected: always spinning for a fixed time (tasks took three times as long on a busy machine); `sched_yield` between
polls (a busy kernel returns after milliseconds); always spinning for as long as a wakeup takes (a driver that waits for
batches would take a processor from the workers).
"""

from __future__ import annotations

from collections.abc import Callable

from ftray.base import system

PAUSE_MAX = 63
EXTENDED_FACTOR = 6
"""An extended spin is at most so many times as long as `system.busy_polls`."""
CREDIT_PER_WAIT, CREDIT_MAX = 4, 16_000
"""The credit that each wait earns, and the largest balance, in polls."""

Events = list[tuple[int, int]]


class BusyPoller:
    """Busy-polls with exponential backoff. `poll` is the method of an epoll object."""

    __slots__ = ("_credit", "_extends", "_left", "_pause", "_poll")

    def __init__(self, poll: Callable[[float, int], Events]) -> None:
        self._poll = poll
        self._pause = 0
        self._left = 0
        """How many more waits skip spinning."""
        self._credit = CREDIT_MAX
        self._extends = True

    def skip_next(self) -> None:
        """Makes the next wait block at once."""
        self._left = self._left or 1

    def spin(self) -> Events:
        """Returns the events that arrive while spinning. If there are none, the caller blocks."""
        if self._credit < CREDIT_MAX:
            self._credit += CREDIT_PER_WAIT
        else:
            self._extends = True
        if self._left:
            self._left -= 1
            return []
        poll = self._poll
        usual = system.busy_polls
        events: Events = []
        count = 0
        for count in range(1, usual * (EXTENDED_FACTOR if self._extends else 1) + 1):  # noqa: B007
            if events := poll(0, 64):
                break
        if count > usual:
            self._credit -= count - usual
            self._extends = self._credit > 0
        self._left = self._pause = 0 if events else min(2 * self._pause + 1, PAUSE_MAX)
        return events
