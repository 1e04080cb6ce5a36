"""What a benchmark's program is given: its system, its scale, and the means to measure and to check."""

from __future__ import annotations

import math
import mmap
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from ftray.perf.memory.systems import System

SAMPLE_S = 0.02


class WrongResultError(Exception):
    """A benchmark's program computed something else than it must."""


def check(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise WrongResultError(f"{what}: {found!r:.300}, but {expected!r:.300} is right")


def private_bytes() -> int:
    """This process's resident memory, without files and shared memory."""
    _, resident, shared, *_ = Path("/proc/self/statm").read_text().split()
    return (int(resident) - int(shared)) * mmap.PAGESIZE


@dataclass
class Run:
    system: System
    scale: float = 1.0
    tables: str = ""
    """The folder of the TPC-H tables."""
    figures: dict[str, float] = field(default_factory=dict)

    def scaled(self, count: int) -> int:
        return max(2, round(count * self.scale))

    def scaled_side(self, count: int) -> int:
        """For each of two numbers whose product is to be scaled."""
        return max(2, round(count * math.sqrt(self.scale)))

    @contextmanager
    def measured(self, *modules: str) -> Iterator[None]:
        """Has the workers import `modules`. Then records the block's time, spilled bytes and peak private memory."""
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
            started = time.perf_counter()
            yield
            self.figures["seconds"] = time.perf_counter() - started
        finally:
            done.set()
            sampler.join()
        self.figures["driver_bytes"] = max(*sizes, private_bytes())
        if spilled_before is not None:
            self.figures["spilled_bytes"] = self.system.spilled_bytes() - spilled_before
