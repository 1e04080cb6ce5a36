"""The rows of the suite `pages`: one for each page of the dashboard, with two distributions of the tasks.

Role: pure data. In the group `one-owner` a driver has all tasks, and half of them wait. In `many-owners` each node has
an equal share of finished ones. The group `record` has a submitted job of a million tasks, whose node has died.
"""

from __future__ import annotations

from benchmarks.rows import BROWSER, Row, Suite

SUITE = Suite(
    "pages",
    "the dashboard's pages in Chromium, on a large cluster",
    environment=BROWSER,
    settings={"nodes": 1_000, "tasks": 100_000},
)
LISTS = "overview faults nodes autoscaler jobs tasks stream actors usage objects groups logs"
DETAILS = "task node job"


def _page(page: str, one_owner: bool) -> Row:
    return Row(
        SUITE,
        page if one_owner else f"{page}-many-owners",
        f"the page `{page}`, with {'one owner' if one_owner else 'an owner on each node'}",
        "programs:measure",
        "ms",
        arguments={"page": page, "one_owner": one_owner},
        group="one-owner" if one_owner else "many-owners",
        default=one_owner,
        repeats=5,
        fresh=False,
    )


def _recorded(page: str) -> Row:
    return Row(
        SUITE,
        f"{page}-from-record",
        f"the page `{page}` of a job with a million tasks, from a head's record",
        "programs:measure_record",
        "ms",
        arguments={"page": page},
        settings={"tasks": 1_000_000},
        group="record",
        default=page == "job",
        repeats=5,
        fresh=False,
    )


ROWS = (
    *(_page(page, one_owner) for one_owner in (True, False) for page in (*LISTS.split(), *DETAILS.split())),
    *map(_recorded, ("job", "tasks", "stream")),
)
