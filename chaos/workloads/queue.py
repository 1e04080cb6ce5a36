"""Clients use a queue actor. Each value must come out once, in FIFO order.

Role: an ordinary program on ftray.
"""

from __future__ import annotations

from random import Random

from .base import Workload, WorkloadContext
from .journaled import Call, use

CALLS = 25


class Queueing:
    """Checks the history of a new queue in each round."""

    def __init__(self, context: WorkloadContext) -> None:
        self._context = context

    def round(self, number: int) -> None:
        use(self._context, f"queue/{self._context.driver}/{number}", "FifoQueue", draw, CALLS)


def draw(rng: Random, who: str, sequence: int) -> Call:
    """More values go in than come out, so that the queue is seldom empty."""
    return ("put", (f"{who}-{sequence}",)) if rng.random() < 0.55 else ("get", ())


def make(context: WorkloadContext) -> Workload:
    return Queueing(context)
