"""Counts failures in a row, and says until when to wait.

Role: pure.
"""

from __future__ import annotations

from math import inf

from ftray.base.backoff import Backoff


class FailureStreak:
    """The first `free` failures cause no delay."""

    def __init__(self, pauses_ms: Backoff, free: int = 0) -> None:
        self._pauses_ms = pauses_ms
        self._free = free
        self.failures = 0
        self.failed_ms = self.until_ms = -inf
        self.reason = ""

    def fail(self, now_ms: float, began_ms: float, reason: str, at_least_ms: float = 0.0) -> None:
        """Attempts that began before the last failure are part of it, so a failed batch counts once."""
        if began_ms >= self.failed_ms:
            self.failures = self.failures + 1
            self.failed_ms = now_ms
        earlier = self.failures - self._free - 1
        delay_ms = self._pauses_ms.pause(earlier) if earlier >= 0 else 0.0
        self.until_ms = max(self.until_ms, now_ms + max(delay_ms, at_least_ms))
        self.reason = reason

    def reset(self) -> None:
        self.failures = 0
        self.until_ms = -inf
        self.reason = ""

    def left_s(self, now_ms: float) -> float:
        return round(max(0.0, self.until_ms - now_ms) / 1000.0, 3)
