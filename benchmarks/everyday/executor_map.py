"""Tests numbers for primality with an executor. Most calls are tiny, and a few are not."""

from __future__ import annotations

import math
from concurrent.futures import ProcessPoolExecutor

SCALE = 1.0


def is_prime(number: int) -> bool:
    return all(number % divisor for divisor in range(2, math.isqrt(number) + 1))


def compute(numbers: range) -> int:
    with ProcessPoolExecutor(2) as executor:
        return sum(executor.map(is_prime, numbers))


def compute_with_joblib(numbers: range) -> int:
    from joblib import Parallel, delayed

    return sum(Parallel(2)(delayed(is_prime)(number) for number in numbers))


def compute_with_mpire(numbers: range) -> int:
    from mpire import WorkerPool

    with WorkerPool(2) as pool:
        return sum(pool.map(is_prime, numbers))


if __name__ == "__main__":
    print(compute(range(10**9, 10**9 + int(40_000 * SCALE))))
