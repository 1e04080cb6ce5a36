"""A head without CPUs and one-CPU workers, of ftray, Ray or Dask, behind the few calls that the programs need.

The driver is on the head. Tasks are retried without limit. Only ftray has durable actors and saved progress, so the
others get the nearest equivalent that a user would write: the state goes to the head after each step.
"""

from __future__ import annotations

import functools
import importlib
import itertools
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

from benchmarks.systems import NODE_MEMORY_BYTES, POLL_S
from ftray.base.wire.domains import MACHINE_LABEL, MARKET_LABEL, SPOT

HEAD_STORE_BYTES = 1_000_000_000
WORKER_STORE_BYTES = 500_000_000
FAILURES_MAX = 1_000_000
RAY_NODES_MAX = 10_000
"""Ray numbers its nodes' sockets only up to `tempfile.TMP_MAX`, which is 20 in recent versions of Python."""
Add = Callable[[int, int], int]
"""Calls a counter with a sequence number and an amount, and returns its total."""


class Progress(Protocol):
    def save(self, value: int) -> None: ...
    def load(self) -> int: ...


class Cluster(Protocol):
    def add_worker(self) -> list[int]:
        """Returns when a new worker has joined, with the roots of its processes."""

    def submit(self, function: Callable[..., Any], *arguments: Any) -> Any: ...

    def wait(self, futures: Sequence[Any]) -> None:
        """Waits for the tasks, and leaves their values where they are."""

    def get(self, futures: Sequence[Any]) -> list[Any]: ...
    def counter(self, name: str, step_s: float) -> Add: ...
    def progress(self, name: str) -> Progress: ...


class Counter:
    def __init__(self, step_s: float) -> None:
        self.step_s = step_s
        self.total = 0

    def add(self, amount: int) -> int:
        time.sleep(self.step_s)
        self.total += amount
        return self.total


