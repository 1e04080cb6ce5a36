"""A sampling CPU profiler for the benchmarks.

Role: shell, standard library only. The kernel's profiling timer sends SIGPROF for every `INTERVAL_S` of CPU time, and
the handler records the main thread's frame. Counts are written to `<folder>/<pid>.json` continuously, because a worker
exits without notice. Timers do not survive a fork: each process starts its own.

Rejected: cProfile (it makes short functions look several times as expensive as they are); a thread that polls
`sys._current_frames()` (it sees only the places that release the GIL).
"""

from __future__ import annotations

import atexit
import json
import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from benchmarks.processes import cpu_ns, descendants, process_name

VARIABLE = "FTRAY_PERF_SAMPLES"
"""Names the folder for the samples. Without it, nothing is sampled."""
USAGE_FILE = "usage"
INTERVAL_S = 0.004
WRITE_EVERY = 10

_counts: Counter[str] = Counter()


@dataclass(frozen=True, slots=True)
class HotSpot:
    """A function and its share of its process's samples, excluding callees."""

    where: str
    share: float


@dataclass(frozen=True, slots=True)
class Sampled:
    """The samples of one process."""

    pid: int
    samples: int
    hottest: tuple[HotSpot, ...]


class CpuUsage(NamedTuple):
    """The processor time of one process during a benchmark, as a share of the benchmark's duration."""

    pid: int
    name: str
    share: float


@contextmanager
def usage_recorded_if_asked() -> Iterator[None]:
    """If the environment names a folder, records there the CPU use of this process and its descendants in the block."""
    folder = os.environ.get(VARIABLE)
    if not folder:
        yield
        return
    _counts.clear()  # The session's start is not part of the profile.
    started = time.monotonic()
    before_ns = _cpu_times_ns()
    yield
    elapsed_ns = (time.monotonic() - started) * 1e9
    used = [
        CpuUsage(pid, process_name(pid), (after_ns - before_ns.get(pid, 0)) / elapsed_ns)
        for pid, after_ns in _cpu_times_ns().items()
    ]
    Path(folder, USAGE_FILE).write_text(json.dumps(used), encoding="utf-8")


def _cpu_times_ns() -> dict[int, int]:
    return {pid: cpu_ns(pid) for pid in (os.getpid(), *descendants(os.getpid()))}


def usage(folder: Path) -> list[CpuUsage]:
    """The CPU use that a run has recorded; nothing if it was stopped before its end."""
    path = folder / USAGE_FILE
    return [CpuUsage(*each) for each in json.loads(path.read_text(encoding="utf-8"))] if path.exists() else []


def start_if_asked() -> None:
    """Starts sampling in this process, if the environment names a folder and this is the main thread."""
    folder = os.environ.get(VARIABLE)
    if not folder or threading.current_thread() is not threading.main_thread():
        return
    path = Path(folder) / f"{os.getpid()}.json"

    def sample(signum: int, frame: FrameType | None) -> None:
        if frame is not None:
            code = frame.f_code
            _counts[f"{code.co_filename}:{code.co_qualname}:{frame.f_lineno}"] += 1
            if _counts.total() % WRITE_EVERY == 0:
                path.write_text(json.dumps(_counts), encoding="utf-8")

    def stop() -> None:
        # An exiting interpreter restores default signal handlers, and SIGPROF would then kill it.
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, signal.SIG_IGN)

    signal.signal(signal.SIGPROF, sample)
    signal.setitimer(signal.ITIMER_PROF, INTERVAL_S, INTERVAL_S)
    atexit.register(stop)


def collected(folder: Path, top: int) -> list[Sampled]:
    """The samples of a run's processes, busiest first, each with its `top` hottest functions."""
    found = []
    for path in folder.glob("*.json"):
        try:
            lines: dict[str, int] = json.loads(path.read_text(encoding="utf-8"))
        except ValueError:  # killed while it wrote
            continue
        found.append(Sampled(int(path.stem), sum(lines.values()), hottest(lines.items(), top)))
    return sorted(found, key=lambda each: -each.samples)


def hottest(lines: Iterable[tuple[str, int]], top: int) -> tuple[HotSpot, ...]:
    """The functions with most samples, given samples by `file:function:line`."""
    functions: Counter[str] = Counter()
    for where, count in lines:
        functions[_short(where.rpartition(":")[0])] += count
    total = functions.total()
    return tuple(HotSpot(where, count / total) for where, count in functions.most_common(top))


def _short(where: str) -> str:
    """Shortens `path:function` to `package/module.py function`."""
    path, _, function = where.rpartition(":")
    for mark in ("/site-packages/", "/ftray/", "/lib/python"):
        _, found, after = path.rpartition(mark)
        if found:
            kept = after.partition("/")[2] if mark == "/lib/python" else after
            path = f"ftray/{kept}" if mark == "/ftray/" else kept
            break
    return f"{path} {function}"
