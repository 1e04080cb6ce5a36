"""Compares the CPU costs of 60 real nodes on this machine with those of 6.

Role: as `measures.py`, for ftray only. One cluster is measured at the small size, grown, and measured again. Each
sample is a ratio to the median at the small size. Tasks sleep, so that two cores can keep 60 nodes busy.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any

from ftray.perf import remote
from ftray.perf.measures import IDLE_AFTER_S, IDLE_S, Samples
from ftray.perf.processes import cpu_ns, descendants

SMALL, LARGE = 6, 60
SMALL_ROUNDS = 3
STARTED_AT_ONCE = 6
TASKS_PER_NODE = 100
TASK_S = 0.02


def per_task(system: Any) -> Samples:
    """CPU time of the raylets and the head for each task, with the same number of tasks for each node."""

    def cost(cluster: Any) -> float:
        pids = [node.pid for node in cluster.list_all_nodes()]
        before = _cpu_ns(pids)
        count = _run_tasks(system, len(cluster.nodes))
        return (_cpu_ns(pids) - before) / count

    yield from _ratios(system, cost)


def idle(system: Any) -> Samples:
    """CPU use of an idle node with its workers, after a job that has used all nodes. The head is not counted."""

    def cost(cluster: Any) -> float:
        pids = [pid for node in cluster.nodes for pid in (node.pid, *descendants(node.pid))]
        before, began = _cpu_ns(pids), time.monotonic()
        time.sleep(IDLE_S)
        return (_cpu_ns(pids) - before) / (time.monotonic() - began) / len(cluster.nodes)

    yield from _ratios(system, cost)


def _ratios(system: Any, cost: Callable[[Any], float]) -> Samples:
    from ftray.cluster_utils import Cluster  # Ray's interpreter lacks its dependencies

    def grow(size: int) -> None:
        while (missing := size - len(cluster.nodes)) > 0:
            for node in [cluster.add_node(wait=False) for _ in range(min(missing, STARTED_AT_ONCE))]:
                node.wait_ready()
        _run_tasks(system, size)
        time.sleep(IDLE_AFTER_S)

    with Cluster(heads=1, num_cpus=1, fsync=False) as cluster:
        cluster.connect()
        grow(SMALL)
        small = statistics.median(cost(cluster) for _ in range(SMALL_ROUNDS))
        grow(LARGE)
        while True:
            yield cost(cluster) / small


def _run_tasks(system: Any, nodes: int) -> int:
    task = system.remote(remote.sleep_for)
    return len(system.get([task.remote(TASK_S) for _ in range(nodes * TASKS_PER_NODE)]))


def _cpu_ns(pids: Sequence[int]) -> int:
    return sum(map(cpu_ns, pids))
