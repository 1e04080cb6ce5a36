"""Workloads of Dask's arrays and frames. Their data is made so that the right result is known without Dask."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
from dask.datasets import timeseries

from benchmarks.checks import check
from benchmarks.memory.run import Run

BLOCK_ITEMS = 25_000_000 // 8
PARTITIONS = 40
PARTITION_ROWS = 425_000
GROUPS = 1_000
PRIMES = (2_147_483_647, 1_000_000_007)
"""Multiplying by one of them, modulo the number of rows, permutes the rows' numbers."""
NAMES = [f"name {i}" for i in range(26)]


def warm_up(run: Run, *modules: str) -> None:
    """Dask and pandas import much only when it is first used, in the driver and in the workers."""
    run.system.warm((__name__, *modules))
    da.ones((8, 8), chunks=(2, 8)).rechunk((8, 2)).mean().compute()
    frame = dd.from_map(make_partition, range(4), args=(10, 40, PRIMES[0]))
    frame.merge(frame, on="key").groupby("name_x").x_y.sum().compute()


@contextmanager
def measured(run: Run, *modules: str) -> Iterator[None]:
    """Building and optimising the graph is part of the time."""
    with run.system.as_dask_scheduler():
        if not run.start_s:
            warm_up(run, *modules)
        with run.measured():
            yield


# --- arrays ----------------------------------------------------------------------------------------------------------


def make_block(half: int, items: int, block_id: tuple[int]) -> np.ndarray:
    """Block i of the second half is block i of the first, plus i + 1."""
    second, number = divmod(block_id[0], half)
    block = np.random.default_rng(number).random(items)
    block += second * (number + 1)
    return block


def halves(run: Run) -> None:
    """The mean squared difference of the two halves of an array of 3.2 GB."""
    half = run.scaled_side(64)
    items = run.scaled_side(BLOCK_ITEMS)
    with measured(run):
        array = da.map_blocks(make_block, half, items, chunks=((items,) * 2 * half,), meta=np.empty(0))
        mean = ((array[: half * items] - array[half * items :]) ** 2).mean().compute()
    expected = (half + 1) * (2 * half + 1) / 6
    check(f"the mean {mean} is {expected}", math.isclose(mean, expected), True)


def make_rows(rows: int, side: int, block_id: tuple[int, int]) -> np.ndarray:
    first = block_id[0] * rows * side
    return np.arange(first, first + rows * side, dtype=np.float64).reshape(rows, side)


def rechunk(run: Run) -> None:
    """A square array of 1.2 GB, from blocks of rows to blocks of columns."""
    blocks = run.scaled_side(48)
    width = 256
    side = blocks * width
    with measured(run):
        array = da.map_blocks(make_rows, width, side, chunks=((width,) * blocks, (side,)), meta=np.empty((0, 0)))
        sums = array.rechunk((side, width)).sum(axis=0).compute()
    check("sums of the columns", sums.tolist(), [side * (side * (side - 1) // 2 + j) for j in range(side)])


# --- frames ----------------------------------------------------------------------------------------------------------


def make_partition(number: int, rows: int, all_rows: int, prime: int) -> pd.DataFrame:
    key = np.arange(number * rows, (number + 1) * rows) * (prime % all_rows) % all_rows
    name = pd.array(NAMES, dtype="string[pyarrow]").take(key % len(NAMES))
    y = np.random.default_rng(number).random(rows)
    return pd.DataFrame({"key": key, "group": key % GROUPS, "name": name, "x": key.astype(np.float64), "y": y})


def make_frame(run: Run, prime: int = PRIMES[0]) -> tuple[dd.DataFrame, int]:
    """A frame of 17 million rows, whose keys are the rows' numbers in another order, and its length."""
    partitions = run.scaled_side(PARTITIONS)
    rows = run.scaled_side(PARTITION_ROWS)
    all_rows = partitions * rows
    meta = make_partition(0, 0, 1, prime)
    return dd.from_map(make_partition, range(partitions), args=(rows, all_rows, prime), meta=meta), all_rows


def summarise_shuffled(part: pd.DataFrame) -> pd.DataFrame:
    return pd.DataFrame({"rows": [len(part)], "keys": [part.key.sum()], "groups": [part.group.nunique()]})


def shuffle(run: Run) -> None:
    """All columns are moved, since Dask cannot see which of them the summary reads."""
    with measured(run):
        frame, rows = make_frame(run)
        meta = {"rows": "int64", "keys": "int64", "groups": "int64"}
        totals = frame.shuffle("group").map_partitions(summarise_shuffled, meta=meta).compute().sum()
    check("totals", totals.to_dict(), {"rows": rows, "keys": rows * (rows - 1) // 2, "groups": min(rows, GROUPS)})


def summarise_joined(part: pd.DataFrame) -> pd.DataFrame:
    return pd.DataFrame({"rows": [len(part)], "keys": [part.key.sum()], "equal": [(part.x_x == part.x_y).sum()]})


def join(run: Run) -> None:
    """Two frames with the same unique keys, in different orders."""
    with measured(run):
        (left, rows), (right, _) = make_frame(run), make_frame(run, PRIMES[1])
        meta = {"rows": "int64", "keys": "int64", "equal": "int64"}
        totals = left.merge(right, on="key").map_partitions(summarise_joined, meta=meta).compute().sum()
    check("totals", totals.to_dict(), {"rows": rows, "keys": rows * (rows - 1) // 2, "equal": rows})


def groupby(run: Run) -> None:
    with measured(run):
        frame, rows = make_frame(run)
        found = frame.groupby("group").agg({"x": "sum", "y": "count"}).compute().sort_index()
    keys = [range(group, rows, GROUPS) for group in range(min(rows, GROUPS))]
    check("counts", found.y.tolist(), [len(each) for each in keys])
    check("sums", found.x.tolist(), [len(each) * (each[0] + each[-1]) // 2 for each in keys])


# --- many small partitions -------------------------------------------------------------------------------------------


def make_series(run: Run, seed: int, days: int = 200, step_s: int = 1) -> tuple[dd.DataFrame, int]:
    """Dask's example data with a partition for each day and a row for each step, and its length."""
    days = run.scaled(days)
    start = pd.Timestamp("2000-01-01")
    frame = timeseries(start, start + pd.Timedelta(days=days), freq=f"{step_s}s", partition_freq="1D", seed=seed)
    return frame, days * 86_400 // step_s


def series_shuffle(run: Run, **shape: int) -> None:
    with measured(run):
        frame, rows = make_series(run, 1, **shape)
        found = frame.reset_index().shuffle("id").map_partitions(len).compute().sum()
    check("rows", found, rows)


def series_join(run: Run) -> None:
    with measured(run):
        (left, rows), (right, _) = make_series(run, 1), make_series(run, 2)
        found = left.reset_index().merge(right.reset_index(), on="timestamp").map_partitions(len).compute().sum()
    check("rows", found, rows)


def series_index_join(run: Run) -> None:
    """The partitions are aligned, so no row moves."""
    with measured(run):
        left, rows = make_series(run, 1)
        right, _ = make_series(run, 2)
        found = left.merge(right, left_index=True, right_index=True).map_partitions(len).compute().sum()
    check("rows", found, rows)
