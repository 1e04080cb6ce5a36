"""Decides from measured sync times whether a journal syncs on the event loop or in a thread.

Role: logic. A head's event loop also runs its raylet and reads all heartbeats, so it must not wait for a slow disk. A
thread adds some tenths of a millisecond to each write, so a disk that was fast a moment ago is synced on the loop. If
such a disk turns slow, it blocks the loop for one sync.
"""

from __future__ import annotations

SLOW_MS = 20.0
FRESH_MS = 1_000.0
"""How long a fast sync counts as evidence that the next one will be fast."""
POLL_MS = (1.0, 10.0)


class SyncPolicy:
    """The sync times of one journal."""

    def __init__(self) -> None:
        self.last_ms = 0.0
        """The duration of the last completed sync."""
        self._started_ms: float | None = None
        self._ended_ms = float("-inf")

    def start(self, now_ms: float) -> float | None:
        """Records the start of a sync. Returns how long the loop may wait for a thread, or None to use no thread."""
        self._started_ms = now_ms
        if self.last_ms > SLOW_MS:
            return 0.0
        return None if now_ms - self._ended_ms < FRESH_MS else SLOW_MS

    def end(self, now_ms: float) -> None:
        self.last_ms = self.running_ms(now_ms)
        self._started_ms = None
        self._ended_ms = now_ms

    def running_ms(self, now_ms: float) -> float:
        """The age of the sync in progress, or 0."""
        return 0.0 if self._started_ms is None else max(0.0, now_ms - self._started_ms)

    def next_poll_ms(self, now_ms: float) -> float:
        """When to check again whether the sync has completed."""
        return now_ms + min(max(self.running_ms(now_ms) / 10.0, POLL_MS[0]), POLL_MS[1])
