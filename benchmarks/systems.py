"""Starts ftray, Ray, Dask's cluster or Frisky with two CPUs, warms its workers, and counts the bytes that it spills.

ftray counts those bytes itself. For the others they are what the kernel saw their spilling processes write to files.
With Dask that includes the buffers of its shuffle.
"""

from __future__ import annotations

import importlib
import os
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import psutil

from benchmarks.processes import CPUS

POLL_S = 0.01
NODE_MEMORY_BYTES = 8 << 30


def import_and_meet(modules: Sequence[str], folder: str) -> None:
    """Returns when `CPUS` processes have called it, so that no worker takes two of these tasks."""
    for module in modules:
        importlib.import_module(module)
    Path(folder, str(os.getpid())).touch()
    while len(os.listdir(folder)) < CPUS:
        time.sleep(POLL_S)


def _written_by(processes: Iterable[psutil.Process]) -> int:
    return sum(process.io_counters().write_chars for process in processes)


class RunningSystem:
    """A started system, as a program sees it."""

    api: Any = None
    """The module with Ray Core's API."""
    cluster: Any = None
    """The `Cluster`, if the system has several nodes."""

    def warm(self, modules: Sequence[str]) -> None:
        """Starts a worker for each CPU, and imports the modules there."""
        task = self.api.remote(import_and_meet)
        with tempfile.TemporaryDirectory() as folder:
            self.api.get([task.remote(modules, folder) for _ in range(CPUS)])

    def as_dask_scheduler(self) -> AbstractContextManager[Any]:
        return nullcontext()

    def spilled_bytes(self) -> int | None:
        """The bytes spilled since the start; None if that is unknown."""
        return None


class Plain(RunningSystem):
    """No system, for a program that starts its own processes."""

    def warm(self, modules: Sequence[str]) -> None:
        pass


class Ftray(RunningSystem):
    def __init__(self) -> None:
        self.api = importlib.import_module("ftray")

    def as_dask_scheduler(self) -> AbstractContextManager[Any]:
        from ftray.util.dask import enable_dask_on_ftray

        enabled: AbstractContextManager[Any] = enable_dask_on_ftray()
        return enabled

    def spilled_bytes(self) -> int | None:
        from ftray.operations.admin.state import ClusterState
        from ftray.util.state.api import connect

        with connect(None, 60) as connection:
            nodes = ClusterState(connection).memory(1)["nodes"]
        return sum(int(node["store"]["spilled_bytes_total"]) for node in nodes)


class FtrayNodes(Ftray):
    """A head without CPUs, and a node for each CPU."""

    def __init__(self, cluster: Any) -> None:
        super().__init__()
        self.cluster = cluster

    def spilled_bytes(self) -> int | None:
        return None  # A killed node takes its count with it.


class Ray(RunningSystem):
    def __init__(self) -> None:
        self.api = importlib.import_module("ray")

    def spilled_bytes(self) -> int | None:
        written = 0
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                title = " ".join(process.cmdline())
                if title.startswith("ray::") and "spill" in title.lower():
                    written += _written_by([process])
        return written


class Dask(RunningSystem):
    def __init__(self, client: Any) -> None:
        self.client = client

    def warm(self, modules: Sequence[str]) -> None:
        with tempfile.TemporaryDirectory() as folder:
            self.client.run(import_and_meet, modules, folder)

    def spilled_bytes(self) -> int | None:
        return _written_by(map(psutil.Process, self.client.run(os.getpid).values()))


class Frisky(RunningSystem):
    """A scheduler for Dask that is written in Rust. Its client makes itself Dask's default."""

    def __init__(self, client: Any) -> None:
        self.client = client

    def warm(self, modules: Sequence[str]) -> None:
        with tempfile.TemporaryDirectory() as folder:
            # The client has no `run`, and might take equal calls for one task.
            calls = [self.client.submit(import_and_meet, modules, folder, key=f"{folder}-{i}") for i in range(CPUS)]
            self.client.gather(calls)


@contextmanager
def started(name: str, store_bytes: int, **session: Any) -> Iterator[RunningSystem]:
    """Starts "ftray", "nodes" (a cluster of ftray), "ray", "dask", "frisky" or "plain".

    `session` has arguments of `init`.
    """
    if name == "plain":
        yield Plain()
    elif name == "dask":
        from distributed import Client, LocalCluster

        # Dask's scheduler serves HTTP even without a dashboard.
        web = {"dashboard_address": "127.0.0.1:0", "scheduler_kwargs": {"dashboard": False}}
        with LocalCluster(n_workers=CPUS, threads_per_worker=1, processes=True, host="127.0.0.1", **web) as cluster:
            with Client(cluster) as client:
                yield Dask(client)
    elif name == "frisky":
        import frisky

        quiet = {"dashboard_address": "127.0.0.1:0", "silence_summary": True}
        with frisky.LocalCluster(n_workers=CPUS, threads_per_worker=1, processes=True, **quiet) as cluster:
            yield Frisky(cluster.get_client())
    elif name == "nodes":
        from ftray.cluster_utils import Cluster

        node = {"memory": NODE_MEMORY_BYTES}
        with Cluster(heads=1, nodes=CPUS, num_cpus=1, object_store_bytes=store_bytes, node_args=node) as cluster:
            cluster.connect()
            yield FtrayNodes(cluster)
    else:
        system = Ray() if name == "ray" else Ftray()
        usual = {"num_cpus": CPUS, "object_store_memory": store_bytes, "include_dashboard": False}
        system.api.init(**usual | session)
        try:
            yield system
        finally:
            system.api.shutdown()
