"""Dask programs whose time goes into scheduling more than into their tasks.

Each is a plain function that computes on Dask's current scheduler, so a profiler can call it. It returns a checksum,
which is the same on every scheduler. `scale` multiplies the number of chunks or calls, and leaves their size alone.
"""

from __future__ import annotations

import math
from random import Random
from typing import Any

import dask
import dask.array as da
import dask.bag as db
import numpy as np
import pandas as pd
import xarray as xr
from dask.datasets import timeseries

WORDS = [f"word{number}" for number in range(2_000)]
LATITUDES = np.linspace(-88, 88, 45)
LONGITUDES = np.arange(0, 360, 4)


def checksum(values: Any) -> str:
    """Depends on each value and on its position, but not on the last digits of floats."""
    flat = np.asarray(values, dtype=np.float64).ravel()
    return f"{flat.size} values, {(flat * np.sqrt(np.arange(1, flat.size + 1))).sum():.10g}"


def _scaled(count: int, scale: float) -> int:
    return max(2, round(count * scale))


# --- bags and delayed calls ------------------------------------------------------------------------------------------


def make_lines(seed: int) -> list[str]:
    random = Random(seed)
    return [" ".join(random.choices(WORDS, k=10)) for _ in range(2_000)]


def word_frequencies(scale: float = 1.0) -> str:
    """Each partition has 20,000 words."""
    partitions = _scaled(300, scale)
    lines = db.from_sequence(range(partitions), npartitions=partitions).map(make_lines).flatten()
    counts = dict(lines.map(str.split).flatten().frequencies().compute())
    return checksum([counts.get(word, 0) for word in WORDS])


def square(number: int) -> int:
    return number * number


def combine(left: int, right: int) -> int:
    """Unlike a sum, the result shows arguments that were swapped."""
    return (3 * left + right) % 1_000_003


def delayed_tree(scale: float = 1.0) -> str:
    """16,000 leaves, combined in pairs."""
    level = [dask.delayed(square)(number) for number in range(_scaled(16_000, scale))]
    while len(level) > 1:
        unpaired = level[-1:] if len(level) % 2 else []
        level = [dask.delayed(combine)(left, right) for left, right in zip(level[::2], level[1::2])] + unpaired
    return checksum(level[0].compute())


# --- arrays ----------------------------------------------------------------------------------------------------------


def _square_array(chunks: int, chunk_side: int, scale: float) -> da.Array:
    side = _scaled(math.isqrt(chunks), math.sqrt(scale)) * chunk_side
    return da.random.default_rng(0).random((side, side), chunks=chunk_side)


def diffuse(block: np.ndarray) -> np.ndarray:
    neighbours = (np.roll(block, shift, axis) for shift in (-1, 1) for axis in (0, 1))
    mean: np.ndarray = sum(neighbours, block) / 5
    return mean


def overlap_rounds(scale: float = 1.0) -> str:
    """Heat spreads over a torus, in chunks of 100 by 100 cells."""
    grid = _square_array(256, 100, scale)
    for _ in range(8):
        grid = grid.map_overlap(diffuse, depth=1, boundary="periodic", meta=np.empty((0, 0)))
    return checksum(grid.std(axis=0).compute())


def transpose_sum(scale: float = 1.0) -> str:
    """The chunks have 50 by 50 numbers."""
    x = _square_array(10_000, 50, scale)
    return checksum((x + x.T).sum(axis=0).compute())


def short_computations(scale: float = 1.0) -> str:
    """Each is a mean over eight chunks, and begins when the one before has ended."""
    x = da.random.default_rng(0).random(80_000, chunks=10_000)
    return checksum([(x + number).mean().compute() for number in range(_scaled(300, scale))])


def tall_svd(scale: float = 1.0) -> str:
    """The chunks have 1,000 rows and all 20 columns."""
    x = da.random.default_rng(0).random((_scaled(1_000, scale) * 1_000, 20), chunks=(1_000, 20))
    u, s, _ = da.linalg.svd(x)
    return checksum(dask.compute(abs(u).sum(axis=0), s))


# --- frames ----------------------------------------------------------------------------------------------------------


def small_groupby(scale: float = 1.0) -> str:
    """Dask's example data, with a partition for each day and a row for each minute."""
    start = pd.Timestamp("2000-01-01")
    end = start + pd.Timedelta(days=_scaled(500, scale))
    frame = timeseries(start, end, freq="60s", partition_freq="1D", seed=0)
    return checksum(frame.groupby("name").agg({"x": "std", "y": "max", "id": "mean"}).compute().sort_index())


# --- xarray ----------------------------------------------------------------------------------------------------------


def _field(chunks: int, chunk_steps: int, step: str) -> xr.DataArray:
    """Random values on a global grid of four degrees, in chunks along the time."""
    times = pd.date_range("2001-01-01", periods=chunks * chunk_steps, freq=step)
    grid = (len(LATITUDES), len(LONGITUDES))
    values = da.random.default_rng(0).random((len(times), *grid), chunks=(chunk_steps, *grid))
    return xr.DataArray(values, coords={"time": times, "lat": LATITUDES, "lon": LONGITUDES})


def rolling_maximum(scale: float = 1.0) -> str:
    """A year in steps of three hours, with a chunk for each day. The window has three steps."""
    field = _field(_scaled(365, scale), 8, "3h")
    return checksum(field.rolling(time=3, min_periods=1).mean().resample(time="MS").max().compute())


def climatology(scale: float = 1.0) -> str:
    """Five years of days in chunks of ten, and the variance of their differences from each calendar month's mean."""
    months = _field(_scaled(180, scale), 10, "D").groupby("time.month")
    anomaly = months - months.mean("time")
    return checksum((anomaly**2).mean("time").compute())


def weighted_mean(scale: float = 1.0) -> str:
    """The global mean of each day, weighted by area, in chunks of four days."""
    field = _field(_scaled(1_000, scale), 4, "D")
    return checksum(field.weighted(np.cos(np.deg2rad(field.lat))).mean(("lat", "lon")).compute())
