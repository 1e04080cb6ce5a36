"""The argument of this suite's programs, with which they measure all processes of their session.

Role: shell. A `Run` reads only /proc, so it measures the same in a driver, a client and a task.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.processes import descendants, family_cpu_s

RESET_PEAK = "5"
"""Written to `clear_refs`, this lowers a process's peak of resident memory to its present size."""


class Cost(NamedTuple):
    cpu_s: float
    wall_s: float
    added_bytes: int
    """The sum of the processes' peaks, less their sizes at the start. A page of the store counts for each reader."""


@dataclass
class Run:
    """One run of a program, at one size."""

    root: int
    """The process from which all those of the session descend."""
    interface: str
    cluster: Any = None
    """The `Cluster`, for a row that asks for one."""
    cost: Cost | None = None

    @contextmanager
    def measured(self) -> Iterator[None]:
        """Records the cost of the block."""
        for pid in descendants(self.root):
            with suppress(OSError):
                Path(f"/proc/{pid}/clear_refs").write_text(RESET_PEAK)
        before = self._peaks()
        cpu_s = family_cpu_s(self.root)
        began_s = time.perf_counter()
        yield
        wall_s = time.perf_counter() - began_s
        cpu_s = family_cpu_s(self.root) - cpu_s
        added_bytes = sum(max(0, peak - before.get(pid, 0)) for pid, peak in self._peaks().items())
        self.cost = Cost(cpu_s, wall_s, added_bytes)

    def _peaks(self) -> dict[int, int]:
        peaks = {}
        for pid in descendants(self.root):
            with suppress(OSError):
                if found := re.search(rb"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_bytes()):
                    peaks[pid] = int(found[1]) * 1024
        return peaks
