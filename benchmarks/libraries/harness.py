"""Runs the scripts of `workloads/` on a cluster, for the benchmarks and for the tests that kill a node under them.

Role: shell. `workloads/probe.py` describes the files through which a script and this module communicate.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from benchmarks.isolation import private_home
from benchmarks.libraries.rows import WORKLOADS
from benchmarks.processes import FTRAY_RUN
from ftray.cluster_utils import Cluster

PROGRAMS = Path(__file__).parent / "workloads"
NODES = 3
NODE = {"num_cpus": 1, "object_store_memory": 400 << 20}
"""With one CPU on each node, parallel work has to use several."""
POLL_S = 0.05


@dataclass
class Run:
    """A workload's process."""

    process: subprocess.Popen[bytes]
    folder: Path

    def finish(self) -> None:
        """Waits for the end. A workload fails if its results are wrong."""
        assert self.process.wait() == 0, self.output

    def wait_for_victim(self) -> str:
        """Returns the id of the node on which work has stopped."""
        while not (self.folder / "victim").is_symlink():
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(POLL_S)
                raise AssertionError(f"the workload ended before work stopped on a mortal node:\n{self.output}")
        return os.readlink(self.folder / "victim")

    @property
    def output(self) -> str:
        return (self.folder / "output").read_text(errors="replace")

    @property
    def visited(self) -> set[str]:
        """The ids of the nodes on which work ran."""
        return set(os.listdir(self.folder / "visited"))

    @property
    def rounds(self) -> list[list[float]]:
        """The seconds and CPU seconds of each round."""
        return [list(map(float, line.split())) for line in (self.folder / "rounds").read_text().splitlines()]


@contextmanager
def three_nodes(cluster_class: Any = Cluster) -> Iterator[Any]:
    """A cluster of ftray's or Ray's class. ftray's nodes know nothing of the alias, like those of `ftray start`."""
    cluster = cluster_class(initialize_head=True, head_node_args={**NODE, "include_dashboard": False})
    try:
        for _ in range(NODES - 1):
            cluster.add_node(**NODE)
        yield cluster
    finally:
        cluster.shutdown()


def environment_of(cluster: Any) -> dict[str, str]:
    return {**getattr(cluster, "environ", {}), "RAY_ADDRESS": cluster.address}


@contextmanager
def running(
    name: str,
    folder: Path,
    environment: Mapping[str, str],
    *,
    launcher: Sequence[str] = FTRAY_RUN,
    rounds: int = 1,
    mortal: Sequence[str] = (),
) -> Iterator[Run]:
    """Starts a workload, and ends what is left of it afterwards. `mortal` are ids of nodes."""
    for node in mortal:
        (folder / "mortal").mkdir(exist_ok=True)
        (folder / "mortal" / node).touch()
    program, *arguments = WORKLOADS[name]
    own = {**private_home(folder / "home"), "WORKLOAD_FOLDER": str(folder), "WORKLOAD_ROUNDS": str(rounds)}
    inherited = {key: value for key, value in os.environ.items() if key not in ("RAY_ADDRESS", "FTRAY_ADDRESS")}
    with (folder / "output").open("wb") as output:
        process = subprocess.Popen(
            [*launcher, str(PROGRAMS / program), *arguments],
            env={**inherited, **own, **environment},
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        yield Run(process, folder)
    finally:
        if process.poll() is None:
            for each in [*psutil.Process(process.pid).children(recursive=True), process]:
                with suppress(psutil.NoSuchProcess):
                    each.kill()
            process.wait()
