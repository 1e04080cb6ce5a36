"""Squares ten numbers, so that the time is that of the start and the exit."""

from __future__ import annotations

from multiprocessing import Pool


def square(number: int) -> int:
    return number * number


def compute(numbers: range) -> list[int]:
    with Pool(2) as pool:
        return pool.map(square, numbers)


def compute_with_joblib(numbers: range) -> list[int]:
    from joblib import Parallel, delayed

    return list(Parallel(2)(delayed(square)(number) for number in numbers))


def compute_with_mpire(numbers: range) -> list[int]:
    from mpire import WorkerPool

    with WorkerPool(2) as pool:
        return list(pool.map(square, numbers))


if __name__ == "__main__":
    print(compute(range(10)))
