"""Summarizes the sales of each shop with pandas."""

from __future__ import annotations

from multiprocessing import Pool
from typing import Any

import numpy as np
import pandas as pd

SCALE = 1.0


def summarize(sales: Any) -> Any:
    daily = sales.groupby(["day", "product"]).amount.agg(["sum", "max", "nunique"])
    return daily.sort_values("sum").groupby("product").sum()


def compute(shops: list[Any]) -> list[Any]:
    with Pool(2) as pool:
        return pool.map(summarize, shops)


def compute_with_joblib(shops: list[Any]) -> list[Any]:
    from joblib import Parallel, delayed

    return list(Parallel(2)(delayed(summarize)(sales) for sales in shops))


def compute_with_mpire(shops: list[Any]) -> list[Any]:
    from mpire import WorkerPool

    with WorkerPool(2) as pool:
        return list(pool.map(summarize, [(sales,) for sales in shops]))


if __name__ == "__main__":
    values = np.random.default_rng(0).integers(100, size=(max(2, int(300 * SCALE)), 30_000, 3))
    summaries = compute([pd.DataFrame(each, columns=["day", "product", "amount"]) for each in values])
    print(pd.concat(summaries).sum().tolist())
