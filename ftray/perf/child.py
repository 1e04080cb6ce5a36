"""`python -m ftray.perf.child SYSTEM BENCHMARK COUNT BUDGET_S`: measures one benchmark on one system.

Role: shell. Prints a JSON line per measurement at once, so a slow system's results survive a timeout. Each is a number,
or a list for `growth-*`, where COUNT is the size. The last line is an object with CPU time by process. `runner.py`
starts it, for a system such as Ray in an interpreter that has it installed. The measurement runs in a fork, and nothing
that it starts outlives this process (`processes.py`).
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
from contextlib import closing
from dataclasses import astuple
from typing import Any

from ftray.perf import sampling
from ftray.perf.micro.definitions import BENCHMARKS, Benchmark
from ftray.perf.micro.growth import GROWTH, Growth
from ftray.perf.micro.measures import Samples, init_arguments
from ftray.perf.micro.pools import PEERS
from ftray.perf.processes import cpu_ns, descendants, keep, process_name

PREFIX = "measured: "
"""Marks result lines, since a system may print too."""


def run(system_name: str, name: str, count: int, budget_s: float) -> None:
    """Measures, and prints."""
    deadline = time.monotonic() + budget_s
    if system_name in PEERS:
        _print_samples(PEERS[system_name][name](), count, deadline)
        return
    system: Any = importlib.import_module(system_name)
    everything: list[Benchmark | Growth] = [*BENCHMARKS, *GROWTH]
    chosen = next(each for each in everything if each.name == name)
    if chosen.session is not None:
        system.init(**init_arguments(system_name, chosen.session))
    sampling.start_if_asked()  # again: the sampler that `remote` started did not survive the fork
    started = time.monotonic()
    before = _used()
    try:
        if isinstance(chosen, Growth):
            _print(astuple(chosen.measure(system, count)))
        else:
            _print_samples(chosen.measure(system), 1 if chosen.fresh else count, deadline)
        elapsed_s = time.monotonic() - started
        used = {pid: (name, used - before.get(pid, ("", 0))[1]) for pid, (name, used) in _used().items()}
        _print({"elapsed_s": elapsed_s, "cpu": [[pid, name, used / 1e9] for pid, (name, used) in used.items()]})
    finally:
        system.shutdown()


def _print_samples(measured: Samples, count: int, deadline: float) -> None:
    """Takes `count` samples: at least one, but no further one that would probably miss the deadline."""
    with closing(measured) as samples:
        started = time.monotonic()
        for _ in range(count):
            _print(next(samples))
            now = time.monotonic()
            if now + (now - started) > deadline:
                return
            started = now


def _used() -> dict[int, tuple[str, int]]:
    """Name and CPU time of this process and its descendants."""
    pids = (os.getpid(), *descendants(os.getpid()))
    return {pid: (process_name(pid), cpu_ns(pid)) for pid in pids}


def _print(value: object) -> None:
    print(PREFIX + json.dumps(value), flush=True)


def main(arguments: list[str]) -> int:
    system_name, name, count, budget_s = arguments
    return keep(lambda: run(system_name, name, int(count), float(budget_s)))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
