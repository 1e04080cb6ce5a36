"""Classifies batches with a model that an initializer gives to each worker."""

from __future__ import annotations

from multiprocessing import Pool
from typing import Any

import numpy as np

SCALE = 1.0
loaded: Any = None


def load(weights: Any) -> None:
    global loaded
    loaded = weights


def classify(weights: Any, seed: int) -> int:
    # Small whole numbers make the product exact, whatever the number of threads.
    batch = np.random.default_rng(seed).integers(16, size=(200, 784)).astype(np.float32)
    return int((batch @ weights).argmax(axis=1).sum())


def classify_with_loaded(seed: int) -> int:
    return classify(loaded, seed)


def compute(weights: Any, seeds: range) -> int:
    with Pool(2, initializer=load, initargs=(weights,)) as pool:
        return sum(pool.map(classify_with_loaded, seeds))


def compute_with_joblib(weights: Any, seeds: range) -> int:
    from joblib import Parallel, delayed

    return sum(Parallel(2)(delayed(classify)(weights, seed) for seed in seeds))


def compute_with_mpire(weights: Any, seeds: range) -> int:
    from mpire import WorkerPool

    with WorkerPool(2, shared_objects=weights) as pool:
        return sum(pool.map(classify, seeds))


if __name__ == "__main__":
    model = np.random.default_rng(0).integers(-8, 8, size=(784, 4_000)).astype(np.float32)
    print(compute(model, range(max(2, int(160 * SCALE)))))
