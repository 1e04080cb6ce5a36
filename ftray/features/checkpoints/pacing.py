"""Spaces the changes of one file, for storage that limits their rate.

Role: shell. A change that comes too soon is made later by a thread, and a newer change replaces it until then. So the
caller neither waits for the limit nor runs into it. One thread at a time may submit the changes of one file.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ftray.base import system
from ftray.features.checkpoints.deadlines import start_or_run

Change = Callable[[], None]
"""Writes or deletes a file, and handles its own errors."""
CLOSE_POLL_S = 0.02


class RecentChanges:
    """Remembers the files that were changed during the last interval. Any thread may call any method."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._lock = system.Lock()
        self._until_s: dict[str, float] = {}
        """When each interval ends, the earliest first."""

    def add(self, name: str) -> None:
        with self._lock:
            now_s = system.monotonic()
            self._until_s.pop(name, None)
            self._until_s[name] = now_s + self._interval_s
            while self._until_s[oldest := next(iter(self._until_s))] < now_s:
                del self._until_s[oldest]

    def remaining_s(self, name: str) -> float:
        return max(0.0, self._until_s.get(name, 0.0) - system.monotonic())

    def clear(self) -> None:
        with self._lock:
            self._until_s.clear()


class PacedChanges:
    def __init__(self, interval_s: float) -> None:
        self._recent = RecentChanges(interval_s)
        self._lock = system.Lock()
        self._delayed: dict[str, Change] = {}
        """The newest change of each file that has a thread."""

    def submit(self, name: str, change: Change) -> None:
        """Makes the change before it returns, unless the file has just been changed."""
        with self._lock:
            if name in self._delayed:
                self._delayed[name] = change
                return
            if is_early := self._recent.remaining_s(name) > 0:
                self._delayed[name] = change
        if is_early:
            start_or_run(partial(self._make_delayed, name))
        else:
            self._make(name, change)

    def _make(self, name: str, change: Change) -> None:
        change()
        self._recent.add(name)

    def _make_delayed(self, name: str) -> None:
        while True:
            system.sleep(self._recent.remaining_s(name))
            change = self._delayed[name]
            self._make(name, change)
            with self._lock:
                if self._delayed[name] is change:
                    del self._delayed[name]
                    return

    def finish(self, timeout_s: float) -> None:
        """Waits for the delayed changes."""
        deadline_s = system.monotonic() + timeout_s
        while self._delayed and system.monotonic() < deadline_s:
            system.sleep(CLOSE_POLL_S)
