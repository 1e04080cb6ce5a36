"""The arithmetic of Serve's autoscaling metrics, against sampling the functions."""

from __future__ import annotations

import math
from collections import namedtuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.compat.raylibs.serve.step_functions import average, total

Point = namedtuple("Point", "timestamp value")
SERIES = st.dictionaries(st.integers(0, 20), st.integers(0, 3), max_size=6).map(
    lambda values: [Point(*each) for each in sorted(values.items())]
)


def value_at(points, time_s):
    return next((value for began_s, value in reversed(points) if began_s <= time_s), 0)


@given(st.lists(SERIES, max_size=4))
def test_the_total_is_the_sum_at_each_time(series):
    summed = total(series)
    assert all(value_at(summed, x) == sum(value_at(each, x) for each in series) for x in range(22))


@given(SERIES.filter(bool), st.integers(-3, 25), st.integers(-3, 25))
def test_the_average_is_the_mean_of_the_window(points, start_s, end_s):
    values = [value_at(points, x) for x in range(start_s, end_s)]
    assert average(points, start_s, end_s, 1) == (pytest.approx(sum(values) / len(values)) if values else None)


def test_open_bounds_and_close_points():
    assert average([Point(1, 4), Point(2, 1)], -math.inf, -math.inf, 2) == 2
    assert average([], 0, 1, 1) is None
    assert total([[Point(1.001, 1)], [Point(0.999, 2)]]) == [(1.0, 3)]
