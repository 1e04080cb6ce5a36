"""The schedule by which workers are killed, and the time for which they were up."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import NamedTuple

WORKERS = 4
GAP_S = (6.0, 10.0)
SIZES = (1, 2, WORKERS)


class Loss(NamedTuple):
    at_s: float
    slots: list[int]
    """The victims. A replacement takes the slot of its predecessor."""


def draw(rng: Random, scale: float, limit_s: float) -> Iterator[Loss]:
    """The losses of a program that may take `limit_s`. Each three have each size once, so that no seed spares a
    program the total loss.

    A smaller scale shortens the whole schedule, not only its gaps. Steps and the starts of workers keep their length,
    so under endless losses with short gaps no step would ever finish.
    """
    at_s = 0.0
    while True:
        for size in rng.sample(SIZES, len(SIZES)):
            at_s += rng.uniform(*GAP_S) * scale
            if at_s > limit_s * min(scale, 1):
                return
            yield Loss(at_s, rng.sample(range(WORKERS), size))


def up_seconds(lives: list[tuple[float, float]], begin_s: float, end_s: float) -> float:
    """The part of the workers' lives, each from joining to being killed, that lies between the two times."""
    return sum(max(0.0, min(killed_s, end_s) - max(joined_s, begin_s)) for joined_s, killed_s in lives)
