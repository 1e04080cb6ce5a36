"""All suites and their rows, and the selection of rows by name.

Role: pure. A name is a suite, or `SUITE/PART`. A part is a row, a group, or a pattern such as `q1*`. `published`
stands in for a suite, with the sections of docs/benchmarks.md as its groups.
"""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase

from benchmarks.client import rows as client
from benchmarks.compaction import rows as compaction
from benchmarks.envelope import rows as envelope
from benchmarks.everyday import rows as everyday
from benchmarks.graphs import rows as graphs
from benchmarks.growth import rows as growth
from benchmarks.libraries import rows as libraries
from benchmarks.memory import rows as memory
from benchmarks.micro import rows as micro
from benchmarks.pages import rows as pages
from benchmarks.preload import rows as preload
from benchmarks.published import sections as published
from benchmarks.rows import Row, UsageError
from benchmarks.spot import rows as spot

PUBLISHED = "published"
CATALOG: dict[str, Sequence[Row]] = {
    "micro": micro.ROWS,
    "everyday": everyday.ROWS,
    "memory": memory.ROWS,
    "graphs": graphs.ROWS,
    "growth": growth.ROWS,
    "envelope": envelope.ROWS,
    "spot": spot.ROWS,
    "libraries": libraries.ROWS,
    "preload": preload.ROWS,
    "client": client.ROWS,
    "pages": pages.ROWS,
    "compaction": compaction.ROWS,
    PUBLISHED: published.ROWS,
}


def suite_of(name: str) -> str:
    return name.partition("/")[0]


def select(names: Sequence[str]) -> list[Row]:
    """The rows with these names, each once. Raises UsageError for a name that matches none."""
    return list({row.path: row for name in names for row in _matching(name)}.values())


def _matching(name: str) -> list[Row]:
    suite, _, part = name.partition("/")
    if suite not in CATALOG:
        raise UsageError(f"no suite is named {suite!r}: choose from {', '.join(CATALOG)}")
    if not part:
        return [row for row in CATALOG[suite] if row.default]
    rows = [row for row in CATALOG[suite] if row.group == part or fnmatchcase(row.name, part)]
    if not rows:
        raise UsageError(f"the suite {suite} has no row or group named {part!r}: `{suite} --list` shows them")
    return rows
