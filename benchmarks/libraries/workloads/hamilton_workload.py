"""Hamilton: a dataflow of features with a task for each node, then a parallel block on its task executor. The results
must be those of Hamilton alone."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import hamilton_features
import numpy as np
import pandas
import ray
from hamilton import base, driver
from hamilton.execution.executors import SynchronousLocalTaskExecutor
from hamilton.plugins.h_ray import RayGraphAdapter, RayTaskExecutor
from probe import Probe

DAYS = 100_000
FEATURES = ["trend", *(f"mean_{days}" for days in hamilton_features.WINDOWS)]

probe = Probe()
random = np.random.default_rng(0)
inputs = {"spend": pandas.Series(random.uniform(10, 90, DAYS)), "signups": pandas.Series(random.integers(1, 50, DAYS))}


def drivers(adapter: Any, executor: Any) -> tuple[Any, Any]:
    static = driver.Builder().with_modules(hamilton_features).with_adapters(adapter).build()
    dynamic = driver.Builder().with_modules(hamilton_features).enable_dynamic_execution(allow_experimental_mode=True)
    return static, dynamic.with_remote_executor(executor).build()


def compute(static: Any, dynamic: Any, spend: Any, visit: Callable[[], None]) -> tuple[Any, Any]:
    features = static.execute(FEATURES, inputs={**inputs, "spend": spend, "visit": visit})
    return features, dynamic.execute(["correlations"], inputs=inputs)["correlations"]


on_ray = drivers(RayGraphAdapter(base.PandasDataFrameResult(), ray_init_config={}), RayTaskExecutor(skip_init=True))
features, correlations = probe.measure(lambda: compute(*on_ray, ray.put(inputs["spend"]), probe.visit))
plain = drivers(base.PandasDataFrameResult(), SynchronousLocalTaskExecutor())
expected_features, expected_correlations = compute(*plain, inputs["spend"], lambda: None)
pandas.testing.assert_frame_equal(features, expected_features)
pandas.testing.assert_series_equal(
    *(pandas.Series(each).sort_index() for each in (correlations, expected_correlations))
)
