"""Prices orders from a large table in a global."""

from __future__ import annotations

from multiprocessing import Pool
from random import Random

SCALE = 1.0
PRICES = {f"item {number}": number % 997 for number in range(int(300_000 * SCALE) + 1)}


def price_order(seed: int) -> int:
    draw = Random(seed).randrange
    return sum(PRICES[f"item {draw(len(PRICES))}"] for _ in range(10_000))


def price_orders(seeds: range) -> int:
    return sum(map(price_order, seeds))


def compute(seeds: range) -> int:
    with Pool(2) as pool:
        return sum(pool.map(price_order, seeds))


def compute_with_joblib(seeds: range) -> int:
    from joblib import Parallel, delayed

    # joblib sends the table with each call, so each worker gets one call.
    return sum(Parallel(2)(delayed(price_orders)(seeds[half::2]) for half in range(2)))


def compute_with_mpire(seeds: range) -> int:
    from mpire import WorkerPool

    with WorkerPool(2) as pool:
        return sum(pool.map(price_order, seeds))


if __name__ == "__main__":
    print(compute(range(max(2, int(300 * SCALE)))))
