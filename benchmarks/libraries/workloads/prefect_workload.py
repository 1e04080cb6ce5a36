"""Prefect: a flow with mapped tasks, futures as arguments, remote options, `as_completed` and a task that fails. The
results must be those of the plain functions."""

from __future__ import annotations

from typing import Any

import numpy as np
from prefect import flow, task
from prefect.cache_policies import NO_CACHE
from prefect.futures import as_completed
from prefect.settings import PREFECT_API_BLOCKS_REGISTER_ON_START, temporary_settings
from prefect.testing.utilities import prefect_test_harness
from prefect_ray import RayTaskRunner
from prefect_ray.context import remote_options
from probe import Probe

DAYS = 6

probe = Probe()


def prices_of(day: int) -> Any:
    return np.random.default_rng(day).integers(1, 1_000, size=200_000)


@task(cache_policy=NO_CACHE)  # type: ignore[untyped-decorator]
def extract(day: int) -> Any:
    return prices_of(day)


@task(cache_policy=NO_CACHE)  # type: ignore[untyped-decorator]
def histogram(prices: Any) -> Any:
    probe.visit()
    return np.bincount(prices // 100)


@task(cache_policy=NO_CACHE)  # type: ignore[untyped-decorator]
def combine(histograms: Any) -> Any:
    return sum(histograms)


@task(cache_policy=NO_CACHE)  # type: ignore[untyped-decorator]
def validate(total: Any) -> None:
    raise ValueError(f"{total.sum()} prices")


def pipeline() -> Any:
    days = extract.map(range(DAYS))
    with remote_options(num_cpus=1, scheduling_strategy="SPREAD"):
        histograms = histogram.map(days)
    total = combine.submit(list(histograms))
    failure = validate.submit(total).result(raise_on_failure=False)
    return total.result(), sum(future.result() for future in as_completed(histograms)), failure


@flow(task_runner=RayTaskRunner())  # type: ignore[untyped-decorator]
def daily_prices() -> Any:
    return probe.measure(pipeline)


with (
    temporary_settings({PREFECT_API_BLOCKS_REGISTER_ON_START: False}),
    prefect_test_harness(server_startup_timeout=300),
):
    total, as_they_came, failure = daily_prices()
expected: Any = sum(np.bincount(prices_of(day) // 100) for day in range(DAYS))
assert total.tolist() == as_they_came.tolist() == expected.tolist()
assert isinstance(failure, ValueError) and str(failure) == f"{expected.sum()} prices"
