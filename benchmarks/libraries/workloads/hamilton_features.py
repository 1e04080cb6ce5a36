"""The dataflow of hamilton_workload.py."""

from __future__ import annotations

from collections.abc import Callable

import pandas
from hamilton.function_modifiers import parameterize, value
from hamilton.function_modifiers.metadata import ray_remote_options
from hamilton.htypes import Collect, Parallelizable

WINDOWS = range(2, 26)


def cost(spend: pandas.Series, signups: pandas.Series) -> pandas.Series:
    return spend / signups


@ray_remote_options(scheduling_strategy="SPREAD")  # type: ignore[untyped-decorator]
@parameterize(**{f"mean_{days}": {"days": value(days)} for days in WINDOWS})  # type: ignore[untyped-decorator]
def mean(cost: pandas.Series, days: int, visit: Callable) -> pandas.Series:  # type: ignore[type-arg]
    visit()
    return cost.rolling(days, min_periods=1).mean()


def trend(mean_2: pandas.Series, mean_25: pandas.Series) -> pandas.Series:
    return mean_2 - mean_25


def lag() -> Parallelizable[int]:
    yield from range(1, 13)


def correlation(lag: int, cost: pandas.Series) -> tuple:  # type: ignore[type-arg]
    return lag, cost.autocorr(lag)


def correlations(correlation: Collect[tuple]) -> dict:  # type: ignore[type-arg]
    return dict(correlation)
