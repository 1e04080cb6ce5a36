"""Runs a program of this suite through one interface, at its usual size and at ten times that.

Role: shell. Both sizes run in one session, after a small run that pays for imports and the start of workers. The main
figure is the CPU time of all processes at the larger size, because other work on the machine hardly changes it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import ftray
import ftray.compat
from benchmarks.growth.meter import Cost, Run
from benchmarks.growth.rows import ALIAS, CLIENT, FACTOR, TASK
from benchmarks.processes import CPUS, pin_to_cpus
from benchmarks.protocol import Recorder, Request, Sample, load
from benchmarks.rows import VALUE
from ftray.cluster_utils import Cluster

WARM_UP_SHARE = 0.1
SIZE_MIN = 2
NOISE = Cost(cpu_s=0.01, wall_s=0.01, added_bytes=4_000_000)
"""Added to both sides of a ratio: a process has about that much free heap, and a timer may fire in either run."""


def measure(request: Request, recorder: Recorder) -> None:
    pin_to_cpus()
    arguments = dict(request.arguments)
    interface = arguments.pop("interface", "")
    size = max(SIZE_MIN, round(arguments.pop("size") * request.scale))
    program = partial(load(request.program), **arguments)
    with _session(interface, request.settings) as cluster:
        run = Run(os.getppid(), interface, cluster if "cluster" in request.settings else None)
        sizes = [max(SIZE_MIN, round(size * WARM_UP_SHARE)), size, FACTOR * size]
        if interface == TASK.label:
            _, usual, large = ftray.get(ftray.remote(num_cpus=0, max_retries=0)(_costs).remote(program, run, sizes))
        else:
            _, usual, large = _costs(program, run, sizes)
    recorder.sample(figures(usual, large))


def figures(usual: Cost, large: Cost) -> Sample:
    cpu, wall, memory = ((more + noise) / (less + noise) for more, less, noise in zip(large, usual, NOISE))
    return {
        VALUE: large.cpu_s,
        "cpu_growth": cpu,
        "wall_s": large.wall_s,
        "wall_growth": wall,
        "added_bytes": large.added_bytes,
        "memory_growth": memory,
    }


def _costs(program: Callable[[Run, int], None], run: Run, sizes: list[int]) -> list[Cost]:
    costs = []
    for size in sizes:
        program(run, size)
        assert run.cost is not None
        costs.append(run.cost)
    return costs


@contextmanager
def _session(interface: str, settings: dict[str, Any]) -> Iterator[Cluster | None]:
    """Starts and joins a local session, or a cluster for a client and for a row whose settings have `cluster`."""
    store_bytes = round(settings["store_mb"] * 1e6)
    os.environ["FTRAY_INFEASIBLE_TIMEOUT_MS"] = "600000"  # Some programs keep work waiting for an absent resource.
    if interface == ALIAS.label:
        ftray.compat.install()  # `ray` is then the module `ftray`, so the programs need no second form.
    if interface != CLIENT.label and "cluster" not in settings:
        with ftray.init(num_cpus=CPUS, object_store_memory=store_bytes, include_dashboard=False):
            yield None
        return
    options = {"heads": 1, "head_num_cpus": CPUS, "object_store_bytes": store_bytes, **settings.get("cluster", {})}
    with Cluster(fsync=False, **options) as cluster:
        os.environ.update(cluster.environ)
        with ftray.init(f"ftray://{cluster.address}" if interface == CLIENT.label else cluster.address):
            yield cluster
