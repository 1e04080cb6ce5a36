"""Searches for the best parameter of a classifier with scikit-learn."""

from __future__ import annotations

from typing import Any

from joblib import parallel_config
from sklearn.datasets import load_digits
from sklearn.model_selection import GridSearchCV, cross_val_score
from sklearn.svm import SVC

SCALE = 1.0


def score(data: Any, penalty: float) -> float:
    return float(cross_val_score(SVC(C=penalty), *data).mean())


def compute(data: Any, penalties: list[float]) -> list[float]:
    with parallel_config("loky", n_jobs=2):
        search = GridSearchCV(SVC(), {"C": penalties}, refit=False).fit(*data)
    return list(search.cv_results_["mean_test_score"])


def compute_with_multiprocessing(data: Any, penalties: list[float]) -> list[float]:
    from multiprocessing import Pool

    with Pool(2) as pool:
        return pool.starmap(score, [(data, penalty) for penalty in penalties])


def compute_with_mpire(data: Any, penalties: list[float]) -> list[float]:
    from mpire import WorkerPool

    with WorkerPool(2, shared_objects=data) as pool:
        return list(pool.map(score, penalties))


if __name__ == "__main__":
    scores = compute(load_digits(return_X_y=True), [0.5 * (step + 1) for step in range(int(5 * SCALE) + 1)])
    print([f"{each:.9f}" for each in scores])
