"""The rows of the suite `everyday`. docs/benchmarks.md shows all of them.

Role: pure data. A row has the name of its function in `programs.py`.
"""

from __future__ import annotations

from ftray.perf.rows import COMPARISONS, FTRAY, Row, Suite, System

SUITE = Suite(
    "everyday", "programs with pools and queues, beside multiprocessing and joblib", "run:measure", COMPARISONS
)
MULTIPROCESSING = System("multiprocessing")
JOBLIB = System("joblib")


def _program(function: str, title: str, alternative: System = MULTIPROCESSING) -> Row:
    return Row(SUITE, function, title, f"programs:{function}", systems=(FTRAY, alternative), repeats=3, timeout_s=300)


ROWS = (
    _program("map_integers", "`Pool.map`, a million integers"),
    _program("imap_integers", "`Pool.imap`, 20,000 integers"),
    _program("imap_records", "`Pool.imap`, 150 lists of 5,000 dicts"),
    _program("map_frames", "`Pool.map`, 60 pandas frames"),
    _program("map_images", "`Pool.map`, 600 images of 0.8 MB"),
    _program("grid_search", "scikit-learn's grid search", JOBLIB),
    _program("short_loops", "30 short `Parallel` loops", JOBLIB),
    _program("queue_items", "10,000 items through a `Queue`"),
    _program("shared_table", "200 lookups in a large shared dict"),
)
