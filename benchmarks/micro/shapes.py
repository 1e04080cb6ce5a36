"""Measurements of the shapes that libraries give their work: arrays in and out, chains, and sizes by estimate.

Role: the same code for all systems, like `measures.py`.
"""

from __future__ import annotations

import importlib
import itertools
import time
from typing import Any

from benchmarks.micro import remote
from benchmarks.micro.measures import Samples, durations_ms

ARRAY_TASKS = 1_500
ARRAY_BYTES = 200_000
CHAIN_TASKS = 500
CHAIN_BYTES = 1_000_000
AMOUNTS = 300


def _array(size_bytes: int) -> Any:
    return importlib.import_module("numpy").ones(size_bytes // 8)


def _by_value(system: Any, function: Any, array: Any) -> None:
    refs = []
    for number in range(ARRAY_TASKS):
        array[0] = number  # each argument is another value
        refs.append(function.remote(array))
    system.get(refs)


def arrays_by_value(system: Any) -> Samples:
    function = system.remote(remote.plus_one)
    array = _array(ARRAY_BYTES)
    return durations_ms(lambda: _by_value(system, function, array))


def arrays_first(system: Any) -> Samples:
    """The workers have started, but the store's memory is untouched."""
    function = system.remote(remote.plus_one)
    array = _array(ARRAY_BYTES)
    system.get([function.remote(_array(8)) for _ in range(100)])
    started = time.perf_counter()
    _by_value(system, function, array)
    yield (time.perf_counter() - started) * 1e3


def arrays_by_reference(system: Any) -> Samples:
    function = system.remote(remote.plus_one)
    ref = system.put(_array(ARRAY_BYTES))
    return durations_ms(lambda: system.get([function.remote(ref) for _ in range(ARRAY_TASKS)]))


def chain(system: Any) -> Samples:
    function = system.remote(remote.plus_one)
    first = system.put(_array(CHAIN_BYTES))

    def run() -> None:
        ref = first
        for _ in range(CHAIN_TASKS):
            ref = function.remote(ref)
        if system.get(ref)[-1] != CHAIN_TASKS + 1:
            raise RuntimeError("the chain has a wrong result")

    return durations_ms(run)


def amounts(system: Any) -> Samples:
    """No amount comes twice, in any round."""
    function = system.remote(remote.nothing)
    sizes = itertools.count(1 << 20, 1 << 10)
    return durations_ms(lambda: system.get([function.options(memory=next(sizes)).remote() for _ in range(AMOUNTS)]))
