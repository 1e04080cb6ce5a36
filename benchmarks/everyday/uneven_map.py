"""Runs simulations that are sorted by size, so that the last tenth of one `map` has most of the work."""

from __future__ import annotations

from multiprocessing import Pool
from random import Random

SCALE = 1.0


def simulate(steps: int) -> int:
    draw = Random(steps).random
    return sum(draw() ** 2 + draw() ** 2 < 1 for _ in range(steps))


def compute(sizes: list[int]) -> int:
    with Pool(2) as pool:
        return sum(pool.map(simulate, sizes))


def compute_with_joblib(sizes: list[int]) -> int:
    from joblib import Parallel, delayed

    return sum(Parallel(2)(delayed(simulate)(steps) for steps in sizes))


def compute_with_mpire(sizes: list[int]) -> int:
    from mpire import WorkerPool

    with WorkerPool(2) as pool:
        return sum(pool.map(simulate, sizes))


if __name__ == "__main__":
    print(compute([int(1_400_000 * SCALE * 0.93**rank) + 100 for rank in reversed(range(320))]))
