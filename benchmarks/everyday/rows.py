"""The rows of the suite `everyday`. docs/benchmarks.md shows all of them.

Role: pure data. A row has the name of its function, which is in the module for its alternative.
"""

from __future__ import annotations

from benchmarks.rows import COMPARISONS, FTRAY, Row, Suite, System

SUITE = Suite(
    "everyday", "programs with pools and queues, beside the standard library and joblib", "run:measure", COMPARISONS
)
MULTIPROCESSING = System("multiprocessing")
FUTURES = System("concurrent.futures")
JOBLIB = System("joblib")
MODULES = {MULTIPROCESSING.name: "pools", FUTURES.name: "executors", JOBLIB.name: "loops"}


def _program(function: str, title: str, alternative: System = MULTIPROCESSING, repeats: int = 3) -> Row:
    program = f"{MODULES[alternative.name]}:{function}"
    return Row(SUITE, function, title, program, systems=(FTRAY, alternative), repeats=repeats, timeout_s=300)


ROWS = (
    _program("map_integers", "`Pool.map`, a million integers"),
    _program("imap_integers", "`Pool.imap`, 20,000 integers"),
    _program("imap_records", "`Pool.imap`, 150 lists of 5,000 dicts"),
    _program("map_frames", "`Pool.map`, 60 pandas frames"),
    _program("map_images", "`Pool.map`, 600 images of 0.8 MB", repeats=1),
    _program("map_generations", "`Pool.map`, 500 rounds of 50 items"),
    _program("starmap_darts", "`Pool.starmap`, estimating pi"),
    _program("imap_lines", "`Pool.imap`, 15,000 lines of JSON"),
    _program("imap_signals", "`Pool.imap`, 40 arrays of 4 MB both ways"),
    _program("unordered_words", "`Pool.imap_unordered`, a word count"),
    _program("async_calls", "`Pool.apply_async`, 10,000 calls"),
    _program("executor_primes", "executor, 5,000 tests for primes", FUTURES),
    _program("executor_checksums", "executor, 200 checksums of 1 MB", FUTURES),
    _program("executor_steps", "executor, 2,000 dependent calls", FUTURES),
    _program("grid_search", "scikit-learn's grid search", JOBLIB),
    _program("short_loops", "30 short `Parallel` loops", JOBLIB),
    _program("long_loop", "`Parallel`, 30,000 short calls", JOBLIB),
    _program("array_windows", "`Parallel`, 400 windows of one array", JOBLIB),
    _program("queue_items", "10,000 items through a `Queue`", repeats=1),
    _program("shared_table", "200 lookups in a large shared dict"),
)
