"""Programs that ordering and spilling must not slow down: empty tasks, a chain, waiting tasks, and a large `put`."""

from __future__ import annotations

import os
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.checks import check
from benchmarks.memory.run import Run
from benchmarks.processes import CPUS
from benchmarks.rows import VALUE
from benchmarks.systems import POLL_S

BATCH = 1_000
WARM_BATCHES = 5
CHAIN_BYTES = 1_000_000
PUT_BYTES = 100_000_000
WARM_PUTS = 5
"""The number of warm-up puts. Together they exceed the store's size, so that all of its pages have been used."""
SETTLE_S = 0.05
"""The time for the store to free the last value."""


def nothing(*_: object) -> int:
    return 1


def plus_one(array: Any) -> Any:
    return array + 1


def wait_for_file(path: str) -> None:
    while not os.path.exists(path):
        time.sleep(POLL_S)


def in_flight(run: Run) -> None:
    """200,000 empty tasks without dependencies, a thousand at a time."""
    api = run.system.api
    batches = run.scaled(200)
    task = api.remote(nothing)

    def finish(count: int) -> int:
        return sum(sum(api.get([task.remote() for _ in range(BATCH)])) for _ in range(count))

    finish(WARM_BATCHES)
    with run.measured(__name__):
        done = finish(batches)
    check("tasks", done, batches * BATCH)


def chain(run: Run) -> None:
    """A chain of 2,000 tasks. Each task takes and returns an array of 1 MB."""
    import numpy as np

    api = run.system.api
    count = run.scaled(2_000)
    task = api.remote(plus_one)
    ref = api.put(np.zeros(CHAIN_BYTES // 8))
    with run.measured(__name__, "numpy"):
        for _ in range(count):
            ref = task.remote(ref)
        last = api.get(ref)[-1]
    check("the last item", last, count)


def waiting(run: Run, dependent: bool) -> None:
    """A million empty tasks, none of which can run until all are submitted. They wait for a CPU, or if `dependent` for
    one argument."""
    api = run.system.api
    count = run.scaled(1_000_000)
    task = api.remote(nothing)
    gate = api.remote(wait_for_file)
    with tempfile.TemporaryDirectory() as folder, run.measured(__name__):
        started = time.perf_counter()
        opened = Path(folder, "open")
        gates = [gate.remote(str(opened)) for _ in range(CPUS)]
        arguments = gates[:1] if dependent else []
        refs = [task.remote(*arguments) for _ in range(count)]
        run.figures["submit_s"] = time.perf_counter() - started
        opened.touch()
        done = sum(api.get(refs))
    check("tasks", done, count)


def put(run: Run) -> None:
    """The median time of 30 puts of 100 MB, into memory that the store has used before."""
    import numpy as np  # An import at the top would add to the driver's memory in the other rows.

    api = run.system.api
    block = np.arange(PUT_BYTES // 8)
    times = []
    with run.measured():
        for _ in range(WARM_PUTS + run.scaled(30)):
            ref = None
            time.sleep(SETTLE_S)
            started = time.perf_counter()
            ref = api.put(block)
            times.append(time.perf_counter() - started)
    run.figures[VALUE] = statistics.median(times[WARM_PUTS:])
    check("the value is unchanged", np.array_equal(api.get(ref), block), True)
