"""The rows of the suite `envelope`.

Role: pure data. The counts are those of Ray's envelope, and the sizes of objects fit a machine with 16 GB. Dask would
need too long for a million queued tasks, so that row has a twentieth, and the whole number runs only if named.
"""

from __future__ import annotations

from typing import Any

from benchmarks.rows import BEST, COMPARISONS, DASK, FTRAY, RAY, Row, Suite, Target

SUITE = Suite(
    "envelope",
    "the limits of one node, and the shortest efficient task, beside Ray and Dask",
    "run:measure",
    COMPARISONS,
    settings={"store_mb": 3_000},
)


def _row(name: str, title: str, program: str, count: int, **properties: Any) -> Row:
    usual: dict[str, Any] = {"systems": (FTRAY, RAY, DASK), "group": program.partition(":")[0], "repeats": 3}
    return Row(SUITE, name, title, program, targets=[Target(5, BEST)], arguments={"count": count}, **usual | properties)


ROWS = (
    _row("arguments", "10,000 objects of 80 KB as one task's arguments", "shapes:arguments", 10_000),
    _row("returns", "3,000 results of 80 KB from one task", "shapes:returns", 3_000),
    _row("get", "10,000 objects of 160 KB in one `get`", "shapes:gather", 10_000),
    _row("queued", "50,000 queued tasks", "shapes:queued", 50_000, repeats=1),
    _row(
        "million",
        "a million queued tasks",
        "shapes:queued",
        10**6,
        systems=(FTRAY, RAY),
        group="",
        default=False,
        repeats=1,
    ),
    _row("large-object", "an array of 2 GB, stored and read", "shapes:large_object", 2 * 10**9),
    _row("stencil", "the shortest task at 50 % efficiency (METG)", "stencil:metg", 1_000, unit="µs"),
)
