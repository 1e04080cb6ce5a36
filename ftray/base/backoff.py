"""Pauses that grow with each repetition.

Role: pure. A `Backoff` has no state, so it is a constant of its module: the caller keeps a count or the last pause.
"""

from __future__ import annotations


class Backoff:
    """Pauses that grow from `first` to at most `longest`, in the unit that ends the constant's name."""

    __slots__ = ("factor", "first", "longest")

    def __init__(self, first: float, longest: float, factor: float = 2.0) -> None:
        self.first = first
        self.longest = longest
        self.factor = factor

    def pause(self, earlier: int) -> float:
        """The pause that follows `earlier` previous pauses."""
        return min(self.first * self.factor ** min(earlier, 64), self.longest)

    def after(self, last: float) -> float:
        """The pause that follows `last`, which is 0 if there was none."""
        return min(max(last * self.factor, self.first), self.longest)
