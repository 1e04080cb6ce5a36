"""Runs a TPC-H query, undisturbed or with a node killed, and checks its result with DuckDB."""

from __future__ import annotations

import threading
import time
from pathlib import Path

import dask.dataframe as dd
import pandas as pd

from benchmarks.checks import check
from benchmarks.memory.dask_collections import measured, warm_up
from benchmarks.memory.run import Run
from benchmarks.memory.tpch_queries import QUERIES
from benchmarks.memory.tpch_tables import TABLES
from benchmarks.rows import VALUE

READERS = ("pyarrow.dataset", "pyarrow.parquet", "dask.dataframe.io.parquet.arrow")
KILL_AT = 0.6
"""The time of the kill, as a share of the query's undisturbed time."""


def _compute(run: Run, number: int) -> pd.DataFrame:
    return QUERIES[number][0](lambda table: dd.read_parquet(Path(run.tables, table)))


def _check(run: Run, number: int, found: pd.DataFrame) -> None:
    import duckdb  # only now, so that it is not part of the driver's memory

    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        for table in TABLES:
            database.read_parquet(str(Path(run.tables, table, "*.parquet"))).create_view(table)
        expected = database.sql(QUERIES[number][1]).df()
    check("the query selects rows", expected.empty, False)
    pd.testing.assert_frame_equal(found.reset_index(drop=True), expected, check_dtype=False, rtol=1e-9)


def query(run: Run, number: int) -> None:
    for path in Path(run.tables).glob("*/*.parquet"):
        with path.open("rb") as file:  # into the page cache, for whichever system runs first
            while file.read(1 << 16):
                pass
    with measured(run, *READERS):
        found = _compute(run, number)
    _check(run, number, found)


def query_with_node_killed(run: Run, number: int) -> None:
    """A first run tells how long the query takes. A run that ends before the kill is repeated."""
    cluster = run.system.cluster
    killed_at: list[float] = []

    def kill() -> None:
        killed_at.append(time.monotonic())
        cluster.remove_node(cluster.nodes[0], allow_graceful=False)

    with run.system.as_dask_scheduler():
        warm_up(run, *READERS)
        with run.measured():
            _compute(run, number)
        while True:
            timer = threading.Timer(KILL_AT * run.figures[VALUE], kill)
            with run.measured():
                timer.start()
                try:
                    found = _compute(run, number)
                    ended_at = time.monotonic()
                finally:
                    timer.cancel()
                    timer.join()
            if killed_at:
                if killed_at.pop() < ended_at:
                    break
                cluster.add_node()
    _check(run, number, found)
