"""Clients that put values into a queue, which is an actor, and take them out: each comes out once, the oldest first.

Role: an ordinary program on ftray.
"""

from __future__ import annotations

from random import Random

from ftray.chaos.workloads.base import Place, Workload

from .journaled import Call, use

CALLS = 25


class Queueing:
    """See the module."""

    def __init__(self, place: Place) -> None:
        self._place = place

    def round(self, number: int) -> None:
        use(self._place, f"queue/{self._place.driver}/{number}", "FifoQueue", draw, CALLS)


def draw(rng: Random, who: str, sequence: int) -> Call:
    """More values go in than come out, so that the queue is seldom empty."""
    return ("put", (f"{who}-{sequence}",)) if rng.random() < 0.55 else ("get", ())


def make(place: Place) -> Workload:
    return Queueing(place)
