"""Filters signals of 4 MB, which travel to the workers and back."""

from __future__ import annotations

from multiprocessing import Pool
from typing import Any

import numpy as np

SCALE = 1.0


def smooth(signal: Any) -> Any:
    return (signal[1:] + signal[:-1]) / 2


def compute(signals: list[Any]) -> list[float]:
    with Pool(2) as pool:
        return [smoothed.sum() for smoothed in pool.imap(smooth, signals)]


def compute_with_joblib(signals: list[Any]) -> list[float]:
    from joblib import Parallel, delayed

    results = Parallel(2, return_as="generator")(delayed(smooth)(signal) for signal in signals)
    return [smoothed.sum() for smoothed in results]


def compute_with_mpire(signals: list[Any]) -> list[float]:
    from mpire import WorkerPool

    with WorkerPool(2) as pool:
        return [smoothed.sum() for smoothed in pool.imap(smooth, signals)]


if __name__ == "__main__":
    print(sum(compute([np.arange(500_000.0) + level for level in range(max(2, int(100 * SCALE)))])))
