"""Measures how much of its time a process spends on repeating one step, such as deserialising the same object.

Role: pure. The first time does not count: it is necessary, and may include imports.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from msgspec import Struct

STEP_MIN_S = 0.000_5
"""A shorter step is not recorded."""
SPENT_MIN_S = 2.0
REPEATS_MIN = 5
STREAKS_MAX = 256


class Streak(Struct):
    """The repeats of one step."""

    since_s: float
    last_s: float
    spent_s: float = 0.0
    repeats: int = 0
    sample: Any = None
    """What identifies the contents of the step's value, if the key does not."""

    def share(self, now_s: float) -> float:
        return self.spent_s / (now_s - self.since_s)


class Streaks:
    def __init__(self) -> None:
        self._by_key: dict[Hashable, Streak] = {}

    def add(self, key: Hashable, duration_s: float, now_s: float) -> Streak | None:
        """Records a step that has just ended. Returns its streak if that is long enough to be judged."""
        streak = self._by_key.pop(key, None)
        if streak is None:
            streak = Streak(now_s, now_s)
        else:
            streak.spent_s += min(duration_s, now_s - streak.last_s)  # The steps of several threads overlap.
            streak.repeats += 1
            streak.last_s = now_s
        self._by_key[key] = streak
        if len(self._by_key) > STREAKS_MAX:
            del self._by_key[next(iter(self._by_key))]
        return streak if streak.spent_s >= SPENT_MIN_S and streak.repeats >= REPEATS_MIN else None

    def restart(self, key: Hashable) -> None:
        self._by_key.pop(key, None)
