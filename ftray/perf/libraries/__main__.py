"""`make bench-libraries`: times the libraries' workloads on three local nodes of ftray, then of Ray.

The first round of a workload starts workers and imports the library there, and is left out. The table has the medians
of the other rounds. CPU time is that of the driver and all processes of the cluster.

Serve and RLlib have a table of their own, with the medians of what the programs in rates/ print in each round.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ftray.perf.libraries.harness import FTRAY_RUN, WORKLOADS, environment_of, running, three_nodes
from ftray.perf.libraries.telemetry import private_home

RATES = {name: Path(__file__).parent / "rates" / f"{name}_rates.py" for name in ("serve", "rllib")}
NAMES = [*WORKLOADS, *RATES]
DEFAULT = [name for name in NAMES if "-" not in name]


def measure(cluster_class: Any, launcher: Sequence[str], names: list[str], rounds: int) -> dict[str, list[float]]:
    medians = {}
    with three_nodes(cluster_class) as cluster:
        for name in names:
            with tempfile.TemporaryDirectory() as folder:
                with running(name, Path(folder), environment_of(cluster), launcher=launcher, rounds=1 + rounds) as run:
                    run.finish()
                medians[name] = [statistics.median(column) for column in zip(*run.rounds[1:])]
                seconds = ", ".join(f"{wall:.2f} s ({cpu:.2f} CPU)" for wall, cpu in run.rounds)
                print(f"{cluster_class.__module__.partition('.')[0]} {name}: rounds of {seconds}", file=sys.stderr)
    return medians


def rates(cluster_class: Any, launcher: Sequence[str], name: str) -> dict[str, float]:
    with three_nodes(cluster_class) as cluster:
        environment = {**os.environ, **environment_of(cluster)}
        done = subprocess.run([*launcher, RATES[name]], env=environment, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{name} failed:\n{done.stderr}")
    figures = json.loads(next(line for line in done.stdout.splitlines() if line.startswith("{")))
    print(f"{cluster_class.__module__.partition('.')[0]} {figures}", file=sys.stderr)
    return figures


def compare_times(systems: Sequence[tuple[Any, Sequence[str]]], names: list[str], rounds: int) -> None:
    ours, rays = (measure(*system, names, rounds) for system in systems)
    print("| workload | ftray, s | Ray, s | Ray / ftray | ftray, CPU s | Ray, CPU s |")
    print("| --- | ---: | ---: | ---: | ---: | ---: |")
    for name in names:
        (our_s, our_cpu_s), (ray_s, ray_cpu_s) = ours[name], rays[name]
        print(f"| {name} | {our_s:.2f} | {ray_s:.2f} | {ray_s / our_s:.2f} | {our_cpu_s:.2f} | {ray_cpu_s:.2f} |")


def compare_rates(systems: Sequence[tuple[Any, Sequence[str]]], names: list[str], rounds: int) -> None:
    print("| figure | ftray | Ray | ftray's advantage |")
    print("| --- | ---: | ---: | ---: |")
    for name in names:
        runs = [[rates(*system, name) for system in systems] for _ in range(rounds)]
        for figure in runs[0][0]:
            ours, rays = (statistics.median(run[figure] for run in each) for each in zip(*runs))
            advantage = ours / rays if figure.endswith("/s") else rays / ours
            print(f"| {figure} | {ours:,.0f} | {rays:,.0f} | {advantage:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="make bench-libraries", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="WORKLOAD", help=", ".join(NAMES))
    parser.add_argument("--rounds", type=int, default=2, help="timed rounds of each workload (default: 2)")
    arguments = parser.parse_args()
    names = arguments.names or DEFAULT
    if unknown := [name for name in names if name not in NAMES]:
        parser.error(f"no workload is named {unknown[0]}: choose from {', '.join(NAMES)}")
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")

    with tempfile.TemporaryDirectory() as home:
        os.environ.update(private_home(Path(home)), RAY_TMPDIR=home)
        import ray.cluster_utils  # only now, with its telemetry off

        import ftray.cluster_utils

        systems = [(ftray.cluster_utils.Cluster, FTRAY_RUN), (ray.cluster_utils.Cluster, [sys.executable])]
        for compare, known in ((compare_times, WORKLOADS), (compare_rates, RATES)):
            if chosen := [name for name in names if name in known]:
                compare(systems, chosen, arguments.rounds)


if __name__ == "__main__":
    main()
