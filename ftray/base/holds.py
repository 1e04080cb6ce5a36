"""Why ready work may be held back, and the stall detector that ends a hold which does not end by itself.

Role: pure. The owner's policy (`tasks/policy.py`) and the node's (`scheduling/policy.py`) hold work only for one of
these reasons. Each hold expects some progress: a reader frees a result, or a running task ends. That task may in turn
wait for the held work through a file or a socket, which ftray cannot see. So each hold has a `Stall`, and gives way
when the progress stays out. The policies have no other timer that guesses at deadlock.
"""

from __future__ import annotations

import enum


class Hold(enum.Enum):
    """The values are the texts of `ftray status`, the dashboard and `GetTimeoutError`."""

    UNREAD_RESULTS = "waits until results that fill the object store have been read"
    HEAP = "each task was measured to need {needed} of memory, {free} free"
    BLOCKED_WORKERS = "{count} workers are blocked waiting for objects, and memory is too short for further ones"
    RESERVED = "the free resources are reserved for an older request of {request}"
    PRIORITY = "work of a higher priority goes first"


class StallTimeout(enum.IntEnum):
    """How long a hold may see no progress, in multiples of the setting `stall_after_ms`."""

    NOTHING_RUNS = 1
    """Nothing that ftray can see works towards the end of the hold."""
    UNPROVEN_ESTIMATE = 3
    """The hold rests on an estimate of heap, and giving way costs one retry at worst."""
    READERS_RUN = 5
    """Giving way causes spilling."""
    TASKS_RUN = 10
    """Giving way may delay an older request, or starts a process on a node that is short of memory."""
    HARM_EXPECTED = 30
    """Giving way will probably get a worker killed, or let a backlog take what an older request waits for."""
    NOTHING_IDLES = 60
    """The hold keeps no work from free resources."""
    DEVICE_IN_USE = 120
    """Giving way puts a second process on an accelerator."""


class Stall:
    """Measures for how long one hold has seen no progress. Times are milliseconds of any steady clock."""

    __slots__ = ("_expected_ms", "_since_ms")

    def __init__(self) -> None:
        self._since_ms: float | None = None
        self._expected_ms = 0.0

    def on_progress(self) -> None:
        """Restarts the stall's timer. Also call it while nothing is held."""
        self._since_ms = None

    def expect(self, duration_ms: float) -> None:
        """Progress was seen to take this long, so twice that is no stall."""
        self._expected_ms = max(self._expected_ms, 2 * duration_ms)

    def is_due(self, now_ms: float, timeout_ms: float) -> bool:
        """Whether the hold must give way now. If so, the measurement begins again."""
        if self._since_ms is None:
            self._since_ms = now_ms
        if now_ms - self._since_ms < max(timeout_ms, self._expected_ms):
            return False
        self._since_ms = now_ms
        return True
