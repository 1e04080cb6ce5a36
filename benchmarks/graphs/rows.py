"""The rows of the suite `graphs`. docs/benchmarks.md shows all of them.

Role: pure data. A row has the name of its function in `workloads.py`, and its group is the kind of its collection.
"""

from __future__ import annotations

from dataclasses import replace

from benchmarks.rows import COMPARISONS, DASK, FTRAY, Row, Suite, System, Target

FRISKY = System("frisky")
SUITE = Suite(
    "graphs",
    "Dask programs of many small steps, and xarray, beside Dask's cluster and Frisky",
    "run:measure",
    COMPARISONS,
    settings={"store_mb": 2_000},
    mean_targets={FRISKY.label: 1.5, DASK.label: 2.5},
)
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
"""With these variables, no system depends on whether it limits the threads of NumPy's linear algebra itself."""


def _workload(function: str, group: str, title: str) -> Row:
    return Row(
        SUITE,
        function.replace("_", "-"),
        title,
        f"workloads:{function}",
        systems=[replace(system, variables=ONE_THREAD) for system in (FTRAY, DASK, FRISKY)],
        targets=(Target(1, DASK.label), Target(1, FRISKY.label)),
        group=group,
        repeats=3,
        timeout_s=120,
    )


ROWS = (
    _workload("word_frequencies", "bags", "word frequencies, 300 partitions"),
    _workload("delayed_tree", "delayed", "a tree of 32,000 delayed calls"),
    _workload("overlap_rounds", "arrays", "eight rounds of `map_overlap`, 256 chunks"),
    _workload("transpose_sum", "arrays", "`x + x.T`, 10,000 chunks"),
    _workload("short_computations", "arrays", "300 short computations in turn"),
    _workload("tall_svd", "arrays", "SVD of a tall matrix, 1,000 chunks"),
    _workload("small_groupby", "frames", "groupby, 500 small partitions"),
    _workload("rolling_maximum", "xarray", "rolling mean, monthly maximum, 365 chunks"),
    _workload("climatology", "xarray", "anomalies from a climatology, 180 chunks"),
    _workload("weighted_mean", "xarray", "weighted global mean, 1,000 chunks"),
)
