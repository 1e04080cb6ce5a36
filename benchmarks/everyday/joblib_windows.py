"""Takes the medians of windows of one array of 80 MB, which every call gets as an argument."""

from __future__ import annotations

from typing import Any

import numpy as np
from joblib import Parallel, delayed, parallel_config

SCALE = 1.0
loaded: Any = None


def window_median(series: Any, start: int) -> float:
    return float(np.median(series[start : start + 500_000]))


def load(series: Any) -> None:
    global loaded
    loaded = series


def median_of_loaded(start: int) -> float:
    return window_median(loaded, start)


def compute(series: Any, starts: range) -> list[float]:
    with parallel_config("loky", n_jobs=2):
        return list(Parallel()(delayed(window_median)(series, start) for start in starts))


def compute_with_multiprocessing(series: Any, starts: range) -> list[float]:
    from multiprocessing import Pool

    with Pool(2, initializer=load, initargs=(series,)) as pool:
        return pool.map(median_of_loaded, starts)


def compute_with_mpire(series: Any, starts: range) -> list[float]:
    from mpire import WorkerPool

    with WorkerPool(2, shared_objects=series) as pool:
        return list(pool.map(window_median, starts))


if __name__ == "__main__":
    length = max(1, int(9_500_000 * SCALE))
    print(sum(compute(np.random.default_rng(0).random(length + 500_000), range(0, length, 25_000))))
