"""The benchmarks of resumable jobs, and DBOS's durable steps for comparison.

Role: as `measures.py`. Both systems write to a temporary folder, and sync each result before it is used.
"""

from __future__ import annotations

import importlib
import itertools
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.micro.measures import IN_FLIGHT, Samples, rates, resident_bytes

STEPS = 100
"""The steps of one DBOS workflow."""
RESUMED = 100_000
CALLS = 1_000_000
WARM_UP_CALLS = 100_000
FILES = 2_000
PARQUET_ROWS = 50_000


def echo(number: int) -> int:
    return number


@contextmanager
def _session(system: Any, folder: str | None = None, function: Any = echo, **settings: int) -> Iterator[Any]:
    """Yields the checkpointed function."""
    with (
        tempfile.TemporaryDirectory(prefix="ftray-perf-") as new,
        system.init(num_cpus=2, checkpoint_dir=folder or new, _system_config=settings),
    ):
        yield system.remote(checkpoint=True)(function)


def _run(system: Any, task: Any, numbers: range) -> None:
    for start in range(0, len(numbers), IN_FLIGHT):
        batch = numbers[start : start + IN_FLIGHT]
        if system.get([task.remote(number) for number in batch]) != list(batch):
            raise RuntimeError("a checkpointed task gave a wrong result")


def one_by_one(system: Any) -> Samples:
    numbers = itertools.count()
    with _session(system) as task:
        yield from rates(lambda: system.get(task.remote(next(numbers))))


def in_flight(system: Any) -> Samples:
    starts = itertools.count(0, IN_FLIGHT)
    with _session(system) as task:
        yield from rates(lambda: _run(system, task, range(start := next(starts), start + IN_FLIGHT)), IN_FLIGHT)


def resume(system: Any, function: Any = echo) -> Samples:
    """Seconds from `init` until a program has all results again."""
    with tempfile.TemporaryDirectory(prefix="ftray-perf-") as folder:
        with _session(system, folder, function) as task:
            _run(system, task, range(RESUMED))
        while True:
            started = time.perf_counter()
            with _session(system, folder, function) as task:
                _run(system, task, range(RESUMED))
                took_s = time.perf_counter() - started
            yield took_s


def resume_with_files(system: Any) -> Samples:
    """As `resume`, where each task has read a file of its own."""
    with tempfile.TemporaryDirectory(prefix="ftray-perf-") as inputs:
        for number in range(RESUMED):
            Path(inputs, str(number)).write_text(str(number))

        def read(number: int) -> int:
            return int(Path(inputs, str(number)).read_text())

        yield from resume(system, read)


def watched_open(system: Any) -> Samples:
    """Microseconds that a checkpointed task takes to open and close a file that it has not used before."""

    def open_all(folder: str, round_number: int) -> float:
        paths = [f"{folder}/{number}" for number in range(FILES)]
        started = time.perf_counter()
        for path in paths:
            os.close(os.open(path, os.O_RDONLY))
        return (time.perf_counter() - started) / FILES * 1e6

    with tempfile.TemporaryDirectory(prefix="ftray-perf-") as folder, _session(system, None, open_all) as task:
        for number in range(FILES):
            Path(folder, str(number)).touch()
        for round_number in itertools.count():
            yield system.get(task.remote(folder, round_number))


def parquet_pipeline(system: Any, watches: bool = True) -> Samples:
    """Seconds from `init` until checkpointed tasks have each read a Parquet file, aggregated it, and written one."""
    numpy = importlib.import_module("numpy")
    pandas = importlib.import_module("pandas")

    def aggregate(source: str, target: str) -> int:
        frame = pandas.read_parquet(source)
        totals = frame[frame.amount > 0.1].groupby("shop").amount.agg(["sum", "mean"])
        totals.to_parquet(target)
        return len(totals)

    random = numpy.random.default_rng(0)
    with tempfile.TemporaryDirectory(prefix="ftray-perf-") as inputs:
        for number in range(FILES):
            columns = {"shop": random.integers(100, size=PARQUET_ROWS), "amount": random.random(PARQUET_ROWS)}
            pandas.DataFrame(columns).to_parquet(f"{inputs}/{number}.parquet")
        while True:
            with tempfile.TemporaryDirectory(prefix="ftray-perf-") as outputs:
                started = time.perf_counter()
                with _session(system, None, aggregate, watch_checkpoint_files=int(watches)) as task:
                    system.get([task.remote(f"{inputs}/{x}.parquet", f"{outputs}/{x}.parquet") for x in range(FILES)])
                    took_s = time.perf_counter() - started
            yield took_s


def unwatched_parquet_pipeline(system: Any) -> Samples:
    yield from parquet_pipeline(system, watches=False)


def memory(system: Any) -> Samples:
    """Megabytes by which the driver grows after its first calls."""
    with _session(system) as task:
        _run(system, task, range(WARM_UP_CALLS))
        before = resident_bytes()
        _run(system, task, range(WARM_UP_CALLS, CALLS))
        yield max(0, resident_bytes() - before) / 1e6


def dbos_steps() -> Samples:
    """Steps per second, one after another, on SQLite with DBOS's default settings."""
    dbos = importlib.import_module("dbos").DBOS
    with tempfile.TemporaryDirectory(prefix="ftray-perf-") as folder:
        dbos(config={"name": "benchmark", "system_database_url": f"sqlite:///{folder}/db", "log_level": "ERROR"})
        step = dbos.step()(echo)

        def steps() -> None:
            for number in range(STEPS):
                step(number)

        workflow = dbos.workflow()(steps)
        dbos.launch()
        try:
            yield from rates(workflow, STEPS)
        finally:
            dbos.destroy()
