"""Scaling benchmarks: the cost per item at 1x, 10x and 100x outstanding tasks, objects and actors.

Role: the definitions, and the check that costs stay flat. Standard library only, as in `measures.py`, and the same code
for all systems.

Rules: all items exist at once. Tasks wait at a gate until the last is submitted, objects are kept until all are read,
and actors until all have answered. The time covers creating, using and releasing them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ftray.perf.micro import remote
from ftray.perf.micro.measures import resident_bytes

MAY_GROW = 1.5
"""The allowed cost ratio between the largest and smallest size; it allows for outgrown caches."""


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost per item among `count`: time, and the driver's resident memory while all existed."""

    count: int
    each_us: float
    each_bytes: float


@dataclass(frozen=True, slots=True)
class Growth:
    """One scaling benchmark."""

    name: str
    title: str
    sizes: tuple[int, int, int]
    measure: Callable[[Any, int], Cost]
    session: Mapping[str, Any] = field(default_factory=lambda: {"num_cpus": 2, "resources": {"gate": 2}})
    timeout_s: float = 120.0


def holds(costs: Sequence[Cost]) -> bool:
    """Whether an item costs about as much at the largest size as at the smallest."""
    return costs[-1].each_us <= MAY_GROW * costs[0].each_us


def tasks(system: Any, count: int) -> Cost:
    """Submits tasks while an actor holds their resource, kills the actor, and gets all results."""
    gate = system.remote(num_cpus=0, resources={"gate": 2})(remote.Counter).remote()
    system.get(gate.nothing.remote())
    task = system.remote(num_cpus=0, resources={"gate": 1})(remote.nothing)
    before = resident_bytes()
    started = time.perf_counter()
    refs = [task.remote() for _ in range(count)]
    submitted_s = time.perf_counter() - started
    grown = resident_bytes() - before
    started = time.perf_counter()
    system.kill(gate)
    values = system.get(refs)
    del refs
    rest_s = time.perf_counter() - started
    assert len(values) == count and all(value == b"ok" for value in values)
    return Cost(count, (submitted_s + rest_s) / count * 1e6, grown / count)


def objects(system: Any, count: int) -> Cost:
    put = system.put
    before = resident_bytes()
    started = time.perf_counter()
    refs = [put(number) for number in range(count)]
    made_s = time.perf_counter() - started
    grown = resident_bytes() - before
    started = time.perf_counter()
    values = system.get(refs)
    del refs
    rest_s = time.perf_counter() - started
    assert values == list(range(count))
    return Cost(count, (made_s + rest_s) / count * 1e6, grown / count)


def actors(system: Any, count: int) -> Cost:
    cls = system.remote(num_cpus=0)(remote.Counter)
    before = resident_bytes()
    started = time.perf_counter()
    made = [cls.remote() for _ in range(count)]
    pids = system.get([actor.pid.remote() for actor in made])
    made_s = time.perf_counter() - started
    grown = resident_bytes() - before
    assert len(set(pids)) == count
    del made
    return Cost(count, made_s / count * 1e6, grown / count)


GROWTH: tuple[Growth, ...] = (
    Growth("growth-tasks", "tasks that wait, then run", (10_000, 100_000, 1_000_000), tasks),
    Growth("growth-objects", "small objects put, read, released", (10_000, 100_000, 1_000_000), objects),
    Growth("growth-actors", "actors made and called", (10, 100, 1_000), actors),
)
