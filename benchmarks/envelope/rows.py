"""The rows of the suite `envelope`.

Role: pure data. The counts are those of Ray's envelope, and the sizes of objects fit a machine with 16 GB. Dask would
need most of an hour for a million queued tasks, so that row has a tenth, and the whole number runs only if named.
"""

from __future__ import annotations

from functools import partial

from benchmarks.rows import BEST, COMPARISONS, DASK, FTRAY, RAY, Row, Suite, Target

SUITE = Suite(
    "envelope",
    "the limits of one node, and the shortest efficient task, beside Ray and Dask",
    "run:measure",
    COMPARISONS,
    settings={"store_mb": 3_000},
)
_row = partial(Row, SUITE, systems=(FTRAY, RAY, DASK), targets=[Target(5, BEST)])
_shape = partial(_row, group="shapes")

ROWS = (
    _shape("arguments", "10,000 objects of 80 KB as one task's arguments", "shapes:arguments", arguments={"count": 10_000}),
    _shape("returns", "3,000 results of 80 KB from one task", "shapes:returns", arguments={"count": 3_000}),
    _shape("get", "10,000 objects of 160 KB in one `get`", "shapes:gather", arguments={"count": 10_000}),
    _shape("queued", "100,000 queued tasks", "shapes:queued", arguments={"count": 100_000}),
    _row(
        "queued-million",
        "a million queued tasks",
        "shapes:queued",
        arguments={"count": 1_000_000},
        systems=(FTRAY, RAY),
        default=False,
    ),
    _shape("large-object", "an array of 2 GB, stored and read", "shapes:large_object", arguments={"count": 2_000_000_000}),
    _row("stencil", "the shortest task at 50 % efficiency (METG)", "stencil:metg", unit="µs", arguments={"count": 1_000}),
)
