"""Runs an everyday program in a child of the runner, on ftray or on the tool that it was written for.

Role: shell. The time leaves out `ftray.init()`, which a script pays once.
"""

from __future__ import annotations

import importlib
import multiprocessing.pool
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import ftray
from benchmarks.checks import check
from benchmarks.processes import CPUS, pin_to_cpus
from benchmarks.protocol import Recorder, Request, load
from ftray.util.executor import FtrayExecutor
from ftray.util.multiprocessing import Pool


@dataclass
class Run:
    """A program's argument: its side of the comparison, its scale, and the means to time itself."""

    on_ftray: bool
    scale: float
    seconds: float = 0.0
    fork = multiprocessing.get_context("fork")
    """The standard library's fastest way to start workers."""

    def scaled(self, count: int) -> int:
        return max(2, round(count * self.scale))

    @contextmanager
    def timed(self) -> Iterator[None]:
        started = time.perf_counter()
        yield
        self.seconds = time.perf_counter() - started

    def pool(self) -> Any:
        return Pool(CPUS) if self.on_ftray else multiprocessing.pool.Pool(CPUS, context=self.fork)

    def executor(self) -> Executor:
        return FtrayExecutor(CPUS) if self.on_ftray else ProcessPoolExecutor(CPUS, self.fork)

    def map_in_pool(self, method: str, function: Callable[[Any], Any], items: Sequence[Any]) -> None:
        """Times a new pool's `map` or `imap`, and checks the results."""
        with self.timed(), self.pool() as pool:
            found = list(getattr(pool, method)(function, items))
        check("the results", found, [function(item) for item in items])

    def joblib_backend(self) -> Any:
        """A context manager that selects this side's backend."""
        import joblib

        if self.on_ftray:
            importlib.import_module("ftray.util.joblib").register_ftray()
        return joblib.parallel_config(backend="ftray" if self.on_ftray else "loky", n_jobs=CPUS)


def measure(request: Request, recorder: Recorder) -> None:
    pin_to_cpus()
    run = Run(request.system == "ftray", request.scale)
    program = load(request.program)
    if run.on_ftray:
        ftray.init(num_cpus=CPUS)
    program(run, **request.arguments)
    recorder.sample(run.seconds)
