"""Programs in the style of the tutorials of joblib and scikit-learn."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from benchmarks.checks import check

if TYPE_CHECKING:
    from benchmarks.everyday.run import Run


def square(number: int) -> int:
    return number * number


def grid_search(run: Run) -> None:
    from sklearn.datasets import load_digits
    from sklearn.model_selection import GridSearchCV, cross_val_score
    from sklearn.svm import SVC

    images, digits = load_digits(return_X_y=True)
    search = GridSearchCV(SVC(), {"C": [0.5 * (step + 1) for step in range(run.scaled(16))]}, refit=False)
    with run.joblib_backend(), run.timed():
        search.fit(images, digits)
    expected = cross_val_score(SVC(**search.best_params_), images, digits).mean()
    check("the best score", round(search.best_score_, 9), round(expected, 9))


def short_loops(run: Run) -> None:
    _square_in_loops(run, run.scaled(30), range(100))


def long_loop(run: Run) -> None:
    _square_in_loops(run, 1, range(run.scaled(30_000)))


def _square_in_loops(run: Run, loops: int, numbers: range) -> None:
    from joblib import Parallel, delayed

    with run.joblib_backend(), run.timed():
        found = [Parallel()(delayed(square)(number) for number in numbers) for _ in range(loops)]
    check("the squares", found, [[square(number) for number in numbers]] * loops)


def window_mean(series: Any, start: int) -> float:
    return float(series[start : start + 500_000].mean())


def array_windows(run: Run) -> None:
    import numpy as np
    from joblib import Parallel, delayed

    series = np.arange(10_000_000, dtype=float)
    starts = [number * 20_000 for number in range(run.scaled(400))]
    with run.joblib_backend(), run.timed():
        found = Parallel()(delayed(window_mean)(series, start) for start in starts)
    check("the means", found, [start + 249_999.5 for start in starts])
