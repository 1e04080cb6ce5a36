"""Scaling benchmarks: the cost per item at 1x, 10x and 100x outstanding tasks, objects and actors.

Role: as `measures.py`, for all systems. Each program yields one sample.

Rules: all items exist at once. Tasks wait at a gate until the last is submitted, objects are kept until all are read,
and actors until all have answered. The time covers creating, using and releasing them.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from benchmarks.micro import remote
from benchmarks.micro.measures import resident_bytes
from benchmarks.protocol import Sample
from benchmarks.rows import VALUE


def _cost(count: int, elapsed_s: float, grown_bytes: int) -> Sample:
    """The microseconds for one item, and its share of the driver's memory while all items existed."""
    return {VALUE: elapsed_s / count * 1e6, "items": count, "bytes_each": grown_bytes / count}


def tasks(system: Any, count: int) -> Iterator[Sample]:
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
    yield _cost(count, submitted_s + rest_s, grown)


def objects(system: Any, count: int) -> Iterator[Sample]:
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
    yield _cost(count, made_s + rest_s, grown)


def actors(system: Any, count: int) -> Iterator[Sample]:
    cls = system.remote(num_cpus=0)(remote.Counter)
    before = resident_bytes()
    started = time.perf_counter()
    made = [cls.remote() for _ in range(count)]
    pids = system.get([actor.pid.remote() for actor in made])
    made_s = time.perf_counter() - started
    grown = resident_bytes() - before
    assert len(set(pids)) == count
    del made
    yield _cost(count, made_s, grown)
