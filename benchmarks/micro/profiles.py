"""Shows where the time of a microbenchmark goes, by running it once more with the profiler of `sampling.py`.

Role: shell.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks.micro import sampling
from benchmarks.micro.sampling import CpuUsage, Sampled
from benchmarks.rows import FTRAY, OURS, Row
from benchmarks.runner import BenchmarkError, Runner
from ftray.raylet.session import scratch

PROCESSES_SHOWN = 3
FUNCTIONS_SHOWN = 6
SAMPLES_MIN = 20
CPU_SHARE_MIN = 0.01
"""A process with fewer samples, or a smaller share of a core, is left out."""


def profile(row: Row, runner: Runner) -> str:
    """Profiles a row on ftray, and returns the text. Raises BenchmarkError."""
    with scratch.folder() as folder:
        system = replace(FTRAY, variables={sampling.VARIABLE: folder})
        result = runner.measure(replace(row, systems=[system], repeats=1 if row.fresh else row.repeats))
        if result.errors:
            raise BenchmarkError(result.errors[OURS])
        return profile_text(sampling.usage(Path(folder)), sampling.collected(Path(folder), FUNCTIONS_SHOWN))


def profile_text(usage: Sequence[CpuUsage], sampled: Sequence[Sampled]) -> str:
    """The CPU use of each process, and then the functions with the most samples in the busiest processes."""
    busy = sorted((each for each in usage if each.share >= CPU_SHARE_MIN), key=lambda each: -each.share)
    shares = ", ".join(f"{each.name} {each.share * 100:.0f} %" for each in busy)
    lines = [f"CPU use, of one core: {shares}."] if shares else []
    names = {each.pid: each.name for each in usage}
    for each in [each for each in sampled if each.samples >= SAMPLES_MIN][:PROCESSES_SHOWN]:
        lines.append(f"{names.get(each.pid, 'process')}, {each.samples} samples")
        lines += [f"  {hot.share * 100:5.1f} %  {hot.where}" for hot in each.hottest]
    return "\n".join(lines)
