"""Estimates pi in calls of equal length, which only compute."""

from __future__ import annotations

from multiprocessing import Pool
from random import Random

SCALE = 1.0


def darts_in_circle(seed: int, darts: int) -> int:
    draw = Random(seed).random
    return sum(draw() ** 2 + draw() ** 2 < 1 for _ in range(darts))


def compute(games: list[tuple[int, int]]) -> int:
    with Pool(2) as pool:
        return sum(pool.starmap(darts_in_circle, games))


def compute_with_joblib(games: list[tuple[int, int]]) -> int:
    from joblib import Parallel, delayed

    return sum(Parallel(2)(delayed(darts_in_circle)(*game) for game in games))


def compute_with_mpire(games: list[tuple[int, int]]) -> int:
    from mpire import WorkerPool

    with WorkerPool(2) as pool:
        return sum(pool.map(darts_in_circle, games))


if __name__ == "__main__":
    print(compute([(seed, 100_000) for seed in range(max(2, int(220 * SCALE)))]))
