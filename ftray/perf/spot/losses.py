"""When workers are killed, and for how long they were up. Pure."""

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


def draw(rng: Random, scale: float) -> Iterator[Loss]:
    """Each three losses have each size once, so that no seed spares a program the total loss."""
    at_s = 0.0
    while True:
        for size in rng.sample(SIZES, len(SIZES)):
            at_s += rng.uniform(*GAP_S) * scale
            yield Loss(at_s, rng.sample(range(WORKERS), size))


def up_seconds(lives: list[tuple[float, float]], begin_s: float, end_s: float) -> float:
    """The part of the workers' lives, each from joining to being killed, that lies between the two times."""
    return sum(max(0.0, min(killed_s, end_s) - max(joined_s, begin_s)) for joined_s, killed_s in lives)
