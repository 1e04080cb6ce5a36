"""The rows of the suite `spot`.

Role: pure data. A head without CPUs has four workers with one CPU. Every 6 to 10 s one, two or all of them are killed
without notice, and replaced. Each program needs 30 s undisturbed, and checks its result. The wasted share is the part
of the workers' uptime that the program's tasks did not need. Rows without kills show what the protection of results
costs when nothing is lost.
"""

from __future__ import annotations

from dataclasses import replace

from benchmarks.rows import COMPARISONS, DASK, FTRAY, RAY, Row, Suite, System, Target, within

LIMIT_S = 100
"""After this time a program counts as unfinished."""
START_AND_STOP_S = 120
SUITE = Suite(
    "spot",
    "programs whose workers are killed in groups, beside Ray and Dask",
    "driver:measure",
    COMPARISONS,
    # `seed` draws the kills of the first repeat, and each further repeat takes the next number. `labelled` says whether
    # the workers are labelled as spot machines. A higher `limit_s` needs a higher `--timeout` too.
    settings={"seed": 0, "limit_s": LIMIT_S, "labelled": True},
)
UNPROTECTED = System("unprotected")
"""ftray with `protect_results=0`."""


def _with_kills(function: str, title: str) -> Row:
    return Row(
        SUITE,
        function,
        title,
        f"programs:{function}",
        systems=(FTRAY, RAY, DASK),
        targets=[Target(0.2, figure="wasted_share")],
        settings={"kills": True},
        group="kills",
        timeout_s=LIMIT_S + START_AND_STOP_S,
    )


def _without_kills(row: Row, labelled: bool) -> Row:
    group = "no-kills" if labelled else "unlabelled"
    return replace(
        row,
        name=f"{row.name}-{group}",
        title=f"{row.title}, without kills{'' if labelled else ' or labels'}",
        systems=(FTRAY, UNPROTECTED),
        targets=[within(1.10 if labelled else 1.03, UNPROTECTED.label)],
        settings={"kills": False, "labelled": labelled},
        group=group,
        default=False,
    )


_WITH_KILLS = (
    _with_kills("iterative", "100 dependent rounds"),
    _with_kills("independent", "400 independent results"),
    _with_kills("actors", "four durable actors"),
    _with_kills("progress", "four tasks that save their progress"),
)
ROWS = (*_WITH_KILLS, *(_without_kills(row, labelled) for labelled in (True, False) for row in _WITH_KILLS))
