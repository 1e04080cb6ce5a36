"""Decides when the commits of a durable actor are slow enough for a warning, and words it.

Role: pure.
"""

from __future__ import annotations

SLOW_S = 0.05
LARGE_BYTES = 256 << 10
STREAK = 5
"""A small state may be slow once because the machine was busy. So many times in a row, it is the state's fault."""


class CommitCosts:
    def __init__(self, class_name: str, checkpoint_every: int) -> None:
        self._class_name = class_name
        self._calls = max(1, checkpoint_every)
        self._streak = 0
        self._warned = False

    def warning(self, method: str, elapsed_s: float, state_bytes: int, shared_entries: int = 0) -> str | None:
        """Takes the time for which saving the state after a call has kept the actor busy. Warns at most once."""
        self._streak = self._streak + 1 if elapsed_s >= SLOW_S * self._calls else 0
        if self._warned or self._streak < (1 if state_bytes >= LARGE_BYTES else STREAK):
            return None
        self._warned = True
        remedy = "Keep large state in an ftray.util.DurableDict and touch few of its entries in a call"
        if shared_entries:
            remedy = (
                f"Each commit saves {shared_entries:,} entries of its DurableDicts, because they share a mutable "
                "object with the rest of the state, or are tensors. Refer to such objects by their keys"
            )
        return (
            f"saving the state of the durable actor {self._class_name} ({state_bytes / 1e6:,.1f} MB) after a call of "
            f"{method} took {elapsed_s * 1e3:,.0f} ms, during which it served no call. {remedy}, declare the methods "
            "that only read with @ftray.method(read_only=True), store large values with ftray.put, or leave caches "
            "out with `__getstate__`"
        )
