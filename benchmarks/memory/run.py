"""Runs a program of this suite in a child of the runner, and gives it the means to measure itself.

Role: shell.
"""

from __future__ import annotations

import math
import mmap
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.memory.tpch_tables import folder_of
from benchmarks.processes import pin_to_cpus
from benchmarks.protocol import Recorder, Request, load
from benchmarks.rows import VALUE
from benchmarks.systems import RunningSystem, started

SAMPLE_S = 0.02


def private_bytes() -> int:
    """This process's resident memory, without files and shared memory."""
    _, resident, shared, *_ = Path("/proc/self/statm").read_text().split()
    return (int(resident) - int(shared)) * mmap.PAGESIZE


@dataclass
class Run:
    """A program's argument: its system, its scale, and the figures that it fills in."""

    system: RunningSystem
    scale: float = 1.0
    tables: str = ""
    """The folder of the TPC-H tables."""
    start_s: float = 0.0
    """For a whole program, the time of its imports and of the system's start. It then has no warm-up."""
    figures: dict[str, float] = field(default_factory=dict)

    def scaled(self, count: int) -> int:
        return max(2, round(count * self.scale))

    def scaled_side(self, count: int) -> int:
        """Scales one of two numbers whose product is to be scaled."""
        return max(2, round(count * math.sqrt(self.scale)))

    @contextmanager
    def measured(self, *modules: str) -> Iterator[None]:
        """Has the workers import `modules`. Then records the block's time, spilled bytes and peak private memory."""
        if not self.start_s:
            self.system.warm(modules)
        spilled_before = self.system.spilled_bytes()
        sizes = [private_bytes()]
        done = threading.Event()

        def sample() -> None:
            while not done.wait(SAMPLE_S):
                sizes.append(private_bytes())

        sampler = threading.Thread(target=sample, name="memory sampler")
        sampler.start()
        try:
            began = time.perf_counter()
            yield
            self.figures[VALUE] = self.start_s + time.perf_counter() - began
        finally:
            done.set()
            sampler.join()
        self.figures["driver_bytes"] = max(*sizes, private_bytes())
        spilled_after = self.system.spilled_bytes()
        if spilled_before is not None and spilled_after is not None:
            self.figures["spilled_bytes"] = spilled_after - spilled_before


def measure(request: Request, recorder: Recorder) -> None:
    pin_to_cpus()
    began = time.perf_counter()
    program = load(request.program)
    store_bytes = round(request.settings["store_mb"] * 1e6)
    with started(request.system, store_bytes, **request.settings.get("session", {})) as system:
        start_s = time.perf_counter() - began if request.settings["whole"] else 0.0
        run = Run(system, request.scale, str(folder_of(request)), start_s)
        program(run, **request.arguments)
        recorder.sample(run.figures)