class RayLike:
    def __init__(self, api: Any, cluster: Any, is_labelled: bool) -> None:
        self._api = api
        self._cluster = cluster
        self._market = {MARKET_LABEL: SPOT} if is_labelled else {}
        self._numbers = itertools.count()
        self._remote = functools.cache(api.remote(max_retries=-1))

    def _add_node(self, **more: Any) -> Any:
        labels = {MACHINE_LABEL: f"worker-{next(self._numbers)}", **self._market}
        return self._cluster.add_node(num_cpus=1, object_store_memory=WORKER_STORE_BYTES, labels=labels, **more)

    def submit(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return self._remote(function).remote(*arguments)

    def wait(self, futures: Sequence[Any]) -> None:
        self._api.wait(list(futures), num_returns=len(futures), fetch_local=False)

    def get(self, futures: Sequence[Any]) -> list[Any]:
        return list(self._api.get(list(futures)))


class FtrayProgress:
    def save(self, value: int) -> None:
        importlib.import_module("ftray").save_progress(value)

    def load(self) -> int:
        return int(importlib.import_module("ftray").load_progress(0))


class Ftray(RayLike):
    def add_worker(self) -> list[int]:
        return [self._add_node(memory=NODE_MEMORY_BYTES).pid]

    def counter(self, name: str, step_s: float) -> Add:
        actor = self._api.remote(num_cpus=1, durable=True, max_restarts=-1)(Counter).remote(step_s)
        return lambda sequence, amount: self._api.get(actor.add.remote(amount))

    def progress(self, name: str) -> Progress:
        return FtrayProgress()


class RayProgress:
    """Progress that is saved in the key-value store of Ray's head."""

    def __init__(self, name: str) -> None:
        self._name = name

    def save(self, value: int) -> None:
        importlib.import_module("ray.experimental.internal_kv")._internal_kv_put(self._name, str(value))  # noqa: SLF001

    def load(self) -> int:
        return int(importlib.import_module("ray.experimental.internal_kv")._internal_kv_get(self._name) or 0)  # noqa: SLF001


class SavingCounter(Counter):
    """Saves its total with the number of its calls, by which it recognises a retried one."""

    TOTAL_LIMIT = 1 << 40

    def __init__(self, step_s: float, saved: Progress) -> None:
        super().__init__(step_s)
        self._saved = saved
        self.calls, self.total = divmod(saved.load(), self.TOTAL_LIMIT)

    def add_once(self, sequence: int, amount: int) -> int:
        if sequence == self.calls:
            self.calls += 1
            self._saved.save(self.calls * self.TOTAL_LIMIT + self.add(amount))
        return self.total


class Ray(RayLike):
    _starting = threading.Lock()
    """Nodes that start together choose the same names for their sockets."""

    def add_worker(self) -> list[int]:
        with self._starting:
            node = self._add_node(wait=False)  # Ray's own wait is for all nodes, killed ones too.
        while not any(each["NodeID"] == node.node_id for each in self._api.nodes()):
            time.sleep(POLL_S)
        return [each.process.pid for processes in node.all_processes.values() for each in processes]

    def counter(self, name: str, step_s: float) -> Add:
        options = {"num_cpus": 1, "max_restarts": -1, "max_task_retries": -1}
        actor = self._api.remote(**options)(SavingCounter).remote(step_s, RayProgress(name))
        return lambda sequence, amount: self._api.get(actor.add_once.remote(sequence, amount))

    def progress(self, name: str) -> Progress:
        return RayProgress(name)


class DaskProgress:
    """Progress that is saved in the metadata of Dask's scheduler."""

    def __init__(self, name: str) -> None:
        self._name = name

    def save(self, value: int) -> None:
        importlib.import_module("distributed").get_client().set_metadata(self._name, value)

    def load(self) -> int:
        return int(importlib.import_module("distributed").get_client().get_metadata(self._name, 0))


def add_to(counter: Counter, amount: int) -> Counter:
    counter.add(amount)
    return counter


class Dask:
    def __init__(self, client: Any) -> None:
        self._client = client
        self._numbers = itertools.count()

    def add_worker(self) -> list[int]:
        name = f"worker-{next(self._numbers)}"
        scheduler = self._client.cluster.scheduler
        options = f"--name {name} --nthreads 1 --no-nanny --no-dashboard --host 127.0.0.1".split()
        process = subprocess.Popen([sys.executable, "-m", "distributed.cli.dask_worker", scheduler.address, *options])
        while name not in scheduler.aliases:
            if process.poll() is not None:
                raise RuntimeError(f"Dask's {name} exited with code {process.returncode} before it joined")
            time.sleep(POLL_S)
        return [process.pid]

    def submit(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return self._client.submit(function, *arguments, pure=False)

    def wait(self, futures: Sequence[Any]) -> None:
        importlib.import_module("distributed").wait(futures)

    def get(self, futures: Sequence[Any]) -> list[Any]:
        return list(self._client.gather(list(futures)))

    def counter(self, name: str, step_s: float) -> Add:
        """Dask's actors die with their worker, so the driver holds the state, and each call is a task."""
        state = Counter(step_s)

        def add(sequence: int, amount: int) -> int:
            nonlocal state
            state = self.submit(add_to, state, amount).result()
            return int(state.total)

        return add

    def progress(self, name: str) -> Progress:
        return DaskProgress(name)


@contextmanager
def started(system: str, is_labelled: bool) -> Iterator[Cluster]:
    """A head, with this process as its driver. The caller's `keep` ends the processes of Ray and Dask."""
    head: dict[str, Any] = {"num_cpus": 0, "object_store_memory": HEAD_STORE_BYTES}
    if system == "dask":
        import dask
        from distributed import Client, LocalCluster

        dask.config.set({"distributed.scheduler.allowed-failures": FAILURES_MAX})
        # Dask's scheduler serves HTTP even without a dashboard.
        web = {"dashboard_address": "127.0.0.1:0", "scheduler_kwargs": {"dashboard": False}}
        yield Dask(Client(LocalCluster(n_workers=0, host="127.0.0.1", **web)))
    elif system == "ray":
        import ray
        import ray.cluster_utils

        head["include_dashboard"] = False
        tempfile.TMP_MAX = RAY_NODES_MAX  # type: ignore[misc]
        # Ray's exit hooks are signal handlers, which the threads that add workers cannot set.
        cluster = ray.cluster_utils.Cluster(initialize_head=True, head_node_args=head, shutdown_at_exit=False)
        ray.init(address=cluster.address)
        yield Ray(ray, cluster, is_labelled)
    else:
        import ftray
        import ftray.cluster_utils

        config = {"protect_results": 0} if system == "unprotected" else {}
        with ftray.cluster_utils.Cluster(
            initialize_head=True, head_node_args=head, config=config, connect=True
        ) as ours:
            yield Ftray(ftray, ours, is_labelled)
