"""Virtual time: an event heap, randomness from one seed, and an event log.

Role: the bottom of the simulator; it knows nothing of networks or processes.

Rules
- Events run one at a time in time order; ties run in the order in which they were scheduled.
- All randomness comes from named streams of one seed, so one component's draws do not affect another's.
- Every logged event goes into the trace, a running hash. The same seed and options must give the same trace in every
  process.

Rejected: a real event loop with a fake clock (we would not control its callback order, and it costs five times as
much).
"""

from __future__ import annotations

import hashlib
import heapq
import logging
import random
from collections import deque
from collections.abc import Callable

LOG_LINES_MAX = 4000
"""Lines kept in the event log; the trace covers all of them."""


class Event:
    """A scheduled callback. `cancel` is idempotent."""

    __slots__ = ("fn",)

    def __init__(self, fn: Callable[[], object]) -> None:
        self.fn: Callable[[], object] | None = fn

    def cancel(self) -> None:
        self.fn = None


class Simulation:
    """The virtual clock and event queue. Times are milliseconds."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now_ms = 1000.0
        self.steps = 0
        self.log: deque[str] = deque(maxlen=LOG_LINES_MAX)
        self._heap: list[tuple[float, int, Event]] = []
        self._number = 0
        self._trace = hashlib.blake2b(digest_size=16)

    def stream(self, name: str) -> random.Random:
        """An independent generator. The same name gives the same numbers."""
        return random.Random(f"{self.seed}/{name}")

    # --- time ---------------------------------------------------------------------------------------------------------

    def at(self, when_ms: float, fn: Callable[[], object]) -> Event:
        event = Event(fn)
        self._number += 1
        heapq.heappush(self._heap, (when_ms, self._number, event))
        return event

    def later(self, delay_ms: float, fn: Callable[[], object]) -> Event:
        return self.at(self.now_ms + delay_ms, fn)

    def run(self, until_ms: float, done: Callable[[], bool] | None = None) -> bool:
        """Runs until `until_ms`, or until `done`, checked after each event, is true. Returns whether it was."""
        heap = self._heap
        while heap and heap[0][0] <= until_ms:
            when_ms, _, event = heapq.heappop(heap)
            fn = event.fn
            if fn is None:
                continue
            if when_ms > self.now_ms:
                self.now_ms = when_ms
            self.steps += 1
            fn()
            if done is not None and done():
                return True
        self.now_ms = max(self.now_ms, until_ms)
        return False

    # --- log and trace ------------------------------------------------------------------------------------------------

    def note(self, what: str) -> None:
        """A line of the event log."""
        line = f"{self.now_ms:12.3f}  {what}"
        self.log.append(line)
        self._trace.update(line.encode())

    def count(self, what: bytes) -> None:
        """Something too frequent for the log, but part of the trace."""
        self._trace.update(b"%.6f" % self.now_ms + what)

    @property
    def trace(self) -> str:
        return self._trace.hexdigest()


class LogHandler(logging.Handler):
    def __init__(self, on_record: Callable[[logging.LogRecord], None]) -> None:
        super().__init__()
        self._on_record = on_record

    def handle(self, record: logging.LogRecord) -> bool:
        self._on_record(record)
        return True
