"""Benchmarks of a durable counter on one node, with its copy on another and its caller on a third.

Role: as `nodes.py`. Ray has no durable actors, so its figures are those of an ordinary actor, which loses its count.
"""

from __future__ import annotations

import itertools
import time
from typing import Any

from ftray.perf import remote
from ftray.perf.measures import IN_FLIGHT, Samples, rates
from ftray.perf.nodes import READY_S, SPARE, Nodes, started_nodes


def _counter(nodes: Nodes, place: str) -> Any:
    options = {"max_restarts": -1, "max_task_retries": -1} if nodes.is_ray else {"durable": True}
    return nodes.on(place, remote.Tally, **options).remote()


def calls_sync(system: Any) -> Samples:
    with started_nodes(system) as nodes:
        counter = _counter(nodes, "node1")
        yield from rates(lambda: system.get(counter.add.remote()))


def calls_in_flight(system: Any) -> Samples:
    with started_nodes(system) as nodes:
        counter = _counter(nodes, "node1")
        yield from rates(lambda: system.get([counter.add.remote() for _ in range(IN_FLIGHT)]), IN_FLIGHT)


def failover(system: Any) -> Samples:
    """Milliseconds from the SIGKILL of the counter's node until it answers with the right count."""
    with started_nodes(system) as nodes:
        nodes.add("from0", SPARE)
        counter = _counter(nodes, SPARE)
        system.get(counter.add.remote())
        for number in itertools.count(1):
            nodes.add(f"from{number}", SPARE)
            time.sleep(READY_S)
            started = nodes.kill(f"from{number - 1}")
            count = system.get(counter.add.remote())
            yield (time.perf_counter() - started) * 1e3
            assert count == number + 1
