"""Measures how fast the autoscaler answers demand, with three heads and the local provider.

Role: as `measures.py`, for ftray only. Each measurement submits one task to a cluster that has shrunk to zero nodes.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from benchmarks.micro.measures import Samples, init_arguments
from ftray.autoscaler.spec import ClusterSpec, NodeType
from ftray.cluster_utils import Cluster

IDLE_TIMEOUT_S = 0.5
POLL_S = 0.005


def launch(system: Any) -> Samples:
    """Milliseconds from a task's submission until the provider lists a machine."""
    for launched_ms, _ in _from_zero(system):
        yield launched_ms


def first_result(system: Any) -> Samples:
    """Milliseconds from a task's submission to its result."""
    for _, finished_ms in _from_zero(system):
        yield finished_ms


def _from_zero(system: Any) -> Iterator[tuple[float, float]]:
    worker = NodeType(name="worker", resources={"CPU": 1}, max_nodes=1, object_store_bytes=64 << 20)
    spec = ClusterSpec(name="benchmark", node_types=(worker,), idle_timeout_s=IDLE_TIMEOUT_S)
    with Cluster(heads=3, autoscaling_config=spec) as cluster:
        cluster.connect(**init_arguments(system.__name__, {}))
        provider = cluster.provider()
        task = system.remote(lambda: 1)
        assert provider is not None
        while True:
            started = time.perf_counter()
            result = task.remote()
            while not provider.machines():
                time.sleep(POLL_S)
            launched = time.perf_counter()
            assert system.get(result) == 1
            yield (launched - started) * 1e3, (time.perf_counter() - started) * 1e3
            while provider.machines():
                time.sleep(10 * POLL_S)
