"""Runs measurements in child processes, one at a time, and parses their output.

Role: shell. Only one benchmark on one system runs at a time. A failure or hang affects only that benchmark, and memory
is measured in a fresh process.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ftray.exceptions import FtrayError
from ftray.perf import sampling
from ftray.perf.child import PREFIX
from ftray.perf.figures import Figures, figures
from ftray.perf.isolation import private_home
from ftray.perf.micro import measures
from ftray.perf.micro.definitions import Benchmark
from ftray.perf.micro.growth import Cost, Growth
from ftray.perf.micro.pools import PEERS
from ftray.perf.micro.results import OURS, CpuUsage, Profile
from ftray.session import scratch

OTHERS_BUDGET_S = 60.0
"""Another system's time budget per benchmark; the samples taken by then count."""
OTHERS_ROUNDS = 3
"""The most measurements of another system: enough for a median and its noise, and Ray takes seconds to start."""
START_AND_STOP_S = 20.0
SOURCE = Path(__file__).resolve().parents[2]
TOP = 10
"""The number of functions in a profile."""

ADDRESSES = ("FTRAY_ADDRESS", "RAY_ADDRESS")
"""With these, `init` would join a cluster instead of starting a node."""


class BenchmarkError(FtrayError):
    """The benchmark could not be run. Its output says why."""


def measure(benchmark: Benchmark, system: str, python: str, rounds: int) -> Figures:
    """Measures in child processes. Raises BenchmarkError."""
    budget_s = benchmark.timeout_s if system == OURS else min(benchmark.timeout_s, OTHERS_BUDGET_S)
    asked = rounds if system == OURS or system in PEERS else min(rounds, OTHERS_ROUNDS)
    counts = [1] * asked if benchmark.fresh else [asked]
    return figures([each for count in counts for each in child(system, python, benchmark.name, count, budget_s)[0]])


def measure_growth(growth: Growth, system: str, python: str, size: int) -> Cost:
    """Measures one size. Raises BenchmarkError."""
    budget_s = growth.timeout_s if system == OURS else OTHERS_BUDGET_S
    ((count, each_us, each_bytes),) = child(system, python, growth.name, size, budget_s)[0]
    return Cost(count, each_us, each_bytes)


def profiled(benchmark: Benchmark) -> Profile:
    """Runs the benchmark once more on ftray, with the profiler. Raises BenchmarkError."""
    with scratch.folder() as folder:
        more = {sampling.VARIABLE: folder}
        _, rest = child(OURS, sys.executable, benchmark.name, benchmark.rounds, benchmark.timeout_s, more)
        sampled = sampling.collected(Path(folder), TOP)
    elapsed_s = rest.get("elapsed_s") or 1.0
    used = [CpuUsage(pid, name, used_s / elapsed_s) for pid, name, used_s in rest.get("cpu", [])]
    busy = sorted((each for each in used if each.share >= 0.01), key=lambda each: -each.share)
    return Profile(tuple(busy), tuple(sampled))


def child(
    system: str, python: str, name: str, count: int, budget_s: float, more: Mapping[str, str] | None = None
) -> tuple[list[Any], dict[str, Any]]:
    """Runs a child; returns its samples, and CPU time by process. Raises BenchmarkError without a sample."""
    paths = [str(SOURCE), *filter(None, [os.environ.get("PYTHONPATH")])]
    with scratch.folder() as folder:
        environ = {
            **{key: value for key, value in os.environ.items() if key not in ADDRESSES},
            **(private_home(folder) if system != OURS else {}),
            **(more or {}),
            "PYTHONPATH": os.pathsep.join(paths),
            measures.TEMP_VARIABLE: folder,
            "TMPDIR": folder,
        }
        limit_s = budget_s if system == OURS else budget_s + START_AND_STOP_S
        stdin, lifeline = os.pipe()
        process = subprocess.Popen(
            [python, "-m", "ftray.perf.child", system, name, str(count), str(budget_s)],
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environ,
            start_new_session=True,
        )
        os.close(stdin)
        stopped = False
        try:
            out, err = process.communicate(timeout=limit_s)
        except subprocess.TimeoutExpired:
            stopped = True
        finally:
            # Closing its stdin ends the child and its descendants. That also happens if this process dies.
            os.close(lifeline)
            if process.returncode is None:
                out, err = process.communicate()
    lines = [json.loads(line.removeprefix(PREFIX)) for line in out.splitlines() if line.startswith(PREFIX)]
    samples = [line for line in lines if not isinstance(line, dict)]
    rest = next((line for line in lines if isinstance(line, dict)), {})
    if process.returncode != 0 and not stopped:
        raise BenchmarkError(f"it failed with exit code {process.returncode}\n{err.strip()[-2_000:]}")
    if not samples:
        raise BenchmarkError(f"it did not finish within {limit_s:g} s")
    return samples, rest
