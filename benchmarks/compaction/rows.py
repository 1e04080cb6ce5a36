"""The rows of the suite `compaction`. Their main figure is the longest iteration of a head's loop.

Role: pure data.
"""

from __future__ import annotations

from benchmarks.rows import Row, Suite

SUITE = Suite("compaction", "a head's pauses while its journal is compacted", settings={"state_mb": 200})
ROWS = (
    Row(SUITE, "values", "longest pause, with values of 1 KB", "programs:measure", "ms", arguments={"actors": False}),
    Row(SUITE, "actors", "longest pause, with actors", "programs:measure", "ms", arguments={"actors": True}),
)
