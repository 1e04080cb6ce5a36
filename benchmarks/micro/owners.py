"""Measures what the records of shared objects cost, against the setting `owner_fate_sharing` in the same run.

Role: as `measures.py`, for ftray only. Each sample starts one session with each setting.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from benchmarks.micro.measures import Samples, init_arguments, rates
from ftray.cluster_utils import Cluster

IN_FLIGHT = 200


def _return_reference() -> list[Any]:
    import ftray

    return [ftray.put(1)]


@contextlib.contextmanager
def _session(system: Any, nodes: int, fate_sharing: int) -> Iterator[None]:
    settings = {"owner_fate_sharing": fate_sharing}
    if nodes:
        with Cluster(heads=1, nodes=nodes, num_cpus=1, fsync=False, config=settings) as cluster:
            cluster.connect(**init_arguments(system.__name__, {}))
            yield
    else:
        with system.init(**init_arguments(system.__name__, {"num_cpus": 2, "_system_config": settings})):
            yield


def _rate(system: Any, nodes: int, count: int, fate_sharing: int) -> float:
    with _session(system, nodes, fate_sharing):
        task = system.remote(_return_reference)
        samples = rates(lambda: system.get([x for (x,) in system.get([task.remote() for _ in range(count)])]), count)
        return max(next(samples), next(samples))


def _shares(system: Any, nodes: int, count: int) -> Samples:
    while True:
        yield _rate(system, nodes, count, 0) / _rate(system, nodes, count, 1)


def returned_references(system: Any) -> Samples:
    """The rate of tasks that each return a reference, which the driver reads, as a share of that with fate sharing."""
    return _shares(system, 0, 1)


def returned_references_on_nodes(system: Any) -> Samples:
    """The share of `returned_references`, with many tasks in flight and the records on another node."""
    return _shares(system, 2, IN_FLIGHT)
